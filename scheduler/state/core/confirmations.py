"""Compares a service's ports and routes with those that nodes and proxies have confirmed.

A port that only some nodes refuse is a warning: it may be bound to one node's address, or one host
may run a web server of its own. A port that no node publishes keeps the service from converging.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from dray.cluster.ingress import PROXY
from dray.cluster.node_messages import LoadedRoutes
from dray.cluster.port_reports import PortRefusal, digest_ports
from dray.cluster.route_locks import is_locked
from dray.model import (
    TERMINAL_ATTEMPT_STATES,
    AttemptState,
    NetworkMode,
    NodeCondition,
    PublishMode,
    ServiceKey,
    ServiceSpec,
)
from dray.names import NodeId
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, TaskIndex
from dray.scheduler.state.core.ingress.renewal import issuer_of_certificate
from dray.scheduler.state.core.ingress.routes import (
    digest_service_routes,
    list_own_certificates,
    required_certificates,
)
from dray.scheduler.store.core.records import IngressKey
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import SlotState, Task

CONFIRMATION_TIMEOUT_S: Final = 15.0  # from a task's start; one slow node must not block deploys
_ALL_PORTS: Final = ""
_UNCONFIRMED: Final = PortRefusal(_ALL_PORTS, "it has not confirmed the ports yet")

_NAMED_NODES_MAX: Final = 3
_LOST_CONDITIONS: Final = frozenset({NodeCondition.DOWN, NodeCondition.UNREACHABLE})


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
        now_unix_s - max(starts) < CONFIRMATION_TIMEOUT_S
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
    if node.service_ports is None:  # it has not reported on this stream yet
        return ()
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
        if task.observed is None or task.observed.state is AttemptState.RUNNING:
            continue  # it has not asked for its ports yet, or has got them
        for port in node.busy_ports:
            if _is_wanted(spec, port) and not _may_free_ports(snapshot, observed, task.node_id):
                yield f"port {port} is used by another program on node {task.node_name}"


def _is_wanted(spec: ServiceSpec, busy_port: str) -> bool:
    """Return whether a service's tasks claim a port that is written [ADDRESS:]N[-N]/PROTOCOL."""
    numbers, _, protocol = busy_port.rpartition(":")[2].partition("/")
    is_host_network = spec.task.network_mode is NetworkMode.HOST
    return any(
        (str(port.published), port.protocol.name.lower()) == (numbers.partition("-")[0], protocol)
        for port in spec.ports
        if is_host_network or port.mode is PublishMode.HOST
    )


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


def describe_unconfirmed_routes(
    snapshot: Snapshot, observed: ObservedState, tasks: TaskIndex, service: ServiceKey
) -> dict[str, bool]:
    """Return why a service's routes are not active, and for each cause whether it is final.

    A final cause is a rejection of this service's own routes or certificate: waiting cannot help.
    """
    proxies = [item for item in tasks.tasks_of_service(PROXY) if not item.task.stop]
    if not proxies or service not in snapshot.services:
        return {}
    wanted = digest_service_routes(snapshot, service)
    routes = snapshot.services[service].spec.dray.ingress
    if locked := next(filter(is_locked, routes), None):
        cause = "an earlier release of dray has dropped its restriction; run `dray up`"
        return {f"{locked.url} refuses all requests: {cause}": True}
    names_by_cause: defaultdict[tuple[str, bool], list[str]] = defaultdict(list)
    for item in proxies:
        node, record = observed.nodes.get(item.node_id), snapshot.nodes.get(item.node_id)
        if node is None or record is None or node.condition in _LOST_CONDITIONS:
            continue
        if observed.is_task_broken(item.task.task_id):
            continue
        if node.routes is None:  # it has not reported on this stream yet
            if wanted and (node.is_catching_up or node.condition is NodeCondition.UNKNOWN):
                names_by_cause[" yet", False].append(record.name)
            continue
        if item.task.task_id not in observed.attempts:
            continue
        loaded = node.routes.get(service) or LoadedRoutes(service)
        if loaded.digest != wanted:
            cause = f", whose proxy rejects its configuration: {node.ingress_error}"
            names_by_cause[cause if node.ingress_error else " yet", False].append(record.name)
        elif loaded.error:
            names_by_cause[f", whose proxy rejects them: {loaded.error}", True].append(record.name)
    causes = dict(_describe_missing_certificates(snapshot, service))
    is_certificate_changing = bool(causes)  # then a proxy's rejection is of the previous one
    for (cause, is_final), names in sorted(names_by_cause.items()):
        nodes = ", ".join(sorted(names)[:_NAMED_NODES_MAX])
        causes[f"its routes are not active on {nodes}{cause}"] = (
            is_final and not is_certificate_changing
        )
    return causes


def _describe_missing_certificates(
    snapshot: Snapshot, service: ServiceKey
) -> Iterator[tuple[str, bool]]:
    """Yield the certificates that the leader has not taken from the service's secrets."""
    missing = [
        (own, key)
        for own in list_own_certificates(snapshot, service)
        if issuer_of_certificate(key := snapshot.ingress_keys.get(own.host, IngressKey(own.host)))
        != own.issuer
    ]
    required = required_certificates(snapshot) if missing else {}
    for own, key in missing:
        if required.get(own.host) != own:
            continue  # another route's certificate counts for this name
        if key.issuer == own.issuer and key.problem and key.failures:
            yield f"the certificate of {own.host} is refused: {key.problem}", True
        else:
            yield f"the certificate of {own.host} is not in use yet", False
