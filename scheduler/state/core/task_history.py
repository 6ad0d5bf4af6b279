"""Lists a service's earlier containers and replaced tasks, for `dray ps -a`."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.model import AttemptReport, AttemptState, ServiceKey
from dray.scheduler.state.core.cluster import ClusterState
from dray.views import SlotState, Task

EARLIER_ATTEMPTS_MAX: Final = 4  # earlier containers of one task
_SLOT_STATE_BY_ATTEMPT_STATE: Final = {
    AttemptState.COMPLETED: SlotState.COMPLETED,
    AttemptState.FAILED: SlotState.FAILED,
    AttemptState.REJECTED: SlotState.FAILED,
}


def task_history(state: ClusterState, key: ServiceKey) -> list[Task]:
    """Return earlier containers of current tasks, then replaced tasks; each newest first."""
    if state.leader_state is None:
        return []
    assigned = state.task_index.tasks_of_service(key)
    attempts = [
        _earlier_container(state.task_view(held), report)
        for held in assigned
        for report in state.list_earlier_attempts(held.task.task_id)[:EARLIER_ATTEMPTS_MAX]
    ]
    current = {held.task.task_id for held in assigned}  # the snapshot may lag behind the leader
    replaced = state.leader_state.replaced_tasks.get(key, ())
    return attempts + [task for task in replaced if task.task_id not in current]


def _earlier_container(task: Task, report: AttemptReport) -> Task:
    return replace(
        task,
        state=_SLOT_STATE_BY_ATTEMPT_STATE.get(report.state, SlotState.STOPPING),
        observed=report,
        reason=report.reason,
        ports=(),
        traffic_percent=None,
        is_crash_looping=False,
        is_replaced=True,
    )
