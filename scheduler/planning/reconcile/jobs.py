"""Reconciles scheduled and on-demand jobs, and their runs.

Such a job has no tasks of its own. When a scheduled time (*tick*) is due, a run is stored as a
service and planned like any other job. When it finishes, the service is deleted and a `RunVerdict`
is kept. A run records its tick, so no tick runs twice even if a plan is only partly committed.

A run is stuck when none of its unfinished slots has a container: each one lacks a node or an image,
waits for a retry, or was lost with its node. A task whose state is unknown counts as working.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final

from dray.errors import InvalidRequest
from dray.model import (
    GLOBAL_KINDS,
    ONLY_BY_HAND,
    AttemptState,
    JobRun,
    NodeCondition,
    Overlap,
    ServiceKey,
    ServiceRecord,
    SlotKey,
)
from dray.scheduler.planning import reasons
from dray.scheduler.planning.jobs.runs import build_run_service, next_run_number
from dray.scheduler.planning.jobs.schedule import (
    CLOCK_AHEAD_MAX_S,
    MISSED_AFTER_S,
    Schedule,
    SchedulePolicy,
    TickState,
    advance_ticks,
    should_reset_after_clock_change,
)
from dray.scheduler.planning.reconcile.actions import (
    ActionReason,
    DeleteJobRun,
    DeleteVerdict,
    StoreJobRun,
    StoreVerdict,
    VerdictChange,
)
from dray.scheduler.planning.reconcile.global_slots import global_slot_nodes
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.job_results import build_stopped_result
from dray.scheduler.planning.reconcile.services import (
    ServicePlan,
    plan_service,
)
from dray.scheduler.planning.reconcile.slots import stop_or_forget_tasks
from dray.scheduler.store.core.planner_time import NO_TIME, PlannerTime
from dray.scheduler.store.core.records import CronVerdict, JobVerdict, RunVerdict

RUN_HISTORY_MAX: Final = 10  # verdicts of each job
CLOCK_SYNC_GRACE_S: Final = 600.0  # this long after an election, the leader's clock is trusted
_LOG_NODES_MAX: Final = 100  # nodes that are recorded as having a run's logs
_REPLACED_REASON: Final = "replaced by the next run"
_SUPERSEDED_REASON: Final = "it made no progress, and the job has changed"
_REMOVED_REASON: Final = "its job was removed"
ATTACHED_PENDING_TIMEOUT_S: Final = 3_600.0  # only a node would notice that the client is gone
_PENDING_REASON: Final = "it waited an hour for a node or a dependency"

START_GRACE_S: Final = 15.0  # a slot may be without a container for this long before it is stuck
_ACTIVE_ATTEMPT_STATES: Final = frozenset(
    {AttemptState.STARTING, AttemptState.RUNNING, AttemptState.STOPPING}
)
_CONNECTED_CONDITIONS: Final = frozenset({NodeCondition.READY, NodeCondition.ISOLATED})


# ---- scheduled jobs


def plan_scheduled_job(
    context: PlanningContext, key: ServiceKey, record: ServiceRecord
) -> ServicePlan:
    """Return the plan of a job that has tasks only in its runs."""
    plan = ServicePlan()
    for items in context.assigned_tasks.get(key, {}).values():  # from before it was such a job
        plan.stop_actions += stop_or_forget_tasks(context, items, ActionReason.NEW_REVISION)
    rollout = context.snapshot.rollouts.get(key)
    if rollout is not None:
        plan.verdicts.append(DeleteVerdict(rollout, "only its runs have tasks"))
    if not record.spec.scale:
        stored = context.snapshot.cron_verdicts.get(key)
        plan.verdicts += (
            [DeleteVerdict(stored, "it had no replicas, and starts again with the new number")]
            if stored
            else []
        )
    elif record.spec.dray.schedule != ONLY_BY_HAND:
        try:
            _plan_scheduled_runs(context, key, record, plan)
        except InvalidRequest as error:
            plan.add_note(key, reasons.ScheduleInvalid(error.message))
    return plan


def _plan_scheduled_runs(
    context: PlanningContext, key: ServiceKey, record: ServiceRecord, plan: ServicePlan
) -> None:
    """Decide what is due. A schedule is counted from when it was applied."""
    dray, now_unix_s = record.spec.dray, context.wall_unix_s
    schedule = Schedule.parse(dray.schedule, dray.schedule_timezone)
    schedule_text = f"{dray.schedule} {dray.schedule_timezone}".strip()
    stored = context.snapshot.cron_verdicts.get(key)
    if stored is None or stored.schedule != schedule_text:
        known = CronVerdict(key, _schedule_applied_unix_s(record, now_unix_s), schedule_text)
    elif context.observed.wall_clock.was_set_back and should_reset_after_clock_change(
        schedule, stored.tick_unix_s, now_unix_s
    ):
        known = CronVerdict(key, now_unix_s, schedule_text)
    elif _may_clock_be_behind(context, stored):
        return
    else:
        known = stored
    ticks = _advance_schedule(context, record, schedule, known, plan)
    verdict = CronVerdict(
        key,
        ticks.decided_until_unix_s,
        schedule_text,
        ticks.queued_tick_unix_s,
        ticks.skipped_unix_s,
        ticks.skipped_reason,
    )
    if verdict != stored:
        plan.verdicts.append(StoreVerdict(verdict, "ticks decided"))
    following = schedule.next_time_after(max(now_unix_s, verdict.tick_unix_s))
    if following is not None:
        context.request_wakeup_at(context.observed.wall_clock.to_planner_time(following))


def _advance_schedule(
    context: PlanningContext,
    record: ServiceRecord,
    schedule: Schedule,
    known: CronVerdict,
    plan: ServicePlan,
) -> TickState:
    """Return what becomes of the due ticks, and plan the runs that they start and end."""
    key, dray, now_unix_s = known.service, record.spec.dray, context.wall_unix_s
    runs = context.unfinished_runs_of(key)
    ahead_max_s = MISSED_AFTER_S if context.observed.wall_clock.was_set_back else CLOCK_AHEAD_MAX_S
    before = _recover_tick_state(known, runs, now_unix_s + ahead_max_s)
    progress = [
        assess_run_progress(context, active, _slot_numbers(context, active)) for active in runs
    ]
    suspects = [
        (active, state)
        for active, state in zip(runs, progress, strict=True)
        if is_run_outdated(active, record) and (state.stuck_reason or state.retrying_since_unix_s)
    ]
    # A tick is not skipped for runs that it may replace: it waits until they fail again.
    is_awaited = bool(suspects) and len(suspects) == len(runs) and dray.overlap is Overlap.SKIP
    policy = SchedulePolicy(schedule, Overlap.WAIT if is_awaited else dray.overlap, dray.missed)
    obstacle = next((state.stuck_reason for state in progress if state.stuck_reason), "")
    ticks = advance_ticks(policy, before, now_unix_s, is_busy=bool(runs), obstacle=obstacle)
    if ticks.queued_tick_unix_s:
        plan.verdicts += [
            _stop_run(active, _SUPERSEDED_REASON)
            for active, state in suspects
            if state.stuck_reason or state.retrying_since_unix_s >= ticks.queued_tick_unix_s
        ]
    if ticks.tick_to_run_unix_s:
        run = JobRun(key.service, next_run_number(context.snapshot, key), ticks.tick_to_run_unix_s)
        plan.verdicts.append(StoreJobRun(build_run_service(record, run, now_unix_s), "scheduled"))
    if ticks.should_stop_current_run:
        plan.verdicts += _stop_scheduled_runs(runs)
    return ticks


def _schedule_applied_unix_s(record: ServiceRecord, now_unix_s: float) -> float:
    """Return when a schedule was applied, which may have been while there was no leader.

    A time long ago or in the future is not trusted; the leader's clock is used instead.
    """
    is_recent = 0.0 <= now_unix_s - record.created_unix_s <= CLOCK_AHEAD_MAX_S
    return record.created_unix_s if is_recent else now_unix_s


def _may_clock_be_behind(context: PlanningContext, stored: CronVerdict) -> bool:
    """Return whether the leader's clock may be hours behind, as on a host that has just booted.

    The alternative is that an earlier leader's clock was ahead. Resetting the schedule too soon
    would repeat old ticks.
    """
    leader, now_unix_s = context.snapshot.leader, context.wall_unix_s
    if leader is None or stored.tick_unix_s <= now_unix_s + CLOCK_AHEAD_MAX_S:
        return False
    elected_unix_s = context.locate_date(leader.record.since_unix_s)
    return 0.0 <= context.now_unix_s - elected_unix_s < CLOCK_SYNC_GRACE_S


def _recover_tick_state(
    stored: CronVerdict, runs: Iterable[ServiceRecord], latest_unix_s: float
) -> TickState:
    """Return the tick state, including ticks for which only the run was committed."""
    due = [run.due_unix_s for record in runs if (run := record.spec.dray.run) is not None]
    made = [due_s for due_s in due if due_s <= latest_unix_s]  # clocks of leaders differ
    until_unix_s = max(stored.tick_unix_s, *made, 0.0)
    waits_unix_s = 0.0 if stored.waits_unix_s in made else stored.waits_unix_s
    return TickState(until_unix_s, waits_unix_s, stored.skipped_unix_s, stored.skipped_reason)


def _stop_scheduled_runs(runs: Iterable[ServiceRecord]) -> Iterator[VerdictChange]:
    """Yield changes that stop scheduled runs; a run that a user started is waited for."""
    for record in runs:
        run = record.spec.dray.run
        assert run is not None
        if run.due_unix_s and not run.stopped:
            yield _stop_run(record, _REPLACED_REASON)


def _stop_run(record: ServiceRecord, reason: str) -> StoreJobRun:
    """Return the change that ends a run early."""
    run = record.spec.dray.run
    assert run is not None
    dray = replace(record.spec.dray, run=replace(run, stopped=reason))
    return StoreJobRun(replace(record, spec=replace(record.spec, dray=dray)), reason)


# ---- runs


def plan_run(context: PlanningContext, key: ServiceKey, record: ServiceRecord) -> ServicePlan:
    """Plan a run: reconcile it as a job, stop it early, or record its result when it finishes."""
    run = record.spec.dray.run
    assert run is not None, key
    plan = plan_service(context, key, record)
    has_job = ServiceKey(key.project, run.job) in context.snapshot.services
    is_orphan = not has_job and not run.is_standalone
    reason = _REMOVED_REASON if is_orphan else run.stopped
    if run.is_attached and not reason and not context.assigned_tasks.get(key):
        deadline_unix_s = context.locate_date(record.created_unix_s) + ATTACHED_PENDING_TIMEOUT_S
        if context.now_unix_s < deadline_unix_s:
            context.request_wakeup_at(deadline_unix_s)
        else:
            reason = _PENDING_REASON
    verdicts = context.snapshot.job_verdicts
    slots = [SlotKey(key.project, key.service, number) for number in _slot_numbers(context, record)]
    unfinished = [slot for slot in slots if slot not in verdicts]
    if unfinished and reason:
        plan.start_actions = []
        plan.verdicts += [
            StoreVerdict(build_stopped_result(context, slot, reason), reason) for slot in unfinished
        ]
    is_single = record.spec.dray.singleton
    has_ended = all(
        context.has_exited_or_is_lost(item, is_singleton=is_single)
        for items in context.assigned_tasks.get(key, {}).values()
        for item in items
    )
    is_over = not unfinished and has_ended and _are_slots_known(context, record)
    if is_over:
        if not is_orphan:
            plan.verdicts += _record_run_history(
                context, record, run, [verdicts[slot] for slot in slots]
            )
        plan.verdicts.append(DeleteJobRun(record, "it is over"))
    return plan


def _slot_numbers(context: PlanningContext, record: ServiceRecord) -> Iterable[int]:
    if record.spec.mode.kind in GLOBAL_KINDS:
        key = ServiceKey(record.project, record.spec.name)
        return sorted(global_slot_nodes(context, record, context.assigned_tasks.get(key, {})))
    return range(1, record.spec.mode.replicas + 1)


def _are_slots_known(context: PlanningContext, record: ServiceRecord) -> bool:
    """Return whether every slot of a run is known: of a global one, every node is."""
    if record.spec.mode.kind not in GLOBAL_KINDS:
        return True
    nodes = [context.node_observation(node_id) for node_id in context.snapshot.nodes]
    return all(node and (node.info or node.condition is NodeCondition.DOWN) for node in nodes)


def _record_run_history(
    context: PlanningContext, record: ServiceRecord, run: JobRun, ends: list[JobVerdict]
) -> Iterator[VerdictChange]:
    """Yield a run's result, and the deletion of the oldest results beyond `RUN_HISTORY_MAX`."""
    job = ServiceKey(record.project, run.job)
    failed = next((result for result in ends if result.exit_code), None)
    started = [result.started_unix_s for result in ends if result.started_unix_s]
    verdict = RunVerdict(
        job,
        run,
        record.created_unix_s,
        min(started, default=0.0),
        max((result.ended_unix_s for result in ends), default=0.0) or context.wall_unix_s,
        failed.exit_code if failed else 0,
        failed.reason if failed else "",
        tuple(
            sorted({result.node_id for result in ends if result.node_id is not None})[
                :_LOG_NODES_MAX
            ]
        ),
        record.by,
    )
    yield StoreVerdict(verdict, "run over")
    known = context.snapshot.run_verdicts
    earlier = sorted(number for owner, number in known if owner == job and number != run.number)
    for number in earlier[: -(RUN_HISTORY_MAX - 1)]:
        yield DeleteVerdict(known[job, number], "newer runs are kept")


