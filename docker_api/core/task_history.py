"""Maps dray's tasks to Swarm's, where every container is a task with an id of its own.

dray restarts a container within its task. The task's id, which its containers have as a label,
stands for the current container; each earlier one gets an id derived from its attempt number.
In the results `task_id` is the id for Docker's clients, and `observed` names dray's task and
attempt.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from dray.docker_api.core.values import derive_object_id
from dray.model import TERMINAL_ATTEMPT_STATES, AttemptReport, AttemptState, SlotKey
from dray.names import TaskId
from dray.views import JobResult, LogLine, SlotState, Task


def get_api_task_id(task: Task) -> str:
    """Return a task's id; a slot that waits for one has an id of its own."""
    slot = task.slot
    return task.task_id or derive_object_id("slot", f"{slot.project}/{slot.service}.{slot.slot}")


def is_awaiting_restart(task: Task) -> bool:
    """Return whether a task's container has exited, and the next one is due after a back-off."""
    report = task.observed
    if report is None or report.is_asleep or task.is_replaced or task.is_stopping:
        return False
    return report.state in TERMINAL_ATTEMPT_STATES and bool(report.next_attempt_unix_s)


def split_into_swarm_tasks(tasks: Sequence[Task]) -> list[Task]:
    """Return one task for each container, each pending restart and each slot without a task."""
    assigned = {task.task_id for task in tasks if not task.is_replaced}
    # The task of a finished job stays assigned for a moment.
    finished = {task.job_result.task_id for task in tasks if task.job_result} - {None}
    result = []
    for task in tasks:
        if task.job_result is not None:
            result.append(_restore_finished_task(task, task.job_result))
        elif task.is_replaced:
            result.append(_as_earlier_container(task) if task.task_id in assigned else task)
        elif is_awaiting_restart(task):
            result += [task, _as_earlier_container(task)]
        elif task.task_id not in finished:
            result.append(task)
    return result


def _as_earlier_container(task: Task) -> Task:
    report = task.observed
    assert report is not None
    if report.state not in TERMINAL_ATTEMPT_STATES:  # the leader missed the report of its exit
        report = replace(report, state=AttemptState.STOPPED)
    api_id = _derive_attempt_id(report.task_id, report.attempt)
    return replace(task, task_id=api_id, observed=report, reason=report.reason, is_replaced=True)


def _derive_attempt_id(task_id: TaskId, attempt: int) -> TaskId:
    return TaskId(derive_object_id("attempt", f"{task_id}.{attempt}"))


def _restore_finished_task(slot: Task, result: JobResult) -> Task:
    """Return the task that finished a slot of a job; its node has removed it."""
    task_id = result.task_id or TaskId(get_api_task_id(slot))
    failure = AttemptState.FAILED if result.started_unix_s else AttemptState.REJECTED
    report = AttemptReport(
        task_id,
        result.attempt,
        failure if result.exit_code else AttemptState.COMPLETED,
        exit_code=result.exit_code,
        reason=slot.reason,
        since_unix_s=result.ended_unix_s,
        started_unix_s=result.started_unix_s,
    )
    return replace(slot, task_id=task_id, node_id=result.node_id, observed=report)


def has_written_line(task: Task, line: LogLine) -> bool:
    """Return whether a log line of a task's slot belongs to that Swarm task."""
    report = task.observed
    if report is None:
        return line.task_id == task.task_id
    if not report.attempt:  # the stored result of a job may lack it
        return True
    if line.task_id != report.task_id:
        return False
    if report.container_number:  # one container has served several attempts
        return line.attempt == report.container_number
    if task.task_id != report.task_id:  # an earlier container
        return line.attempt == report.attempt
    return line.attempt >= report.attempt + is_awaiting_restart(task)


def describe_log_source(line: LogLine, slot: SlotKey, tasks: Iterable[Task]) -> Task:
    """Return the id and node of the Swarm task that wrote a line, as a task that has ended.

    Nodes keep logs that outlive the leader's history, such as those of a job's earlier runs.

    Args:
        slot: Its slot, in the service whose logs were requested.
        tasks: That service's Swarm tasks.
    """
    related = [
        task
        for task in tasks
        if line.task_id == (task.observed.task_id if task.observed else task.task_id)
    ]
    api_id = line.task_id
    if related and not any(
        task.task_id == line.task_id and has_written_line(task, line) for task in related
    ):
        api_id = _derive_attempt_id(line.task_id, line.attempt)
    return Task(
        slot,
        SlotState.STOPPING,
        api_id,
        related[0].node_id if related else None,
        observed=AttemptReport(line.task_id, line.attempt, AttemptState.STOPPED),
        is_replaced=True,
    )
