"""Enforces `depends_on`: decides whether a service may start or update yet.

A first start and every update wait, whatever caused the update. They wait until each condition
holds for the dependency's newest revision, and until no update or job is pending further down the
chain. A mere restart of a dependency is waited for only until its tasks are back. A service that
still has tasks never waits: not after a crash, a failover or a scale-up.

An optional dependency is waited for until it has failed. The services of a gang are first placed
together, so they wait for each other only in updates.
"""

from __future__ import annotations

from collections.abc import Iterator

from dray.model import (
    JOB_KINDS,
    AttemptState,
    Dependency,
    DependencyCondition,
    Health,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    SlotKey,
)
from dray.scheduler.planning.reasons import Awaited, DependencyWait
from dray.scheduler.planning.reconcile.completed_slots import has_completed
from dray.scheduler.planning.reconcile.data.member_sets import find_set, list_member_pins
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.views import RolloutState

_START_AFTER_CONVERSION_S = 300.0  # a later start has another cause
_STARTED_STATES = frozenset({AttemptState.RUNNING, AttemptState.COMPLETED})
_FIRST_CHECK_PENDING = (1, AttemptState.RUNNING, Health.STARTING)
_FAILED_ROLLOUT_STATES = frozenset(
    {RolloutState.PAUSED, RolloutState.ROLLING_BACK, RolloutState.ROLLED_BACK}
)


def unmet_dependency_for_start(
    context: PlanningContext, record: ServiceRecord
) -> DependencyWait | None:
    """Return what a service without tasks, or a changed job, waits for; None: nothing.

    Args:
        record: The service's newest revision.
    """
    if not record.spec.depends_on:
        return None
    key = ServiceKey(record.project, record.spec.name)
    is_job = record.spec.mode.kind in JOB_KINDS
    tasks = _service_tasks(context, key)
    if tasks and (
        not is_job or any(context.matches_revision(task, record.revision) for task in tasks)
    ):
        return None
    project = context.snapshot.projects.get(record.project)
    if project is not None and project.spec.gang and not tasks:
        has_run = is_job and any(slot.service_key == key for slot in context.snapshot.job_verdicts)
        if not has_run:
            return None
    return _first_unmet_dependency(
        context, record, _revision_being_deployed(context, record), is_update=False
    )


def unmet_dependency_for_update(
    context: PlanningContext, record: ServiceRecord
) -> DependencyWait | None:
    """Return what the update of a running service waits for; None: nothing.

    Args:
        record: The service's newest revision.
    """
    return _first_unmet_dependency(context, record, record, is_update=True)


def unmet_dependency_for_restart(
    context: PlanningContext, record: ServiceRecord
) -> DependencyWait | None:
    """Return what a service would wait for once its tasks have stopped; None: nothing."""
    return _first_unmet_dependency(context, record, record, is_update=False)


def _revision_being_deployed(
    context: PlanningContext, record: ServiceRecord
) -> ServiceRecord | None:
    """Return the revision that starting a service deploys; None for a routine run of a job.

    Only the first scheduled run of a revision deploys it. A nightly backup must not stop because
    the update of another service is stuck.
    """
    run = record.spec.dray.run
    if run is None:
        return record
    key = ServiceKey(record.project, run.job)
    job = context.snapshot.services.get(key)
    if job is None or not run.due_unix_s:
        return None
    has_run = any(
        owner == key and verdict.started_unix_s and verdict.created_unix_s >= job.created_unix_s
        for (owner, _), verdict in context.snapshot.run_verdicts.items()
    )
    return None if has_run else job


