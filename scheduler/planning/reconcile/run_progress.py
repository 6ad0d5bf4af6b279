"""Detects whether a job run is making progress or is stuck.

A run is stuck when none of its unfinished slots has a container: each one lacks a node or an image,
waits for a retry, or was lost with its node. A task whose state is unknown counts as working.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from dray.model import AttemptState, NodeCondition, ServiceKey, ServiceRecord, SlotKey
from dray.scheduler.planning.reconcile.inputs.planning_context import AssignedTask, PlanningContext

__all__ = ["START_GRACE_S", "RunProgress", "assess_run_progress", "is_run_outdated"]

START_GRACE_S: Final = 15.0  # a slot may be without a container for this long before it is stuck
_ACTIVE_ATTEMPT_STATES: Final = frozenset(
    {AttemptState.STARTING, AttemptState.RUNNING, AttemptState.STOPPING}
)
_CONNECTED_CONDITIONS: Final = frozenset({NodeCondition.READY, NodeCondition.ISOLATED})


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
        context: What the plan is made from.
        record: The run.
        slots: The numbers of its slots.
    """
    run, key = record.spec.dray.run, ServiceKey(record.project, record.spec.name)
    assert run is not None
    if run.stopped:
        return RunProgress()
    held, verdicts = context.assigned_tasks.get(key, {}), context.snapshot.job_verdicts
    reasons: list[str] = []
    starts: list[float] = []
    idle_since_unix_s, has_failure, has_vacancy = record.created_unix_s, False, False
    for number in slots:
        if verdict := verdicts.get(SlotKey(key.project, key.service, number)):
            idle_since_unix_s = max(idle_since_unix_s, verdict.ended_unix_s)
            continue
        has_vacancy |= not held.get(number)
        for task in held.get(number, []):
            attempt = context.latest_attempt(task)
            if context.is_given_up(task, is_singleton=record.spec.dray.singleton):
                reasons.append(f"node {context.node_name(task.node_id)} is down")
            elif attempt is None or not _is_task_still_reported(context, task):
                return RunProgress()
            elif attempt.state in _ACTIVE_ATTEMPT_STATES:
                starts.append(attempt.started_unix_s if attempt.restarts else 0.0)
            else:
                reasons.append(attempt.reason or "its container has not started")
                has_failure |= attempt.restarts > 0 or attempt.next_attempt_unix_s > 0
    if starts:
        return RunProgress(retrying_since_unix_s=min(starts))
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
