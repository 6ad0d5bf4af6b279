"""Records what the tasks of a service listen on, so that nodes expect it of later tasks.

The record outlasts the tasks, a stop and a change of leader. It keeps its ports during an update,
since the new revision is measured against it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final

from dray.model import (
    JOB_KINDS,
    ExpectedPorts,
    NetworkMode,
    PortProtocol,
    ServiceKey,
    ServiceSpec,
    TaskPorts,
    TaskSpecEntry,
)
from dray.scheduler.planning.reconcile.actions import DeleteVerdict, StoreVerdict, VerdictChange
from dray.scheduler.planning.reconcile.data.member_sets import find_set
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.members import has_elapsed
from dray.scheduler.planning.reconcile.release_review import awaits_responses, has_slow_successor
from dray.scheduler.planning.reconcile.updates import UNFINISHED_ROLLOUT_STATES
from dray.scheduler.planning.rollout import target_revision
from dray.scheduler.planning.wall_clock import ObservedAttempt
from dray.scheduler.store.core.revisions import find_last_equivalent
from dray.scheduler.store.core.snapshot import IndexKey, Snapshot
from dray.scheduler.store.core.usage_records import PortsVerdict

_STARTUP_TOLERANCE_S: Final = 5.0  # a smaller change is not worth a write


def with_expected_ports(snapshot: Snapshot, entry: TaskSpecEntry) -> TaskSpecEntry:
    """Return a revision with the ports that nodes check; the newest one may switch that off."""
    record = snapshot.services.get(entry.service)
    has_own_network = entry.template.network_mode is NetworkMode.CLUSTER
    if record is None or not (has_own_network and _has_port_check(record.spec)):
        return entry
    verdict = snapshot.port_verdicts.get(entry.service)
    routed = find_last_equivalent(snapshot, entry.service, entry.service_revision) or record
    return replace(
        entry,
        route_ports=tuple(sorted({route.port for route in routed.spec.dray.ingress})),
        expected_ports=verdict.expected if verdict else ExpectedPorts(),
    )


def update_ports_verdict(context: PlanningContext, key: ServiceKey) -> Iterator[VerdictChange]:
    """Yield the change of a service's record, if its tasks call for one."""
    stored = context.snapshot.port_verdicts.get(key)
    verdict = None
    if _has_port_check(context.snapshot.services[key].spec):
        verdict = _observe_ports(context, key, stored)
    if verdict is not None and not has_sidecar(context.snapshot, key):
        expected = replace(
            verdict.expected,
            has_slow_successor=has_slow_successor(context, key),
            counts_unanswered=awaits_responses(context, key),
        )
        verdict = replace(verdict, expected=expected)
        if verdict != stored:
            yield StoreVerdict(verdict, "ports observed")
    elif stored is not None:
        yield DeleteVerdict(stored, "it serves no port")


def has_sidecar(snapshot: Snapshot, key: ServiceKey) -> bool:
    """Return whether another service shares its namespaces, and so may own its listeners."""
    return key in _list_namespace_owners(IndexKey(snapshot, (snapshot.services,)))


@lru_cache(maxsize=1)
def _list_namespace_owners(index: IndexKey) -> frozenset[ServiceKey]:
    return frozenset(
        ServiceKey(key.project, name)
        for key, record in index.snapshot.services.items()
        for name in record.spec.task.lenders
    )


def _has_port_check(spec: ServiceSpec) -> bool:
    has_own_network = spec.task.network_mode is NetworkMode.CLUSTER
    return has_own_network and spec.mode.kind not in JOB_KINDS and not spec.dray.skips_port_check


@dataclass(frozen=True, slots=True)
class _MeasuredTask:
    """A live task with measured ports.

    Attributes:
        is_candidate: It has yet to succeed another task, so its silence may be a failure.
    """

    item: AssignedTask
    attempt: ObservedAttempt
    ports: TaskPorts
    is_candidate: bool