def _first_unmet_dependency(
    context: PlanningContext,
    record: ServiceRecord,
    deployed: ServiceRecord | None,
    *,
    is_update: bool,
) -> DependencyWait | None:
    """Return the first thing to wait for: a direct condition, or a pending change at any depth."""
    for via, dependency, other in _transitive_dependencies(context, record):
        if via and deployed is None:
            break
        key = ServiceKey(other.project, dependency.service)
        if other.spec.mode.kind in JOB_KINDS:
            reason = None if _has_job_completed(context, key, other) else Awaited.COMPLETION
        elif dependency.condition is DependencyCondition.COMPLETED:  # not a job: it never will
            reason = None if is_update or via else Awaited.COMPLETION
        elif not is_update and _may_skip_health_check(context, record, key):
            reason = None
        else:
            reason = None
            # A sidecar loses its shared namespace when the owner is replaced, so it must follow at
            # once.
            is_ordered = key.service not in record.spec.task.lenders
            if deployed is not None and is_ordered and not _is_ordered_by_set(context, record, key):
                reason = _find_pending_restart(context, other, deployed)
                # A new release may need a new service before it listens.
                if not reason and (is_update or not _awaits_ports(context, key, other)):
                    reason = _find_pending_update(context, other, dependency, deployed)
            # A completed job no longer shows that what it needed runs, as after a stop and a start.
            is_needed = not via or (not is_update and _is_job(context, record.project, via))
            if is_needed and not (reason or _may_lack_quorum(context, record, key)):
                reason = _find_unmet_condition(context, key, dependency)
            if not (reason or via or is_update) and deployed is not None:
                reason = _find_starting_replicas(context, key, dependency)
        if reason and (dependency.required or not _is_waiting_in_vain(context, key, other)):
            return DependencyWait(key.service, reason, via)
    return None


def _is_job(context: PlanningContext, project: str, service: str) -> bool:
    return context.snapshot.services[ServiceKey(project, service)].spec.mode.kind in JOB_KINDS


def _may_skip_health_check(
    context: PlanningContext, record: ServiceRecord, other: ServiceKey
) -> bool:
    """Return whether a dependency that listens again is enough, after its data has changed place.

    That is a takeover, a move, a failover or a conversion. The dependency's first health check
    comes after a whole interval, 30 s by default, while the project is down.
    A service that is restarted copes: Docker starts it without any order after a reboot.
    """
    if not record.spec.task.restart.always_restarts(is_success=False) or not any(
        attempt.health is Health.STARTING and attempt.ports is not None and attempt.ports.is_server
        for task in _live_tasks(context, other)
        if (attempt := context.latest_attempt(task))
    ):
        return False
    takeover = context.snapshot.takeovers.get(record.project)
    recent_unix_s = context.wall_unix_s - _START_AFTER_CONVERSION_S
    return (takeover is not None and takeover.is_running) or any(
        (state.promotions and pin.since_unix_s > record.created_unix_s)
        or state.converted_unix_s > max(record.created_unix_s, recent_unix_s)
        for pin in context.snapshot.volume_pins.values()
        if pin.project == record.project and (state := pin.replication)
    )


def _awaits_ports(context: PlanningContext, key: ServiceKey, record: ServiceRecord) -> bool:
    """Return whether a task of a revision has started, and does not listen yet."""
    return any(
        attempt.awaits_ports and context.matches_revision(task, record.revision)
        for task in _live_tasks(context, key)
        if (attempt := context.latest_attempt(task))
    )


def _is_ordered_by_set(context: PlanningContext, record: ServiceRecord, other: ServiceKey) -> bool:
    """Return whether a dependency is in the same set, and may itself wait for this update."""
    key, snapshot = ServiceKey(record.project, record.spec.name), context.snapshot
    member_set = find_set(snapshot, key)
    if member_set is None or member_set != find_set(snapshot, other):
        return False
    options, tasks = snapshot.services[other].spec.dray.member_set, _live_tasks(context, key)
    is_up = bool(tasks) and all(map(context.is_task_serving, tasks))
    return not is_up or bool(options and options.primary_command)


def _may_lack_quorum(context: PlanningContext, record: ServiceRecord, other: ServiceKey) -> bool:
    """Return whether a dependency may be unhealthy because it misses this member and its data."""
    member, snapshot = SlotKey(record.project, record.spec.name, 1), context.snapshot
    member_set = find_set(snapshot, member.service_key)
    if member_set is None or member_set != find_set(snapshot, other):
        return False
    attempts = filter(None, map(context.latest_attempt, _live_tasks(context, other)))
    is_unhealthy = any(attempt.health is Health.UNHEALTHY for attempt in attempts)
    return is_unhealthy and bool(list_member_pins(snapshot, member))