@dataclass(frozen=True, slots=True)
class RunProgress:
    """Whether a run is making progress.

    Attributes:
        stuck_reason: Why it is stuck; empty: it is not.
        retrying_since_unix_s: All of its containers are retries after failures, started at this
            time or later. 0: one is a first attempt, or there is none.
    """

    stuck_reason: str = ""
    retrying_since_unix_s: float = 0.0


def is_run_outdated(record: ServiceRecord, job: ServiceRecord) -> bool:
    """Return whether a job has changed since a run was made of it."""
    run = record.spec.dray.run
    assert run is not None
    if run.due_unix_s:  # a scheduled run has the request id of the job's revision
        return record.request_id != job.request_id
    return record.created_unix_s < job.created_unix_s


def assess_run_progress(
    context: PlanningContext, record: ServiceRecord, slots: Iterable[int]
) -> RunProgress:
    """Return whether a run is making progress; one that is being stopped is not stuck.

    Args:
        slots: The numbers of its slots.
    """
    run, key = record.spec.dray.run, ServiceKey(record.project, record.spec.name)
    assert run is not None
    if run.stopped:
        return RunProgress()
    held, verdicts = context.assigned_tasks.get(key, {}), context.snapshot.job_verdicts
    reasons: list[str] = []
    starts: list[PlannerTime] = []
    idle_since_unix_s = context.locate_date(record.created_unix_s)
    has_failure, has_vacancy = False, False
    for number in slots:
        if verdict := verdicts.get(SlotKey(key.project, key.service, number)):
            idle_since_unix_s = max(idle_since_unix_s, context.locate_date(verdict.ended_unix_s))
            continue
        has_vacancy |= not held.get(number)
        for task in held.get(number, []):
            attempt = context.latest_attempt(task)
            is_awaited = context.is_down(task.node_id) and context.find_share_in_use(task)
            if is_awaited or context.is_given_up(task, is_singleton=record.spec.dray.singleton):
                reasons.append(f"node {context.node_name(task.node_id)} is down")
            elif attempt is None or not _is_task_still_reported(context, task):
                return RunProgress()
            elif attempt.state in _ACTIVE_ATTEMPT_STATES:
                starts.append(attempt.started_unix_s if attempt.restarts else NO_TIME)
            else:
                reasons.append(attempt.reason or "its container has not started")
                has_failure |= attempt.restarts > 0 or attempt.next_attempt_unix_s > 0
    if starts:
        return RunProgress(retrying_since_unix_s=context.observed.wall_clock.to_date(min(starts)))
    if not reasons and not has_vacancy:
        return RunProgress()
    stuck_at_unix_s = idle_since_unix_s + START_GRACE_S
    if not has_failure and context.now_unix_s < stuck_at_unix_s:
        context.request_wakeup_at(stuck_at_unix_s)
        return RunProgress()
    reason = reasons[0] if reasons else "it waits for a node or a dependency"
    return RunProgress(f"run {run.number} is stuck: {reason}")


def _is_task_still_reported(context: PlanningContext, task: AssignedTask) -> bool:
    """Return whether a task is unfinished, and its node still reports on it."""
    node = context.node_observation(task.node_id)
    is_connected = node is not None and node.condition in _CONNECTED_CONDITIONS
    return is_connected and not context.has_reported_final_exit(task)
