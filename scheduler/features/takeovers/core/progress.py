"""Judges a stored takeover: whether its tasks serve, and whether it can still be undone."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from dray.cluster.problem_kinds import ProblemKind
from dray.model import ExpectedPorts, NodeCondition, PortProtocol, ServiceKey, SlotKey
from dray.scheduler.features.volumes.core.operations import Kind
from dray.scheduler.planning.reconcile.data.anonymous_volumes import list_project_volumes
from dray.scheduler.planning.reconcile.data.protection import with_default_copies
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.symptoms import Symptom
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import job_key, listeners_key, takeover_key
from dray.scheduler.store.core.records import JobVerdict
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.usage_records import PortsVerdict
from dray.scheduler.store.interface import Put
from dray.views import Problem, SlotState, Takeover, TakeoverPhase

_PROBLEM_GRACE_S: Final = 30.0
_FAILING_STATES: Final = frozenset({SlotState.UNHEALTHY, SlotState.FAILED})
_RELOCATING_KINDS: Final = frozenset({Kind.MOVE, Kind.TRANSFER, Kind.RECOVER})


@dataclass(slots=True)
class Assessment:
    """The services that served under Compose, and do not yet; each has its reason.

    Attributes:
        pending: All of them.
        failing: Those that crash, are unhealthy or fit on no node, which may pass.
        failed: Those that have exited for good.
    """

    pending: dict[str, str] = field(default_factory=dict)
    failing: dict[str, str] = field(default_factory=dict)
    failed: dict[str, str] = field(default_factory=dict)


def assess_services(state: ClusterState, takeover: Takeover) -> Assessment:
    """Return which services a takeover still waits for."""
    result = Assessment()
    running = [container for container in takeover.containers if container.is_running]
    awaited = {c.service for c in running} - {c.service for c in running if not c.is_serving}
    unplaced = state.leader_state.pending_reasons if state.leader_state else {}
    for name in sorted(awaited):
        key = ServiceKey(takeover.project, name)
        service, tasks = state.service_view(state.snapshot.services[key]), state.tasks_of(key)
        has_exited = any(task.state is SlotState.COMPLETED for task in tasks)
        if service.is_converged and not has_exited:
            continue
        reason = "it has exited" if has_exited else service.blocked_reason
        reason = reason or next(iter(service.problems), "it has not started")
        result.pending[name] = reason
        if has_exited or state.count_failed_slots(key, tasks):
            result.failed[name] = reason
        elif service.blocked_reason or any(
            task.is_crash_looping or task.state in _FAILING_STATES or task.slot in unplaced
            for task in tasks
        ):
            result.failing[name] = reason
    return result


def is_node_ready(state: ClusterState, takeover: Takeover) -> bool:
    """Return whether the leader has current reports of a takeover's node."""
    node = state.leader_state.observed.nodes.get(takeover.node_id) if state.leader_state else None
    return node is not None and node.condition is NodeCondition.READY


def may_have_tasks(state: ClusterState, project: str) -> bool:
    """Return whether a returning project has tasks, or may get some from an earlier plan."""
    planned = state.leader_state.planned_revision if state.leader_state else None
    returning_since = state.snapshot.mod_revisions[takeover_key(project)]
    if planned is None or not returning_since <= planned <= state.snapshot.revision:
        return True
    assignments = state.snapshot.assignments.values()
    return any(task.slot.project == project for share in assignments for task in share.tasks)


def list_inherited_verdicts(snapshot: Snapshot, takeover: Takeover) -> Iterator[Put]:
    """Yield what the planner would have stored if the containers had been tasks.

    So a job does not run again, and a task serves only once it listens as its container did.
    """
    for name in takeover.completed_jobs:
        if record := snapshot.services.get(ServiceKey(takeover.project, name)):
            for number in range(1, record.spec.mode.replicas + 1):
                slot = SlotKey(takeover.project, name, number)
                verdict = JobVerdict(slot, record.revision, 0, "completed under `docker compose`")
                if slot not in snapshot.job_verdicts:
                    yield Put(job_key(slot), encode(verdict))
    listening: dict[ServiceKey, set[int]] = {}
    for container in (container for container in takeover.containers if container.is_running):
        key, ports = ServiceKey(takeover.project, container.service), set(container.listening_ports)
        listening[key] = listening.get(key, ports) & ports
    for key, ports in listening.items():
        if ports and key not in snapshot.port_verdicts and (record := snapshot.services.get(key)):
            tcp = (port for port in record.spec.ports if port.protocol is PortProtocol.TCP)
            published = sorted({port.published for port in tcp if port.target in ports} - {0})
            expected = ExpectedPorts(tuple(sorted(ports)), published=tuple(published))
            yield Put(listeners_key(key), encode(PortsVerdict(key, expected)))


def needs_saving(snapshot: Snapshot, takeover: Takeover) -> bool:
    """Return whether Compose's containers are to be saved; after `down`, users may use them."""
    is_unsaved = takeover.phase is TakeoverPhase.DONE and not takeover.is_saved
    record = snapshot.projects.get(takeover.project)
    return is_unsaved and record is not None and not record.is_removing


def find_closing_reason(snapshot: Snapshot, takeover: Takeover) -> str:
    """Return why Compose's containers would no longer find the current data; empty: they would."""
    if takeover.node_id not in snapshot.nodes:
        return f"node {takeover.node} was removed"
    record = snapshot.projects.get(takeover.project)
    is_deployed = record is not None and not record.is_removing
    volumes = list_project_volumes(snapshot, takeover.project) if is_deployed else ()
    for volume in volumes:
        if with_default_copies(snapshot, takeover.project, volume).copies > 1:
            return f"volume {volume.key} is replicated"
    # After `down --volumes`, such a volume has a new pin, on any node.
    imported = {name for container in takeover.containers for name, _ in container.adopted_volumes}
    for pin in snapshot.volume_pins.values():
        if pin.project != takeover.project or pin.is_removed or pin.export:
            continue
        operation = pin.running_operation
        is_leaving = operation is not None and operation.kind in _RELOCATING_KINDS
        was_there = pin.volume in imported or pin.is_adopted or pin.generation > 1
        has_left = was_there and pin.node_id != takeover.node_id
        if is_leaving or has_left:
            return f"{pin.volume} has left {takeover.node}"
    return ""


def list_takeover_symptoms(snapshot: Snapshot) -> Iterator[Symptom]:
    """Yield the takeovers that are stuck; their project may be down meanwhile."""
    for takeover in snapshot.takeovers.values():
        if takeover.problem and takeover.keeps_containers:
            project, message = takeover.project, f"its import waits: {takeover.problem}"
            step = f"dray import compose {project}"
            problem = Problem(
                ProblemKind.REPLICAS, project, project, "", takeover.node, message, step
            )
            yield Symptom("takeover", _PROBLEM_GRACE_S, problem)