def _transitive_dependencies(
    context: PlanningContext, record: ServiceRecord
) -> Iterator[tuple[str, Dependency, ServiceRecord]]:
    """Yield the dependencies that have tasks, direct ones first.

    Each comes with the name of the service that declares it, which is empty for direct ones.
    """
    queue, seen = [("", record)], {record.spec.name}
    for via, current in queue:
        for dependency in current.spec.depends_on:
            other = context.snapshot.services.get(ServiceKey(record.project, dependency.service))
            if other is None or other.spec.dray.schedule:
                continue
            # A migration that `dray stop` has interrupted has yet to complete.
            is_interrupted = other.spec.mode.kind in JOB_KINDS and other.stopped_replicas
            if not other.spec.scale and not (is_interrupted and dependency.required):
                continue
            yield via, dependency, other
            key = ServiceKey(record.project, dependency.service)
            if key.service not in seen and (
                dependency.required or not _has_dependency_failed(context, key)
            ):
                seen.add(key.service)
                queue.append((key.service, other))


def _find_pending_restart(
    context: PlanningContext, other: ServiceRecord, deployed: ServiceRecord
) -> Awaited | None:
    """Return a wait if a dependency has tasks yet to restart. It holds up only other restarts."""
    if not (deployed.is_restart or deployed.restarted_revision == deployed.revision):
        return None
    key = ServiceKey(other.project, other.spec.name)
    nodes = [task.node_id for task in context.list_kept_tasks(key).values() if task.is_restarting]
    nodes += [
        task.node_id
        for task in _service_tasks(context, key)
        if other.awaits_restart(task.task.service_revision)
        and context.matches_revision(task, other.revision)
    ]
    return None if all(map(context.is_down, nodes)) else Awaited.RESTART


def _find_pending_update(
    context: PlanningContext,
    other: ServiceRecord,
    dependency: Dependency,
    deployed: ServiceRecord,
) -> Awaited | None:
    """Return the update of a dependency that must finish first; None: there is none."""
    key = ServiceKey(other.project, dependency.service)
    live = _live_tasks(context, key)
    new = [task for task in live if context.matches_revision(task, other.revision)]
    served = {task.task.slot for task in new if context.is_task_serving(task)}
    has_old = any(
        not context.matches_revision(task, other.revision)
        and not context.has_reported_final_exit(task)
        and not (task.task.slot in served and _is_only_restarted(context, other, task))
        for task in live
    )
    rollout = context.snapshot.rollouts.get(key)
    if rollout is None or not context.are_revisions_equivalent(
        key, rollout.to_revision, other.revision
    ):
        return Awaited.UPDATE if has_old else None
    if rollout.state in _FAILED_ROLLOUT_STATES:
        # What was applied after the failure is meant for the revision that still runs.
        is_held = has_old and deployed.created_unix_s <= rollout.started_unix_s
        return Awaited.FAILED_UPDATE if is_held else None
    if rollout.canary is not None and rollout.canary.step:  # no task is replaced during the steps
        return None if rollout.canary.since_unix_s or rollout.canary.percent else Awaited.UPDATE
    replacing = {
        slot for batch in rollout.batches if not batch.settled_unix_s for slot in batch.slots
    }
    ready = {
        task.task.slot.slot for task in new if _meets_condition(context, task, dependency.condition)
    }
    return Awaited.UPDATE if has_old or replacing - ready else None


def _is_only_restarted(context: PlanningContext, record: ServiceRecord, old: AssignedTask) -> bool:
    """Return whether a task's successor is just like it, and a VIP hides which of them remains."""
    is_alike = record.is_restart and context.matches_revision(
        old, ServiceRevision(record.revision - 1)
    )
    return is_alike and bool(record.vip)


def _find_unmet_condition(
    context: PlanningContext, key: ServiceKey, dependency: Dependency
) -> Awaited | None:
    """Return the condition that no task of a dependency meets; None: one does."""
    tasks = _live_tasks(context, key)
    if any(_meets_condition(context, task, dependency.condition) for task in tasks):
        return None
    if dependency.condition is DependencyCondition.STARTED:
        return None if has_completed(context, key) else Awaited.START
    if _lacks_health_check(context, tasks):
        return Awaited.HEALTH_WITHOUT_CHECK
    return Awaited.HEALTH


