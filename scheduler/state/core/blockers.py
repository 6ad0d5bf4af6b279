"""Explains what holds work up: a dead dependency, a job's stuck run, or a drain's last tasks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Final, Protocol

from dray.model import (
    JOB_KINDS,
    ONLY_BY_HAND,
    Availability,
    Dependency,
    DependencyCondition,
    Health,
    ServiceKey,
    ServiceRecord,
    SlotKey,
)
from dray.names import NodeId
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reason_text import describe, describe_all
from dray.scheduler.planning.reconcile.jobs import START_GRACE_S, is_run_outdated
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RolloutState, SlotState, Task

AWAITED_JOBS_MAX: Final = 100


class _State(Protocol):
    """The part of `ClusterState` that this module reads."""

    @property
    def snapshot(self) -> Snapshot: ...

    @property
    def leader_state(self) -> LeaderState | None: ...

    def tasks_of(self, key: ServiceKey) -> list[Task]: ...

    def count_failed_slots(self, key: ServiceKey, tasks: list[Task]) -> int: ...


def describe_dead_dependency(state: _State, key: ServiceKey) -> str:
    """Return why the start or update of a service cannot go on without a user; empty: it can."""
    queue = [key]
    for current in queue:
        record = state.snapshot.services.get(current)
        if record is None or not record.spec.depends_on or not _is_waiting(state, current):
            continue
        for dependency in record.spec.depends_on:
            other_key = ServiceKey(key.project, dependency.service)
            other = state.snapshot.services.get(other_key)
            if other is None or other.spec.dray.schedule:
                continue
            if dependency.required and (fate := _describe_fate(state, dependency, other)):
                return f"it depends on {dependency.service}, which {fate}"
            if other_key not in queue:
                queue.append(other_key)
    return ""


def list_dependencies(snapshot: Snapshot, key: ServiceKey) -> list[ServiceKey]:
    """Return the services that one requires, directly or through others; the nearest first."""
    queue, seen = [key], {key}
    for current in queue:
        record = snapshot.services.get(current)
        for dependency in record.spec.depends_on if record else ():
            other = ServiceKey(key.project, dependency.service)
            if dependency.required and other not in seen and other in snapshot.services:
                seen.add(other)
                queue.append(other)
    return queue[1:]


def list_awaited_jobs(state: _State, key: ServiceKey) -> tuple[str, ...]:
    """Return the services that must complete before a held start or update can go on."""
    record = state.snapshot.services.get(key)
    if record is None or not record.spec.depends_on or not _is_waiting(state, key):
        return ()
    notes = state.leader_state.planning_notes if state.leader_state else {}
    for note in notes.get(f"{key.project}/{key.service}", ()):
        if isinstance(note, reasons.DependencyWait):
            return (note.service,) if note.awaited is reasons.Awaited.COMPLETION else ()
    # A held update has no note. It needs the jobs among its dependencies at any depth.
    specs = (
        state.snapshot.services[other].spec for other in list_dependencies(state.snapshot, key)
    )
    jobs = (spec.name for spec in specs if spec.mode.kind in JOB_KINDS and not spec.dray.schedule)
    return tuple(jobs)[:AWAITED_JOBS_MAX]


def is_queued(state: _State, slot: SlotKey) -> bool:
    """Return whether a slot without a task waits for other work, and not for a suitable node."""
    if (memory := state.leader_state) is None:
        return False
    notes = memory.planning_notes.get(f"{slot.project}/{slot.service}", ())
    reason = memory.pending_reasons.get(slot) or next(iter(notes), None)
    return reason is None or isinstance(reason, reasons.DependencyWait | reasons.VolumeHeld)


def _is_waiting(state: _State, key: ServiceKey) -> bool:
    """Return whether the planner holds a service back; one that is deployed never waits."""
    notes = state.leader_state.planning_notes if state.leader_state else {}
    rollout = state.snapshot.rollouts.get(key)
    if rollout is not None and rollout.state is RolloutState.RUNNING and rollout.message:
        # A running update has a message only while it is held; a canary with traffic holds itself.
        canary = rollout.canary
        if not (canary and canary.step and canary.percent):
            return True
    own = notes.get(f"{key.project}/{key.service}", ())
    return any(isinstance(note, reasons.DependencyWait) for note in own)


def _describe_fate(state: _State, dependency: Dependency, record: ServiceRecord) -> str:
    """Return why a dependency will never meet its condition; empty: it may."""
    key = ServiceKey(record.project, record.spec.name)
    tasks = state.tasks_of(key)
    failed_count = state.count_failed_slots(key, tasks)
    reason = next((f": {t.reason}" for t in tasks if t.state is SlotState.FAILED and t.reason), "")
    if record.spec.mode.kind in JOB_KINDS:
        if record.stopped_replicas:
            return "is stopped, and has not completed"
        return f"has failed{reason}" if failed_count else ""
    if not tasks or any(task.runs_revision != record.revision for task in tasks):
        return ""
    if failed_count == len(tasks):
        return f"has failed and is not restarted{reason}"
    if dependency.condition is not DependencyCondition.HEALTHY:
        return ""
    if failed_count + sum(_has_completed(task, record) for task in tasks) == len(tasks):
        return "has exited and is not restarted, so it cannot become healthy"
    return "has no health check" if all(map(_runs_unchecked, tasks)) else ""


def _has_completed(task: Task, record: ServiceRecord) -> bool:
    report = task.observed
    if report is None:
        return task.job_result is not None
    if report.next_attempt_unix_s or report.is_asleep:
        return False
    is_restarted = record.spec.task.restart.always_restarts(is_success=True)
    return task.state is SlotState.COMPLETED and not is_restarted


def _runs_unchecked(task: Task) -> bool:
    report = task.observed
    return task.state is SlotState.RUNNING and report is not None and report.health is Health.NONE


def drain_blockers(
    snapshot: Snapshot, memory: LeaderState | None, tasks: Iterable[Task]
) -> list[str]:
    """Return one sentence for each drained node that tasks of a service cannot leave.

    Args:
        memory: What the leader knows; None: the reasons are unknown.
    """
    if memory is None:
        return []
    drained = {
        node_id
        for node_id, record in snapshot.nodes.items()
        if record.availability is Availability.DRAIN
    }
    if not drained:
        return []
    cause: dict[NodeId, str] = {}
    counts: Counter[NodeId] = Counter()
    for task in tasks:
        if task.node_id not in drained or task.state is SlotState.STOPPING or task.node_id is None:
            continue
        service = f"{task.slot.project}/{task.slot.service}"
        pending = memory.pending_reasons.get(task.slot)
        if isinstance(pending, reasons.VisitorsLeaving):  # a normal step of a drain
            continue
        if pending:
            reason = "there is no other node" if len(snapshot.nodes) == 1 else describe(pending)
            cause.setdefault(task.node_id, f", until another node can take them: {reason}")
        elif notes := memory.planning_notes.get(service):
            cause.setdefault(task.node_id, f": {describe_all(notes)}")
        else:
            continue
        counts[task.node_id] += 1
    return [
        f"{'1 task stays' if count == 1 else f'{count} tasks stay'} on "
        f"{snapshot.nodes[node_id].name}, which is drained{cause[node_id]}"
        for node_id, count in sorted(counts.items())
    ]


def describe_stuck_runs(
    snapshot: Snapshot,
    job: ServiceRecord,
    tasks_of: Callable[[ServiceKey], list[Task]],
    now_unix_s: float,
) -> Iterator[str]:
    """Yield a problem for each run of a scheduled job that has no working container."""
    if job.spec.dray.schedule in ("", ONLY_BY_HAND):
        return
    for key, record in snapshot.services.items():
        run = record.spec.dray.run
        if run is None or run.stopped or (key.project, run.job) != (job.project, job.spec.name):
            continue
        tasks = tasks_of(key)
        if any(task.state is SlotState.RUNNING for task in tasks):
            continue
        is_late = now_unix_s >= record.created_unix_s + START_GRACE_S
        reason = next((task.reason for task in tasks if _is_stuck(task, is_late=is_late)), "")
        if reason:
            remedy = f"`dray stop {key.project}/{key.service}` stops it"
            if is_run_outdated(record, job):
                remedy = "the next scheduled run replaces it"
            yield f"run {run.number} is stuck: {reason}; {remedy}"


def _is_stuck(task: Task, *, is_late: bool) -> bool:
    if task.observed is not None and task.observed.next_attempt_unix_s:
        return True
    return is_late and task.state in (SlotState.PENDING, SlotState.STARTING)
