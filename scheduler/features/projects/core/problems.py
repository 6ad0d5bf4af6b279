"""Finds what is wrong with services and jobs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

from dray.model import JOB_KINDS, ONLY_BY_HAND, NodeCondition, ServiceKey, ServiceRecord
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.state.core.blockers import describe_stuck_runs
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.confirmations import describe_unconfirmed_routes
from dray.scheduler.state.core.ingress.status import format_time
from dray.scheduler.state.core.symptoms import Symptom
from dray.scheduler.state.core.warnings import CRASH_LOOP_WARNING
from dray.scheduler.store.core.records import RunVerdict
from dray.views import Problem, RolloutState, SlotState, Task

CRASH_LOOP_GRACE_S: Final = 15.0  # a program may crash a few times until its database is up
FAILURE_GRACE_S: Final = 30.0
START_GRACE_S: Final = 600.0  # for pulls, dependencies, slow stops and reboots
ROUTE_GRACE_S: Final = 60.0  # a proxy may take half of that to load thousands of routes
STUCK_RUN_GRACE_S: Final = 60.0
DROPPED_TICK_GRACE_S: Final = 600.0  # `overlap: wait` also serves to run a job back to back
ROLLED_BACK_TTL_S: Final = 3_600.0  # the service is well again, and may not be deployed for long
_SERVING_STATES: Final = frozenset({SlotState.RUNNING, SlotState.COMPLETED})
_FAILED_STATES: Final = frozenset({SlotState.FAILED, SlotState.UNHEALTHY})
_ROLLOUT_OUTCOMES: Final = {
    RolloutState.PAUSED: "is paused",
    RolloutState.ROLLING_BACK: "is being rolled back",
    RolloutState.ROLLED_BACK: "was rolled back",
}


def find_newest_runs(state: ClusterState) -> dict[ServiceKey, RunVerdict]:
    """Return each job's last finished run."""
    verdicts = sorted(state.snapshot.run_verdicts.items(), key=lambda item: item[0][1])
    return {key: verdict for (key, _), verdict in verdicts}


def list_service_symptoms(
    state: ClusterState, key: ServiceKey, newest_runs: Mapping[ServiceKey, RunVerdict]
) -> Iterator[Symptom]:
    """Yield the symptoms of one service or job."""
    record = state.snapshot.services[key]
    if record.spec.dray.run is not None or record.spec.is_stopped:
        return
    if record.spec.dray.schedule:
        yield from _list_scheduled_job_symptoms(state, record, key, newest_runs.get(key))
    elif any(
        count.crash_looping or count.state not in _SERVING_STATES
        for count in state.count_slots([key])
    ):
        yield from _list_slot_symptoms(state, record, key)
    if record.spec.dray.ingress and state.leader_state is not None:
        observed = state.leader_state.observed
        causes = describe_unconfirmed_routes(state.snapshot, observed, state.task_index, key)
        if causes:
            yield Symptom("route", ROUTE_GRACE_S, _describe("route", key, next(iter(causes))))
    rollout = state.snapshot.rollouts.get(key)
    if rollout is not None and (
        rollout.state in (RolloutState.PAUSED, RolloutState.ROLLING_BACK)
        or (
            rollout.state is RolloutState.ROLLED_BACK
            and state.now_unix_s - record.created_unix_s < ROLLED_BACK_TTL_S
        )
    ):
        outcome = _ROLLOUT_OUTCOMES[rollout.state]
        message = f"the update to revision {rollout.to_revision} {outcome}: {rollout.message}"
        yield Symptom("rollout", 0.0, _describe("rollout", key, message, "history"))