def _find_starting_replicas(
    context: PlanningContext, key: ServiceKey, dependency: Dependency
) -> Awaited | None:
    """Return a wait if the first health check of some replicas is undecided.

    Those that fail, or have no node or image yet, hold nothing up: that might last forever.
    """
    is_starting = dependency.condition is DependencyCondition.HEALTHY and any(
        (attempt.attempt, attempt.state, attempt.health) == _FIRST_CHECK_PENDING
        for task in _live_tasks(context, key)
        if (attempt := context.latest_attempt(task)) and not context.is_down(task.node_id)
    )
    return Awaited.OTHER_REPLICAS if is_starting else None


def _meets_condition(
    context: PlanningContext, task: AssignedTask, condition: DependencyCondition
) -> bool:
    attempt = context.latest_attempt(task)
    if attempt is None:
        return False
    if condition is DependencyCondition.HEALTHY:
        is_healthy = attempt.state is AttemptState.RUNNING and attempt.health is Health.HEALTHY
        return is_healthy or attempt.is_asleep  # the first connection wakes it
    # A task that runs only briefly may have ended before its start was reported.
    return attempt.state in _STARTED_STATES


def _service_tasks(context: PlanningContext, key: ServiceKey) -> list[AssignedTask]:
    return [task for tasks in context.assigned_tasks.get(key, {}).values() for task in tasks]


def _live_tasks(context: PlanningContext, key: ServiceKey) -> list[AssignedTask]:
    """Return the tasks of a service that are neither stopping nor lost with their node."""
    return [
        task
        for task in _service_tasks(context, key)
        if not task.task.stop and not context.is_given_up(task)
    ]


def _lacks_health_check(context: PlanningContext, tasks: list[AssignedTask]) -> bool:
    attempts = [attempt for task in tasks if (attempt := context.latest_attempt(task))]
    running = [attempt for attempt in attempts if attempt.state is AttemptState.RUNNING]
    return bool(running) and all(attempt.health is Health.NONE for attempt in running)


def _is_waiting_in_vain(context: PlanningContext, key: ServiceKey, record: ServiceRecord) -> bool:
    """Return whether an optional dependency has failed, or has exited and is not restarted."""
    tasks = _live_tasks(context, key)
    has_ended = (bool(tasks) or has_completed(context, key)) and all(
        context.matches_revision(task, record.revision) and context.has_reported_final_exit(task)
        for task in tasks
    )
    is_job = record.spec.mode.kind in JOB_KINDS  # its result is stored a moment later
    return (has_ended and not is_job) or _has_dependency_failed(context, key)


def _has_dependency_failed(context: PlanningContext, other: ServiceKey) -> bool:
    """Return whether a dependency has failed: its job, its update, a task, or a health check."""
    record = context.snapshot.services[other]
    rollout = context.snapshot.rollouts.get(other)
    if (
        rollout
        and rollout.to_revision == record.revision
        and rollout.state in _FAILED_ROLLOUT_STATES
    ):
        return True
    for slot, verdict in context.snapshot.job_verdicts.items():
        is_current = slot.service_key == other and context.are_revisions_equivalent(
            other, verdict.service_revision, record.revision
        )
        if is_current and verdict.exit_code != 0:
            return True
    tasks = [
        task
        for task in _service_tasks(context, other)
        if context.matches_revision(task, record.revision)
    ]
    attempts = [attempt for task in tasks if (attempt := context.latest_attempt(task))]
    return any(
        attempt.state in (AttemptState.FAILED, AttemptState.REJECTED)
        or attempt.attempt > 1
        or attempt.health is Health.UNHEALTHY
        for attempt in attempts
    )


def _has_job_completed(context: PlanningContext, other: ServiceKey, record: ServiceRecord) -> bool:
    """Return whether all slots of a job have completed, and at least one has."""
    if record.spec.is_stopped:
        return False
    verdicts = [
        verdict
        for slot, verdict in context.snapshot.job_verdicts.items()
        if slot.service_key == other
        and context.are_revisions_equivalent(other, verdict.service_revision, record.revision)
    ]
    wanted = record.spec.mode.replicas or len(verdicts)
    done = {verdict.slot.slot for verdict in verdicts if verdict.exit_code == 0}
    # A global job has no number of slots: those that still run have no verdict yet.
    is_running = any(task.task.slot.slot not in done for task in _live_tasks(context, other))
    return len(done) >= max(1, wanted) and not is_running
