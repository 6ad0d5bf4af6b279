"""After a rollback, `dray scale` and `dray start` report on the replicas, not on the update."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import Health
from dray.scheduler.features.waits.core.stability import CRASH_LOOP_TIMEOUT_S
from dray.views import (
    ObjectChange,
    RolloutState,
    SlotState,
    SlotStateCount,
    Task,
    WaitOutcome,
    WriteKind,
)
from tests.support.waits import FedTracker
from tests.unit.cli.views.builders import a_service_view, a_task_view

SERVICE = replace(
    a_service_view(revision=3, rollout=RolloutState.ROLLED_BACK),
    slots=(SlotStateCount(SlotState.RUNNING, 2),),
    desired=2,
)
MONITOR_S = SERVICE.record.spec.update.monitor_s


def _second_task(**report_fields: object) -> Task:
    task = a_task_view(2)
    return replace(task, observed=replace(task.observed, **report_fields))


def _scaling(*tasks: Task, service=SERVICE) -> FedTracker:
    progress = FedTracker({"web": 3}, kind=WriteKind.SCALING)
    progress.apply_changes(
        [ObjectChange(service=service), *(ObjectChange(task=task) for task in tasks)]
    )
    return progress


def test_scaling_with_healthy_replicas_converges_and_warns_of_the_rollback() -> None:
    """The user learns that they do not run the newest revision."""
    progress = _scaling(a_task_view(1), a_task_view(2))
    assert progress.outcome() is WaitOutcome.CONVERGED
    assert progress.warning_lines() == [
        "web: its last update was rolled back, so it runs revision 2; `dray up` retries the update"
    ]


@pytest.mark.parametrize(
    "second",
    [
        _second_task(health=Health.STARTING),
        a_task_view(2, state=SlotState.UNHEALTHY),
        a_task_view(2, state=SlotState.UNKNOWN),
        replace(a_task_view(2), is_crash_looping=True),
        replace(_second_task(next_attempt_unix_s=1.0), state=SlotState.COMPLETED),
        Task(a_task_view(2).slot, SlotState.PENDING),
    ],
    ids=["unchecked", "unhealthy", "node lost", "crash loop", "restarted", "pending"],
)
def test_a_starting_unhealthy_or_crashing_replica_keeps_the_wait_pending(second: Task) -> None:
    """However long the others have run."""
    progress = _scaling(a_task_view(1), second)
    progress.apply_changes([], 3_600.0)
    assert progress.outcome() is WaitOutcome.PENDING


def test_a_replica_without_a_health_check_must_stay_up_for_the_monitor_period() -> None:
    """A restart begins the monitor period again."""
    progress = _scaling(a_task_view(1), _second_task(health=Health.NONE, started_unix_s=0.0))
    assert progress.outcome() is WaitOutcome.PENDING
    progress.apply_changes(
        [ObjectChange(task=_second_task(health=Health.NONE, attempt=3, started_unix_s=MONITOR_S))],
        MONITOR_S,
    )
    assert progress.outcome() is WaitOutcome.PENDING
    progress.apply_changes([], 2 * MONITOR_S)
    assert progress.outcome() is WaitOutcome.CONVERGED


def test_a_stopping_or_deleted_task_keeps_the_wait_pending() -> None:
    """The number of replicas must be exact."""
    slots = (*SERVICE.slots, SlotStateCount(SlotState.STOPPING, 1))
    progress = _scaling(a_task_view(1), a_task_view(2), service=replace(SERVICE, slots=slots))
    assert progress.outcome() is WaitOutcome.PENDING
    deleted = ObjectChange(task=a_task_view(2), is_deleted=True)
    progress.apply_changes([ObjectChange(service=SERVICE), deleted])
    assert progress.outcome() is WaitOutcome.PENDING


def test_failed_or_crash_looping_replicas_end_the_wait_with_that_outcome() -> None:
    """Those that are not restarted, and those in a crash loop."""
    assert _scaling(service=replace(SERVICE, failed=2)).outcome() is WaitOutcome.FAILED
    progress = _scaling()
    for restarts in (3, 4):
        looping = replace(SERVICE, slots=(SlotStateCount(SlotState.RUNNING, 2, 1, restarts),))
        progress.apply_changes([ObjectChange(service=looping)], restarts * CRASH_LOOP_TIMEOUT_S)
    assert progress.outcome() is WaitOutcome.CRASH_LOOP
