"""Rollouts step by step: the next slots, the end, and failures."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import FailureAction, ServiceRecord, ServiceRevision, UpdatePolicy
from dray.scheduler.planning.rollout import (
    RolloutStep,
    SlotRolloutStatus,
    advance_rollout,
    target_revision,
)
from dray.scheduler.planning.rollout.advance import STORED_BATCHES_MAX
from dray.scheduler.store.core.records import RolloutBatch, RolloutVerdict
from dray.views import RolloutState
from tests.support.builders import a_key, a_record, a_service

OLD, NEW = ServiceRevision(1), ServiceRevision(2)
WAITS = SlotRolloutStatus(old_revision=OLD)
COMING = SlotRolloutStatus(has_new_task=True)
WELL = SlotRolloutStatus(has_new_task=True, is_new_task_healthy=True)
FAILED = SlotRolloutStatus(has_new_task=True, has_failed=True)
BOTH = SlotRolloutStatus(old_revision=OLD, has_new_task=True)  # start-first: the old one stands by


def a_change(policy: UpdatePolicy | None = None, back: UpdatePolicy | None = None) -> ServiceRecord:
    """Return revision 2 of a service."""
    spec = replace(a_service(), update=policy or UpdatePolicy(), rollback=back or UpdatePolicy())
    return a_record(spec, revision=2)


def a_verdict(
    *batches: RolloutBatch,
    state: RolloutState = RolloutState.RUNNING,
    failed: tuple[int, ...] = (),
) -> RolloutVerdict:
    """Return a rollout from revision 1 to 2."""
    return RolloutVerdict(a_key(), state, OLD, NEW, 0.0, batches, failed)


def step(
    record: ServiceRecord,
    verdict: RolloutVerdict | None,
    *views: SlotRolloutStatus,
    now_s: float = 100.0,
    no_way_back: str = "",
) -> RolloutStep:
    """Return the next step with these slots, from 1."""
    slots = dict(enumerate(views, 1))
    return advance_rollout(record, verdict, slots, now_s, no_way_back=no_way_back)


def batches(found: RolloutStep) -> list[tuple[int, ...]]:
    """Return the slots of a step's batches."""
    assert found.verdict is not None
    return [batch.slots for batch in found.verdict.batches]


def test_without_old_tasks_there_is_no_rollout() -> None:
    """A new service, or one whose tasks all do the same, needs none."""
    assert step(a_change(), None, WELL, SlotRolloutStatus()) == RolloutStep(None, NEW)


@pytest.mark.parametrize(
    ("parallelism", "first", "waiting"),
    [(1, (1,), {2, 3}), (2, (1, 2), {3}), (0, (1, 2, 3), set())],
)
def test_the_first_batch_has_as_many_slots_as_the_parallelism(
    parallelism: int, first: tuple[int, ...], waiting: set[int]
) -> None:
    """It has so many slots; all others keep their tasks."""
    found = step(a_change(UpdatePolicy(parallelism)), None, WAITS, WAITS, WAITS)
    assert found.verdict is not None
    assert (found.verdict.state, found.verdict.from_revision) == (RolloutState.RUNNING, OLD)
    assert batches(found) == [first]
    assert found.waiting_slots == waiting


def test_the_next_batch_waits_until_the_current_one_is_settled() -> None:
    """A task that is coming, or has not been made yet, is waited for."""
    for view in (COMING, BOTH, SlotRolloutStatus(), WAITS):
        found = step(a_change(), a_verdict(RolloutBatch((1,))), view, WAITS)
        assert batches(found) == [(1,)]
        assert found.waiting_slots == {2}