def _observe_ports(
    context: PlanningContext, key: ServiceKey, stored: PortsVerdict | None
) -> PortsVerdict | None:
    own = list(_list_measured_tasks(context, key))
    if not own:
        return stored
    member_set = find_set(context.snapshot, key)
    peers = [other for other in (member_set.services if member_set else ()) if other != key]
    tasks = own + [task for other in peers for task in _list_measured_tasks(context, other)]
    servers = [t for t in tasks if t.ports.is_server and context.is_task_serving(t.item)]
    is_changing = _is_updating(context, key) or not all(
        context.latest_attempt(item)
        for service in (key, *peers)
        for item in _list_live_tasks(context, service)
    )
    if not servers:
        needs_none = all(context.is_task_serving(t.item) and not t.ports.missing for t in own)
        if stored is None or (needs_none and not is_changing):
            return None
        return replace(stored, expected=replace(stored.expected, allows_standby=False))
    expected = stored.expected if stored else ExpectedPorts()
    reports = [task.ports for task in servers if task.item.task.slot.service_key == key]
    if reports and not (stored and is_changing):
        common = set(reports[0].listening).intersection(*(ports.listening for ports in reports))
        record = context.snapshot.service_revision(key, servers[0].item.task.service_revision)
        ports = (p for p in (record.spec.ports if record else ()) if p.protocol is PortProtocol.TCP)
        published = {port.target: port.published for port in ports if port.target in common}
        expected = replace(
            expected,
            listening=tuple(sorted(common)),
            used=tuple(sorted(common.intersection(p for report in reports for p in report.used))),
            published=tuple(sorted(filter(None, published.values()))),
        )
    startup_s = min(task.ports.startup_s for task in servers)
    if not (stored and is_changing) and abs(startup_s - expected.startup_s) > _STARTUP_TOLERANCE_S:
        expected = replace(expected, startup_s=startup_s)
    has_standbys = bool(stored and stored.has_standbys and is_changing) or any(
        _is_standby(context, task, servers, expected) for task in tasks if not task.ports.is_server
    )
    return PortsVerdict(key, replace(expected, allows_standby=has_standbys), has_standbys)


def _is_standby(
    context: PlanningContext,
    task: _MeasuredTask,
    servers: list[_MeasuredTask],
    expected: ExpectedPorts,
) -> bool:
    """Return whether a task has had the time to listen, as one with the same program does."""
    key, revision = task.item.task.slot.service_key, task.item.task.service_revision
    return (
        not task.is_candidate
        and any(
            server.item.task.slot.service_key != key
            or context.matches_revision(server.item, revision)
            for server in servers
        )
        and has_elapsed(context, task.attempt.started_unix_s, expected.standby_after_s)
    )


def _list_live_tasks(context: PlanningContext, key: ServiceKey) -> Iterator[AssignedTask]:
    for items in context.assigned_tasks.get(key, {}).values():
        yield from (item for item in items if not (item.task.stop or context.is_down(item.node_id)))


def _list_measured_tasks(context: PlanningContext, key: ServiceKey) -> Iterator[_MeasuredTask]:
    snapshot, attempts = context.snapshot, context.observed.attempts
    for items in context.assigned_tasks.get(key, {}).values():
        for item in items:
            attempt = attempts.get(item.task.task_id)
            if attempt is None or attempt.ports is None or item.task.stop:
                continue
            is_candidate = False
            if not attempt.ports.is_server:
                rollout = snapshot.rollouts.get(key)
                is_candidate = (
                    rollout is not None
                    and rollout.state in UNFINISHED_ROLLOUT_STATES
                    and context.matches_revision(item, rollout.to_revision)
                ) or any(other is not item and context.is_task_serving(other) for other in items)
            yield _MeasuredTask(item, attempt, attempt.ports, is_candidate)


def _is_updating(context: PlanningContext, key: ServiceKey) -> bool:
    """Return whether a service's tasks are being replaced, by an update or a move."""
    rollout = context.snapshot.rollouts.get(key)
    if rollout is not None and rollout.state in UNFINISHED_ROLLOUT_STATES:
        return True
    target = target_revision(context.snapshot.services[key], rollout)
    return any(
        len(items) > 1 or not context.matches_revision(items[0], target)
        for items in context.assigned_tasks.get(key, {}).values()
    )
