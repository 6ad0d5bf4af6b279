"""Compares a service's published ports with those that the nodes have confirmed.

A port that only some nodes refuse is a warning: it may be bound to one node's address, or one host
may run a web server of its own. A port that no node publishes keeps the service from converging.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from dray.cluster.port_reports import PortRefusal, digest_ports
from dray.model import (
    TERMINAL_ATTEMPT_STATES,
    UNPUBLISHED,
    NetworkMode,
    NodeCondition,
    PublishMode,
    ServiceKey,
    ServiceSpec,
)
from dray.names import NodeId
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import SlotState, Task

__all__ = ["PortStatus", "assess_ports"]

CONFIRMATION_TIMEOUT_S: Final = 15.0  # from a task's start; one slow node must not block deploys
_ALL_PORTS: Final = ""
_UNCONFIRMED: Final = PortRefusal(_ALL_PORTS, "it has not confirmed the ports yet")


@dataclass(frozen=True, slots=True)
class PortStatus:
    """What the nodes report about a service's ports.

    Attributes:
        is_published: The ports do not keep the service from converging.
        problems: One for each node that lacks a port.
        lacking_count: The ready nodes that lack a port in ingress mode.
        blocked_reason: Why waiting does not help; empty: it may.
    """

    is_published: bool = True
    problems: tuple[str, ...] = ()
    lacking_count: int = 0
    blocked_reason: str = ""


def assess_ports(
    snapshot: Snapshot,
    observed: ObservedState,
    key: ServiceKey,
    tasks: Sequence[Task],
    now_unix_s: float,
) -> PortStatus:
    """Return the status of the ports of a service's newest revision."""
    if (record := snapshot.services.get(key)) is None:
        return PortStatus()
    wanted, ready_count = digest_ports(record.spec.ports), 0
    refusals: dict[NodeId, Sequence[PortRefusal]] = {}
    for node_id, node in observed.nodes.items():
        if node.condition is NodeCondition.READY and node_id in snapshot.nodes:
            ready_count += 1
            if node_refusals := _list_refusals(node, key, wanted):
                refusals[node_id] = node_refusals
    lacking_count = len(refusals)
    # Nodes learn of ports from the nodes that run the tasks.
    current = [task for task in tasks if task.runs_revision == record.revision]
    running = (task.observed for task in current if task.state is SlotState.RUNNING)
    starts = [report.started_unix_s for report in running if report]
    if not starts:
        refusals = {
            node_id: items for node_id, items in refusals.items() if _UNCONFIRMED not in items
        }
    is_awaited = any(_UNCONFIRMED in items for items in refusals.values()) and (
        abs(now_unix_s - max(starts)) < CONFIRMATION_TIMEOUT_S
    )
    counts = Counter(port for items in refusals.values() for port in {item.port for item in items})
    lacking_all = counts.pop(_ALL_PORTS, 0)
    nowhere = sorted(port for port, count in counts.items() if count + lacking_all >= ready_count)
    problems = (
        f"not published on node {snapshot.nodes[node_id].name}: {items[0].reason}"
        for node_id, items in refusals.items()
    )
    conflicts = (
        *(() if lacking_all else _describe_ingress_conflicts(snapshot, observed, nowhere)),
        *_describe_host_mode_conflicts(snapshot, observed, record.spec, current),
    )
    return PortStatus(
        not (is_awaited or nowhere or 0 < ready_count == lacking_all),
        tuple(sorted(problems)),
        lacking_count,
        next(iter(conflicts), ""),
    )


def _list_refusals(node: NodeObservation, key: ServiceKey, wanted: bytes) -> Sequence[PortRefusal]:
    if node.service_ports is None:  # an older release, which reports only failures
        prefix = f"{key.project}/{key.service}{UNPUBLISHED}"
        messages = (text for fault in node.faults for text in fault.message.split("; "))
        return [
            PortRefusal(_ALL_PORTS, text.removeprefix(prefix))
            for text in messages
            if text.startswith(prefix)
        ]
    if (ports := node.service_ports.get(key)) is None:
        return (_UNCONFIRMED,) if wanted else ()
    return ports.refusals if ports.digest == wanted else (_UNCONFIRMED,)


def _describe_ingress_conflicts(
    snapshot: Snapshot, observed: ObservedState, unpublished: Sequence[str]
) -> Iterator[str]:
    """Yield the ports that other programs hold on every node that could publish them."""
    for port in unpublished:
        ready = [
            (node_id, node)
            for node_id, node in observed.nodes.items()
            if node.condition is NodeCondition.READY and node_id in snapshot.nodes
        ]
        busy = [node_id for node_id, node in ready if port in node.busy_ports]
        is_on_one_address = ":" in port
        if not busy or (len(busy) < len(ready) and not is_on_one_address):
            continue
        if not any(_may_free_ports(snapshot, observed, node_id) for node_id in busy):
            where = "every node" if len(busy) > 1 else f"node {snapshot.nodes[busy[0]].name}"
            yield f"port {port} is used by another program on {where}"


def _describe_host_mode_conflicts(
    snapshot: Snapshot, observed: ObservedState, spec: ServiceSpec, tasks: Sequence[Task]
) -> Iterator[str]:
    """Yield the ports that keep a task of the newest revision from starting."""
    for task in tasks if _uses_host_ports(spec) else ():
        node = observed.nodes.get(task.node_id) if task.node_id else None
        if task.node_id is None or node is None or task.state is not SlotState.STARTING:
            continue
        for port in node.busy_ports:
            is_refused = task.reason.startswith(f"port {port} ")
            if is_refused and not _may_free_ports(snapshot, observed, task.node_id):
                yield f"port {port} is used by another program on node {task.node_name}"


def _may_free_ports(snapshot: Snapshot, observed: ObservedState, node_id: NodeId) -> bool:
    """Return whether a container that holds ports of a node is stopping, or awaits its update."""
    assignment = snapshot.assignments.get(node_id)
    for task in assignment.tasks if assignment else ():
        key, attempt = task.slot.service_key, observed.attempts.get(task.task_id)
        record = snapshot.service_revision(key, task.service_revision)
        if attempt is not None and attempt.state in TERMINAL_ATTEMPT_STATES:
            continue
        if record is not None and not _uses_host_ports(record.spec):
            continue
        newest = snapshot.services.get(key)
        if task.stop or not (record and newest and newest.spec.keeps_tasks_of(record.spec)):
            return True
    return False


def _uses_host_ports(spec: ServiceSpec) -> bool:
    is_host_network = spec.task.network_mode is NetworkMode.HOST
    return is_host_network or any(port.mode is PublishMode.HOST for port in spec.ports)