def test_a_finished_slot_lets_the_next_start_at_once() -> None:
    """Nobody waits for the slowest of a batch, and never are more under way than allowed."""
    record = a_change(UpdatePolicy(parallelism=2, monitor_s=5.0))
    found = step(record, a_verdict(RolloutBatch((1, 2))), BOTH, WELL, WAITS, WAITS)
    assert batches(found) == [(1, 2), (3,)]
    assert found.waiting_slots == {4}
    again = step(record, found.verdict, BOTH, WELL, BOTH, WAITS)
    assert batches(again) == [(1, 2), (3,)]
    last = step(record, again.verdict, BOTH, WELL, WELL, WAITS, now_s=101.0)
    assert batches(last) == [(1, 2), (3,), (4,)]


def test_completion_waits_for_the_last_task_to_start() -> None:
    """Batches need not settle in the order in which they began."""
    record = a_change(UpdatePolicy(parallelism=2, monitor_s=5.0))
    going = a_verdict(RolloutBatch((1, 2)), RolloutBatch((3,), 98.0))
    found = step(record, going, COMING, WELL, WELL, now_s=104.0)
    assert found.verdict is not None
    assert (found.verdict.state, found.wake_at_unix_s) == (RolloutState.RUNNING, None)
    settled = step(record, found.verdict, WELL, WELL, WELL, now_s=105.0)
    assert settled.wake_at_unix_s == 110.0
    failed = step(record, settled.verdict, FAILED, WELL, WELL, now_s=109.0).verdict
    assert failed is not None
    assert failed.state is RolloutState.PAUSED


def test_merging_old_batches_keeps_monitoring_a_slot_that_never_became_ready() -> None:
    """With more of them than a verdict holds, the oldest are one."""
    record = a_change(UpdatePolicy(parallelism=2, monitor_s=600.0))
    count = STORED_BATCHES_MAX + 20
    going = a_verdict(*(RolloutBatch((number,), 0.0) for number in range(1, count + 1)))
    found = step(record, going, COMING, *(WELL for _ in range(count - 1)))
    assert len(batches(found)) == STORED_BATCHES_MAX
    assert {number for each in batches(found) for number in each} == set(range(1, count + 1))
    later = step(record, found.verdict, COMING, *(WELL for _ in range(count - 1)), now_s=9_000.0)
    assert later.verdict is not None
    assert later.verdict.state is RolloutState.RUNNING
    failed = step(record, later.verdict, FAILED, *(WELL for _ in range(count - 1)), now_s=9_001.0)
    assert failed.verdict is not None
    assert failed.verdict.state is RolloutState.PAUSED


def test_with_a_delay_the_next_slot_waits_for_the_whole_batch_to_finish() -> None:
    """The pause is between groups, so that one has to be over first."""
    record = a_change(UpdatePolicy(parallelism=2, delay_s=10.0))
    found = step(record, a_verdict(RolloutBatch((1, 2))), BOTH, WELL, WAITS)
    assert batches(found) == [(1, 2)]
    assert found.wake_at_unix_s is None


def test_the_next_batch_begins_after_the_delay() -> None:
    """The time runs from when the batch was seen to be settled, and is named."""
    record = a_change(UpdatePolicy(delay_s=10.0))
    found = step(record, a_verdict(RolloutBatch((1,))), WELL, WAITS)
    assert found.verdict is not None
    assert found.verdict.batches == (RolloutBatch((1,), 100.0),)
    assert found.wake_at_unix_s == 110.0
    assert batches(step(record, found.verdict, WELL, WAITS, now_s=109.0)) == [(1,)]
    assert (2,) in batches(step(record, found.verdict, WELL, WAITS, now_s=110.0))


def test_a_rollout_completes_after_the_last_monitor_period() -> None:
    """Completed only after `monitor_s`."""
    record = a_change(UpdatePolicy(monitor_s=5.0))
    settled = a_verdict(RolloutBatch((2,), 100.0))
    assert step(record, settled, WELL, WELL, now_s=104.0).wake_at_unix_s == 105.0
    found = step(record, settled, WELL, WELL, now_s=105.0)
    assert found.verdict is not None
    assert (found.verdict.state, found.verdict.batches) == (RolloutState.COMPLETED, ())
    assert step(record, found.verdict, WELL, WELL, now_s=106.0).verdict == found.verdict