def _list_slot_symptoms(
    state: ClusterState, record: ServiceRecord, key: ServiceKey
) -> Iterator[Symptom]:
    tasks = state.tasks_of(key)
    if record.spec.mode.kind in JOB_KINDS:
        if failed := [task for task in tasks if task.state is SlotState.FAILED]:
            problem = _describe("job", key, f"it has failed: {_find_reason(failed)}", "logs")
            yield Symptom("job", FAILURE_GRACE_S, problem)
        return
    wanted = {task.slot for task in tasks if not task.is_stopping}
    if looping := [task for task in tasks if task.is_crash_looping]:
        count = len({task.slot for task in looping})
        reason = _find_reason(looping).removeprefix(f"{CRASH_LOOP_WARNING}: ")
        message = f"{count} of {len(wanted)} replicas keep crashing: {reason}"
        yield Symptom("replicas", CRASH_LOOP_GRACE_S, _describe("crash-loop", key, message))
    lacking = wanted - {task.slot for task in tasks if task.state in _SERVING_STATES}
    waiting = [task for task in tasks if task.slot in lacking and not task.is_stopping]
    failing = [task for task in waiting if _is_failing(state, task, is_serving=lacking != wanted)]
    for grace_s, causes in ((FAILURE_GRACE_S, failing), (START_GRACE_S, waiting)):
        if causes:
            running = f"{len(wanted) - len(lacking)} of {len(wanted)} replicas run"
            problem = _describe("replicas", key, f"{running}: {_find_reason(causes)}")
            yield Symptom("replicas", grace_s, problem)


def _is_failing(state: ClusterState, task: Task, *, is_serving: bool) -> bool:
    """Return whether a slot has failed, fits on no node, or waits for a node that is lost.

    A zone that is cut off is one problem, so it counts only for a service that does not serve.
    """
    memory = state.leader_state
    assert memory is not None
    node = memory.observed.nodes.get(task.node_id) if task.node_id else None
    if node is not None and node.cut_off_zone and is_serving:
        return False
    return (
        task.state in _FAILED_STATES
        or (task.task_id is None and task.slot in memory.pending_reasons)
        or (node is not None and node.condition is NodeCondition.DOWN)
        or (task.node_id is not None and task.node_id not in state.snapshot.nodes)
    )


def _list_scheduled_job_symptoms(
    state: ClusterState, record: ServiceRecord, key: ServiceKey, last: RunVerdict | None
) -> Iterator[Symptom]:
    if record.spec.dray.schedule == ONLY_BY_HAND:  # the user who starts a run sees its result
        return
    for message in describe_stuck_runs(state.snapshot, record, state.tasks_of, state.now_unix_s):
        yield Symptom("job", STUCK_RUN_GRACE_S, _describe("job", key, message, "jobs"))
    cron = state.snapshot.cron_verdicts.get(key)
    if cron is not None and cron.waits_unix_s:
        for message in _describe_blocking_runs(state, record):
            yield Symptom("job", 0.0, _describe("job", key, message, "jobs"))
    if cron is not None and cron.skipped_unix_s > (last.ended_unix_s if last else 0.0):
        message = f"the run of {format_time(cron.skipped_unix_s)} was skipped"
        yield Symptom(
            "job", 0.0, _describe("job", key, f"{message}: {cron.skipped_reason}", "jobs")
        )
    elif last is not None and last.exit_code:
        reason = last.reason or f"exit code {last.exit_code}"
        yield Symptom(
            "job", 0.0, _describe("job", key, f"run {last.run.number} failed: {reason}", "logs")
        )


def _describe_blocking_runs(state: ClusterState, job: ServiceRecord) -> Iterator[str]:
    """Yield the runs that have outlasted two ticks; only one tick can wait for them."""
    schedule = Schedule.parse(job.spec.dray.schedule, job.spec.dray.schedule_timezone)
    for key, record in state.snapshot.services.items():
        run = record.spec.dray.run
        if run is None or (key.project, run.job) != (job.project, job.spec.name):
            continue
        first = schedule.next_time_after(record.created_unix_s)
        second = first and schedule.next_time_after(first)
        if second and state.now_unix_s >= second + DROPPED_TICK_GRACE_S:
            yield (
                f"scheduled runs are missed: run {run.number} of "
                f"{format_time(record.created_unix_s)} has not ended; "
                f"`dray stop {key.project}/{key.service}` stops it"
            )


def _find_reason(tasks: list[Task]) -> str:
    reasons = Counter(task.reason or task.state.name.lower() for task in tasks)
    return reasons.most_common(1)[0][0]


def _describe(kind: str, key: ServiceKey, message: str, command: str = "explain") -> Problem:
    name = f"{key.project}/{key.service}"
    return Problem(kind, name, key.project, key.service, "", message, f"dray {command} {name}")