def test_a_rollout_without_slots_does_not_complete() -> None:
    """Scaled to none, or its only node away: it stands still, and watches all that comes later."""
    record = a_change(UpdatePolicy(monitor_s=5.0))
    found = step(record, a_verdict(RolloutBatch((1,), 90.0)))
    assert found == RolloutStep(a_verdict(), NEW)
    found = step(record, found.verdict, COMING, COMING, now_s=500.0)
    assert batches(found) == [(1, 2)]
    assert found.verdict is not None
    failed = step(record, found.verdict, COMING, FAILED, now_s=501.0).verdict
    assert failed is not None
    assert (failed.state, failed.from_revision) == (RolloutState.PAUSED, OLD)
    watched = step(record, found.verdict, WELL, WELL, now_s=501.0)
    done = step(record, watched.verdict, WELL, WELL, now_s=506.0).verdict
    assert done is not None
    assert done.state is RolloutState.COMPLETED


def test_a_batch_timestamp_in_the_future_is_clamped_to_now() -> None:
    """What was settled in the future is settled now: delay and monitoring begin, and end."""
    record = a_change(UpdatePolicy(monitor_s=5.0, delay_s=10.0))
    ahead = a_verdict(RolloutBatch((1,), 3_700.0))
    found = step(record, ahead, WELL, WAITS)
    assert found.verdict is not None
    assert found.verdict.batches == (RolloutBatch((1,), 100.0),)
    assert found.wake_at_unix_s == 110.0
    found = step(record, a_verdict(RolloutBatch((2,), 3_700.0)), WELL, WELL)
    assert found.wake_at_unix_s == 105.0


def test_an_old_task_found_after_completion_restarts_the_rollout() -> None:
    """A task of the old revision that is found later is replaced, too."""
    done = a_verdict(state=RolloutState.COMPLETED)
    assert batches(step(a_change(), done, WELL, WAITS)) == [(2,)]


@pytest.mark.parametrize("is_settled", [True, False])
def test_a_failure_pauses_the_rollout(is_settled: bool) -> None:
    """While the batch comes up, and as long as it is watched after that."""
    batch = RolloutBatch((1,), 98.0 if is_settled else 0.0)
    found = step(a_change(), a_verdict(batch), FAILED, WAITS, WAITS)
    assert found.verdict is not None
    assert found.verdict.state is RolloutState.PAUSED
    assert found.waiting_slots == {2, 3}
    again = step(a_change(), found.verdict, WELL, WAITS, WAITS)
    assert (again.verdict, again.waiting_slots) == (found.verdict, frozenset({2, 3}))


def test_the_rollout_message_has_the_task_failure_reason() -> None:
    """Whoever deployed reads it when the tasks that failed are gone."""
    failed = SlotRolloutStatus(
        has_new_task=True, has_failed=True, failure_reason="it ended with exit code 3"
    )
    found = step(a_change(), a_verdict(RolloutBatch((1,))), failed, WAITS)
    assert found.verdict is not None
    assert found.verdict.message.endswith("failed at web.1: it ended with exit code 3")


def test_a_failure_after_the_monitor_period_does_not_count() -> None:
    """A slot whose batch is past its monitoring fails on its own account."""
    record = a_change(UpdatePolicy(monitor_s=5.0))
    verdict = a_verdict(RolloutBatch((1,), 90.0), RolloutBatch((2,), 100.0))
    found = step(record, step(record, verdict, WELL, WELL, WAITS).verdict, FAILED, WELL, WAITS)
    assert found.verdict is not None
    assert found.verdict.state is RolloutState.RUNNING
    assert found.verdict.failed_slots == ()


@pytest.mark.parametrize(("ratio", "is_borne"), [(0.0, False), (0.3, False), (0.5, True)])
def test_failures_up_to_the_max_ratio_are_tolerated(ratio: float, is_borne: bool) -> None:
    """More than the share of all slots stops it; a failed slot is not waited for."""
    record = a_change(UpdatePolicy(failure_ratio_max=ratio))
    found = step(record, a_verdict(RolloutBatch((1,))), FAILED, WAITS)
    assert found.verdict is not None
    assert (found.verdict.state is RolloutState.RUNNING) is is_borne
    assert ((2,) in batches(found)) is is_borne


def test_a_rollback_restores_the_previous_revision_by_the_rollback_policy() -> None:
    """It replaces what is new, batch by batch, and ends as rolled back."""
    record = a_change(
        UpdatePolicy(failure_action=FailureAction.ROLLBACK), UpdatePolicy(parallelism=2)
    )
    failed = step(record, a_verdict(RolloutBatch((1,))), FAILED, WAITS)
    assert failed.verdict is not None
    assert failed.verdict.state is RolloutState.ROLLING_BACK
    assert failed.wake_at_unix_s == 100.0
    assert target_revision(record, failed.verdict) == OLD
    new_is_old = SlotRolloutStatus(old_revision=NEW)
    back = step(record, failed.verdict, new_is_old, WELL)
    assert (back.target_service_revision, batches(back)) == (OLD, [(1,)])
    watched = step(record, back.verdict, WELL, WELL)
    done = step(record, watched.verdict, WELL, WELL, now_s=200.0)
    assert done.verdict is not None
    assert done.verdict.state is RolloutState.ROLLED_BACK
    assert done.verdict.message == "revision 2 failed at web.1"
    assert step(record, done.verdict, WELL, WELL, now_s=300.0).target_service_revision == OLD


def test_without_the_old_revision_a_rollback_is_a_pause() -> None:
    """What is no longer kept cannot be put back, and the message says so."""
    record = a_change(UpdatePolicy(failure_action=FailureAction.ROLLBACK))
    found = step(record, a_verdict(RolloutBatch((1,))), FAILED, no_way_back="is no longer kept")
    assert found.verdict is not None
    assert found.verdict.state is RolloutState.PAUSED
    assert "no longer kept" in found.verdict.message


@pytest.mark.parametrize("state", [RolloutState.RUNNING, RolloutState.PAUSED])
def test_a_newer_revision_restarts_the_rollout_and_keeps_its_rollback_target(
    state: RolloutState,
) -> None:
    """What is gone back to is the revision before the one that never came up whole."""
    newer = replace(a_change(), revision=ServiceRevision(3))
    views = (SlotRolloutStatus(old_revision=NEW), WAITS)
    found = step(newer, a_verdict(RolloutBatch((1,)), state=state, failed=(1,)), *views)
    assert found.verdict is not None
    assert (found.verdict.from_revision, found.verdict.to_revision) == (OLD, 3)
    assert found.verdict.failed_slots == ()


def test_new_tasks_outside_any_batch_count_towards_the_parallelism() -> None:
    """A step that was committed in part does not let more than `parallelism` be away."""
    record = a_change(UpdatePolicy(parallelism=2))
    found = step(record, None, COMING, WAITS, WAITS, WAITS)
    assert batches(found) == [(2,)]
    assert batches(step(record, None, COMING, COMING, WAITS)) == []


@pytest.mark.parametrize("action", list(FailureAction))
def test_a_task_rejected_by_docker_rolls_back_under_any_failure_action(
    action: FailureAction,
) -> None:
    """It has never run and never will; without a way back the policy decides as always."""
    refused = replace(FAILED, was_rejected_by_engine=True, failure_reason="no such runtime")
    record = a_change(UpdatePolicy(failure_action=action, failure_ratio_max=1.0))
    found = step(record, a_verdict(RolloutBatch((1,))), refused, WAITS).verdict
    assert found is not None
    assert found.state is RolloutState.ROLLING_BACK
    assert found.message == "revision 2 failed at web.1: no such runtime"
    stays = step(record, a_verdict(RolloutBatch((1,))), refused, WAITS, no_way_back="is gone")
    assert stays.verdict is not None
    assert stays.verdict.state is RolloutState.RUNNING
