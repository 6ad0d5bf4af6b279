"""Advances a rolling update by one step: decides which slots may get the new revision now.

A rollout replaces a service's tasks batch by batch. Its stored `RolloutVerdict` holds the batches
whose tasks are still monitored, the slots that failed, and the start time. Tasks are read from the
assignments each time, so a partly committed step is ordinary input to the next one.

- `parallelism` slots are replaced at once (0: all). A batch is *settled* when each of its new tasks
  is healthy or has failed; the next one begins `delay_s` later. Without a delay, the next slot
  starts as soon as any slot is done, without waiting for the slowest of the batch.
- That a task without a health check serves proves little. So the first batch must outlive
  `monitor_s` before another one begins, and still serve then. If the file has no `monitor`, up to a
  third of the slots are replaced meanwhile, the first batch is watched until the end, and the last
  one only briefly.
- Slots that are broken and use up the disruption budget go first: the others wait for them.
  Broken members of a set begin together, since none may be healthy alone. A primary goes last.
- A new task that fails within `monitor_s` after its batch settled counts as a failure. When more
  than `failure_ratio_max` of all slots have failed: PAUSE stops the rollout, CONTINUE ignores it,
  ROLLBACK restores the old revision by the rules of `rollback`. A file that names no action gets
  ROLLBACK, unless a new task has data, which the new revision may have converted.
- If the engine refuses to create a new task, the task can never run: the old revision is restored
  whatever the policy says, if that is possible.
- A canary update first shifts traffic in steps (`canary`). A failure in that phase rolls it back,
  whatever the policy says.
- The rollout is complete when all slots are replaced and all batches have been settled for
  `monitor_s`, which their nodes must confirm. It makes no progress while there are no slots.
- Times record when the leader first saw a change; a new leader does not restart them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

from dray.model import (
    FailureAction,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    UpdatePolicy,
)
from dray.scheduler.planning.rollout.canary import CanaryInputs, CanaryProgress, advance_canary
from dray.scheduler.planning.wall_clock import UNSET_CLOCK, WallClock
from dray.scheduler.store.core.planner_time import NO_TIME, PlannerTime
from dray.scheduler.store.core.records import CanaryVerdict, RolloutBatch, RolloutVerdict
from dray.scheduler.store.core.timers import SKEW_TOLERANCE_S
from dray.views import RolloutState

LAST_WATCH_S: Final = 1.0  # shows a task that cannot run on its node at all
STORED_BATCHES_MAX: Final = 1_000  # batches in a verdict; older ones are merged
ACTIVE_ROLLOUT_STATES: Final = frozenset({RolloutState.RUNNING, RolloutState.ROLLING_BACK})
"""The states of a rollout that is replacing tasks."""
_ROLLBACK_STATES: Final = frozenset({RolloutState.ROLLING_BACK, RolloutState.ROLLED_BACK})
_KEPT_FOR_DATA: Final = (
    "it is not rolled back, because it may have converted the data in a volume, a host directory "
    "or a VOLUME of its image"
)
_Confirm: TypeAlias = Callable[[Iterable[int], PlannerTime], bool]


@dataclass(frozen=True, slots=True)
class SlotRolloutStatus:
    """One slot, as a rollout sees it.

    Attributes:
        old_revision: Revision of a live task that differs from the target; None: there is none.
        has_new_task: It has a task of the target revision.
        is_new_task_healthy: That task serves.
        has_failed: That task has failed: it exited, was restarted, or is unhealthy.
        failure_reason: The reason that its node reported; may be empty.
        was_rejected_by_engine: The engine refused to create it.
        needs_repair: Its old task is broken, and counts against a disruption budget.
        lacks_health_check: Its new task runs without a health check.
        has_data: Its new task may have written to a volume or a directory of its host.
        is_member: It belongs to a set, which the stop gate paces.
        is_primary: Its old task is the primary of that set; None: not known yet.
        started_unix_s: When its new task started; 0: unknown, or it has restarted since.
        is_routine_restart: That failure is only a restart, after a reboot or a long enough run.
    """

    old_revision: ServiceRevision | None = None
    has_new_task: bool = False
    is_new_task_healthy: bool = False
    has_failed: bool = False
    failure_reason: str = ""
    was_rejected_by_engine: bool = False
    needs_repair: bool = False
    lacks_health_check: bool = False
    has_data: bool = False
    is_member: bool = False
    is_primary: bool | None = False
    started_unix_s: PlannerTime = NO_TIME
    is_routine_restart: bool = False


@dataclass(frozen=True, slots=True)
class RolloutStep:
    """One step of a rollout.

    Attributes:
        verdict: The new state of the rollout; None: there is none.
        target_service_revision: The revision that tasks are updated to.
        waiting_slots: Slots whose task must not be replaced yet; all others get
            `target_service_revision`.
        wake_at_unix_s: When the next step is due regardless of events, or None.
        canary_slots: In a canary step, the slots that run a target task alongside their old one;
            None: each slot has one task.
        old_tasks_min: This many old tasks stay even if new ones do not fit.
    """

    verdict: RolloutVerdict | None
    target_service_revision: ServiceRevision
    waiting_slots: frozenset[int] = frozenset()
    wake_at_unix_s: PlannerTime | None = None
    canary_slots: frozenset[int] | None = None
    old_tasks_min: int = 0


def target_revision(record: ServiceRecord, verdict: RolloutVerdict | None) -> ServiceRevision:
    """Return the revision that a service's tasks are updated to."""
    is_own = verdict is not None and verdict.to_revision == record.revision
    if verdict is not None and is_own and verdict.state in _ROLLBACK_STATES:
        return verdict.from_revision
    return record.revision


def is_update_paused(record: ServiceRecord, verdict: RolloutVerdict | None) -> bool:
    """Return whether the update to a service's newest revision is paused."""
    is_own = verdict is not None and verdict.to_revision == record.revision
    return verdict is not None and is_own and verdict.state is RolloutState.PAUSED


def advance_rollout(
    record: ServiceRecord,
    verdict: RolloutVerdict | None,
    slots: Mapping[int, SlotRolloutStatus],
    now_unix_s: PlannerTime,
    *,
    wall_clock: WallClock = UNSET_CLOCK,
    no_way_back: str = "",
    awaits: str = "",
    traffic: CanaryInputs | None = None,
    begins_by_degrees: bool = False,
    is_retry: bool = False,
    confirm: _Confirm = lambda *_: True,
) -> RolloutStep:
    """Return the next step of a service's rollout.

    Args:
        record: The newest revision.
        verdict: The last state of its rollout, or None.
        slots: The desired slots for the target `target_revision(record, verdict)`. They may be
            left out while the rollout is not `ACTIVE_ROLLOUT_STATES` and every task has the target.
        no_way_back: Why the old revision cannot be restored; empty: it can.
        awaits: What the new revision waits for, in words: until then no more tasks are replaced. A
            rollback does not wait. Empty: it may run.
        traffic: What is known of the requests to a service with canary updates; None: it is
            updated task by task.
        begins_by_degrees: A rollout that begins now moves shares of the traffic first.
        is_retry: A rollout begins even without an old task, because the last one has failed.
        confirm: Returns whether the reports of some slots are known to be complete up to a time.
    """
    last, date_unix_s = verdict, wall_clock.to_date(now_unix_s)
    if verdict is not None and verdict.to_revision != record.revision:
        verdict = None
    target = target_revision(record, verdict)
    has_old = any(view.old_revision is not None for view in slots.values())
    if verdict is None:
        if not (has_old or is_retry):
            return RolloutStep(None, target)
        by_degrees = begins_by_degrees and has_old
        verdict = _start_rollout(record, last, slots, date_unix_s, by_degrees=by_degrees)
    elif verdict.state is RolloutState.COMPLETED and any(
        view.old_revision is not None and not view.has_new_task for view in slots.values()
    ):  # with start-first an old task stays beside a failing new one
        verdict = _start_rollout(record, verdict, slots, date_unix_s)
    if verdict.state is RolloutState.PAUSED:
        return RolloutStep(verdict, target, _slots_awaiting_update(slots, verdict))
    if verdict.state not in ACTIVE_ROLLOUT_STATES:
        return RolloutStep(verdict, target)
    is_rollback = verdict.state is RolloutState.ROLLING_BACK
    if not slots and not is_rollback:  # scaled to zero, or its nodes are away
        return RolloutStep(replace(verdict, batches=(), failed_slots=()), target)
    if not is_rollback and verdict.canary is not None and verdict.canary.step:
        result = _advance_canary(
            record, verdict, slots, now_unix_s, date_unix_s, traffic, no_way_back, awaits
        )
        if isinstance(result, RolloutStep):
            return result
        verdict = result
    return _advance_rolling_update(
        record, verdict, target, slots, now_unix_s, date_unix_s, no_way_back, awaits, confirm
    )


def _advance_rolling_update(
    record: ServiceRecord,
    verdict: RolloutVerdict,
    target: ServiceRevision,
    slots: Mapping[int, SlotRolloutStatus],
    now_unix_s: PlannerTime,
    date_unix_s: float,
    no_way_back: str,
    awaits: str,
    confirm: _Confirm,
) -> RolloutStep:
    """Apply the failure policy if too many new tasks have failed; otherwise advance the batches."""
    is_rollback = verdict.state is RolloutState.ROLLING_BACK
    policy = record.spec.rollback if is_rollback else record.spec.update
    is_stateless = policy.prefers_rollback and not any(view.has_data for view in slots.values())
    may_roll_back = not is_rollback and policy.failure_action is FailureAction.PAUSE
    if may_roll_back and (is_stateless or verdict.canary is not None):
        policy = replace(policy, failure_action=FailureAction.ROLLBACK)
    verdict = _with_failed_slots(verdict, policy, slots, now_unix_s)
    failed_views = [slots[number] for number in verdict.failed_slots if number in slots]
    has_way_back = not is_rollback and not no_way_back
    is_refused = any(view.was_rejected_by_engine for view in failed_views)
    must_roll_back = has_way_back and is_refused
    if must_roll_back:
        policy = replace(policy, failure_action=FailureAction.ROLLBACK)
    if must_roll_back or _exceeds_failure_ratio(verdict, policy, len(slots)):
        reason = next((view.failure_reason for view in failed_views), "")
        failed = _apply_failure_action(
            verdict, policy, reason, no_way_back=no_way_back, now_unix_s=date_unix_s
        )
        if failed is not None:  # the next step handles the rollback, with its own target
            is_default = may_roll_back and policy.prefers_rollback
            if is_default and policy.failure_action is FailureAction.PAUSE:
                failed = replace(failed, message=f"{failed.message}; {_KEPT_FOR_DATA}")
            return RolloutStep(failed, target, _slots_awaiting_update(slots, failed), now_unix_s)
    if not is_rollback:
        verdict = replace(verdict, message=awaits)
    is_held = bool(awaits) and not is_rollback
    return _advance_batches(verdict, policy, target, slots, now_unix_s, confirm, is_held=is_held)


def _start_rollout(
    record: ServiceRecord,
    last: RolloutVerdict | None,
    slots: Mapping[int, SlotRolloutStatus],
    now_unix_s: float,
    *,
    by_degrees: bool = False,
) -> RolloutVerdict:
    """Return a new rollout; it can return to the last revision that was rolled out completely."""
    if last is not None and last.state is not RolloutState.COMPLETED:
        from_revision = last.from_revision
    else:
        from_revision = max(v.old_revision for v in slots.values() if v.old_revision is not None)
    service = ServiceKey(record.project, record.spec.name)
    return RolloutVerdict(
        service,
        RolloutState.RUNNING,
        from_revision,
        record.revision,
        now_unix_s,
        canary=CanaryVerdict(1) if by_degrees else None,
        broken_slots=tuple(n for n, view in slots.items() if view.is_member and view.needs_repair),
    )


def _advance_canary(
    record: ServiceRecord,
    verdict: RolloutVerdict,
    slots: Mapping[int, SlotRolloutStatus],
    now_unix_s: PlannerTime,
    date_unix_s: float,
    traffic: CanaryInputs | None,
    no_way_back: str,
    awaits: str,
) -> RolloutStep | RolloutVerdict:
    """Return the next step of a canary update, or its verdict when it goes on task by task."""
    canary, before = record.spec.dray.canary, verdict.canary
    assert before is not None
    if canary is None or traffic is None or no_way_back:
        return replace(verdict, canary=replace(before, step=0))
    if record.skips_comparison:
        canary = replace(canary, error_percent=100.0)
    if awaits and not any(view.has_new_task for view in slots.values()):
        return RolloutStep(
            replace(verdict, message=awaits), verdict.to_revision, canary_slots=frozenset()
        )
    since_unix_s = _bound_timer(before.since_unix_s, slots, slots, now_unix_s)
    before = replace(before, since_unix_s=since_unix_s)
    progress = advance_canary(canary, before, slots, traffic, now_unix_s)
    verdict = replace(verdict, canary=progress.verdict, message="")
    if progress.failed_slots or progress.rollback_reason:
        back = _roll_back_canary(verdict, progress, slots, date_unix_s)
        return RolloutStep(
            back, verdict.to_revision, wake_at_unix_s=now_unix_s, canary_slots=frozenset()
        )
    if progress.waiting_for:
        message = (
            f"revision {verdict.to_revision} stays at {progress.verdict.percent} % of the traffic: "
            f"it waits for {progress.waiting_for}"
        )
        verdict = replace(verdict, message=message)
    if not progress.verdict.step:
        return verdict
    return RolloutStep(
        verdict,
        verdict.to_revision,
        wake_at_unix_s=progress.wake_at_unix_s,
        canary_slots=progress.canary_slots,
        old_tasks_min=progress.old_tasks_min,
    )


def _roll_back_canary(
    verdict: RolloutVerdict,
    progress: CanaryProgress,
    slots: Mapping[int, SlotRolloutStatus],
    now_unix_s: float,
) -> RolloutVerdict:
    cause, percent = progress.rollback_reason, progress.verdict.percent
    if progress.failed_slots:
        name = f"{verdict.service.service}.{progress.failed_slots[0]}"
        reason = slots[progress.failed_slots[0]].failure_reason
        cause = f"{name} failed{f': {reason}' if reason else ''}"
    return replace(
        verdict,
        state=RolloutState.ROLLING_BACK,
        started_unix_s=now_unix_s,
        failed_slots=(),
        message=f"revision {verdict.to_revision} was rolled back at {percent} % of the traffic: "
        f"{cause}",
        canary=replace(progress.verdict, percent=0),
    )


def _advance_batches(
    verdict: RolloutVerdict,
    policy: UpdatePolicy,
    target: ServiceRevision,
    slots: Mapping[int, SlotRolloutStatus],
    now_unix_s: PlannerTime,
    confirm: _Confirm,
    *,
    is_held: bool,
) -> RolloutStep:
    """Settle the current batch, begin the next one unless the rollout waits, or complete it."""
    batches = [
        replace(
            entry, settled_unix_s=_bound_timer(entry.settled_unix_s, entry.slots, slots, now_unix_s)
        )
        if entry.settled_unix_s or not _is_batch_finished(entry, verdict, slots)
        else replace(entry, settled_unix_s=now_unix_s)
        for entry in verdict.batches
    ]
    remaining = _slots_for_next_batches(verdict, batches, slots)
    wake_at: PlannerTime | None = None
    is_settled = all(entry.settled_unix_s for entry in batches)
    settled = max((entry.settled_unix_s for entry in batches), default=now_unix_s)
    proven_at = min(
        (entry.settled_unix_s + policy.monitor_s for entry in batches if entry.settled_unix_s),
        default=NO_TIME,
    )
    watched = [number for batch in batches for number in batch.slots]
    is_in_doubt = _is_proof_in_doubt(verdict, batches, slots)
    if 0 < proven_at <= now_unix_s and verdict.state is RolloutState.RUNNING:
        is_held |= (is_in_doubt or _awaits_proof(verdict, slots)) and not confirm(
            watched, proven_at
        )
        verdict = verdict if is_held or is_in_doubt else replace(verdict, is_proven=True)
    is_repair = bool(remaining) and slots[remaining[0]].needs_repair
    if remaining and (is_settled or is_repair or not policy.delay_s):
        due = settled + (policy.delay_s if batches else 0.0)
        allowed = _count_slots_allowed(verdict, policy, slots, remaining) if batches else len(slots)
        if allowed <= 0:
            due = max(due, proven_at or now_unix_s + policy.monitor_s)
        if is_held or slots[remaining[0]].is_primary is None or (is_in_doubt and not is_repair):
            pass  # the next step comes when the wait is over
        elif now_unix_s >= due:
            busy = _count_slots_being_replaced(verdict, batches, slots, is_repair=is_repair)
            size = (policy.parallelism or len(remaining)) - busy
            size = min(size, allowed) if allowed > 0 else size
            size = max(size, sum(slots[n].needs_repair and slots[n].is_member for n in remaining))
            if size > 0:
                batches.append(RolloutBatch(tuple(remaining[:size])))
        else:
            wake_at = due
    elif remaining or not is_settled:
        pass
    elif batches:
        due = _compute_watch_end(verdict, policy, slots, settled, proven_at)
        if now_unix_s < due:
            wake_at = due
        elif confirm(watched, due) and not is_in_doubt:
            return RolloutStep(_finish_rollout(verdict), target)
    elif verdict.state is RolloutState.ROLLING_BACK:  # nothing had to be restored
        return RolloutStep(_finish_rollout(verdict), target)
    else:  # tasks without a batch are monitored as one
        batches.append(RolloutBatch(tuple(sorted(slots))))
    # The first batch is kept until its nodes have confirmed that it has survived.
    watch_s = math.inf if _awaits_proof(verdict, slots) else policy.monitor_s
    keeps_first = verdict.state is RolloutState.RUNNING and _has_short_watch(policy, slots)
    kept = _drop_old_batches(batches, now_unix_s, watch_s, keeps_first=keeps_first)
    verdict = replace(verdict, batches=kept)
    return RolloutStep(verdict, target, _slots_awaiting_update(slots, verdict), wake_at)


def _bound_timer(
    since_unix_s: PlannerTime,
    watched: Iterable[int],
    slots: Mapping[int, SlotRolloutStatus],
    now_unix_s: PlannerTime,
) -> PlannerTime:
    """Return when a watch began; it begins anew if that is in the future or before all its tasks.

    A leader that has just started may have had to guess the time, while nodes report true ages.
    """
    views = (slots[number] for number in watched if number in slots)
    first_s = min((view.started_unix_s for view in views if view.has_new_task), default=NO_TIME)
    is_too_early = 0 < since_unix_s < first_s - SKEW_TOLERANCE_S
    return now_unix_s if is_too_early else min(since_unix_s, now_unix_s)


def _count_slots_allowed(
    verdict: RolloutVerdict,
    policy: UpdatePolicy,
    slots: Mapping[int, SlotRolloutStatus],
    remaining: list[int],
) -> int:
    """Return how many more slots may begin before the first batch has outlived `monitor_s`."""
    if not _awaits_proof(verdict, slots):
        return len(remaining)
    may_overlap = _has_short_watch(policy, slots)
    return len(slots) // 3 - (len(slots) - len(remaining)) if may_overlap else 0


def _compute_watch_end(
    verdict: RolloutVerdict,
    policy: UpdatePolicy,
    slots: Mapping[int, SlotRolloutStatus],
    settled_unix_s: PlannerTime,
    proven_at_unix_s: PlannerTime,
) -> PlannerTime:
    """Return when a rollout whose last batch has settled is complete."""
    if not _has_short_watch(policy, slots):
        return settled_unix_s + policy.monitor_s
    return max(settled_unix_s + LAST_WATCH_S, NO_TIME if verdict.is_proven else proven_at_unix_s)


def _has_short_watch(policy: UpdatePolicy, slots: Mapping[int, SlotRolloutStatus]) -> bool:
    """Return whether the first new task stands for all; one with data may fail on its own data."""
    return (
        policy.has_default_monitor
        and any(view.lacks_health_check for view in slots.values())
        and not any(view.has_data or view.is_member for view in slots.values())
    )


def _awaits_proof(verdict: RolloutVerdict, slots: Mapping[int, SlotRolloutStatus]) -> bool:
    """Return whether only time can still show that the new revision works."""
    return _needs_proof(verdict) and any(view.lacks_health_check for view in slots.values())


def _is_proof_in_doubt(
    verdict: RolloutVerdict, batches: Iterable[RolloutBatch], slots: Mapping[int, SlotRolloutStatus]
) -> bool:
    """Return whether a task of an unproven revision has served, but neither does so nor has failed.

    Its process has exited and the exit code is not known yet, or this leader has no report of it.
    """
    served = {number for batch in batches if batch.settled_unix_s for number in batch.slots}
    return _needs_proof(verdict) and any(
        slots[number].has_new_task and not slots[number].is_new_task_healthy
        for number in served.intersection(slots).difference(verdict.failed_slots)
    )


def _needs_proof(verdict: RolloutVerdict) -> bool:
    return not (verdict.is_proven or verdict.state is RolloutState.ROLLING_BACK or verdict.canary)


def _drop_old_batches(
    batches: list[RolloutBatch], now_unix_s: PlannerTime, monitor_s: float, *, keeps_first: bool
) -> tuple[RolloutBatch, ...]:
    """Return the last batch, and those that are still monitored."""
    recent = [
        batch
        for index, batch in enumerate(batches[:-1])
        if (keeps_first and index == 0)
        or not batch.settled_unix_s
        or now_unix_s < batch.settled_unix_s + monitor_s
    ]
    return _merge_oldest_batches([*recent, *batches[-1:]])


def _merge_oldest_batches(batches: list[RolloutBatch]) -> tuple[RolloutBatch, ...]:
    """Merge the oldest batches, so that the stored verdict stays small.

    They are watched until the last of them would have been.
    """
    if len(batches) <= STORED_BATCHES_MAX:
        return tuple(batches)
    old, kept = batches[: 1 - STORED_BATCHES_MAX], batches[1 - STORED_BATCHES_MAX :]
    settled = [batch.settled_unix_s for batch in old]
    slots = tuple(number for batch in old for number in batch.slots)
    return (RolloutBatch(slots, max(settled) if all(settled) else NO_TIME), *kept)


def _finish_rollout(verdict: RolloutVerdict) -> RolloutVerdict:
    is_rollback = verdict.state is RolloutState.ROLLING_BACK
    state = RolloutState.ROLLED_BACK if is_rollback else RolloutState.COMPLETED
    message = verdict.message if is_rollback else ""
    return replace(verdict, state=state, batches=(), message=message)


def _slots_awaiting_update(
    slots: Mapping[int, SlotRolloutStatus], verdict: RolloutVerdict
) -> frozenset[int]:
    """Return the slots that must keep their task: they are in no batch, and have no new task."""
    begun = {number for batch in verdict.batches for number in batch.slots}
    return frozenset(
        number
        for number, view in slots.items()
        if view.old_revision is not None and not view.has_new_task and number not in begun
    )


def _slots_for_next_batches(
    verdict: RolloutVerdict, batches: list[RolloutBatch], slots: Mapping[int, SlotRolloutStatus]
) -> list[int]:
    begun = {number for batch in batches for number in batch.slots} | set(verdict.failed_slots)
    remaining = (
        number
        for number, view in slots.items()
        if view.old_revision is not None and not view.has_new_task and number not in begun
    )
    return sorted(
        remaining, key=lambda n: (not slots[n].needs_repair, bool(slots[n].is_primary), n)
    )


def _count_slots_being_replaced(
    verdict: RolloutVerdict,
    batches: list[RolloutBatch],
    slots: Mapping[int, SlotRolloutStatus],
    *,
    is_repair: bool,
) -> int:
    """Return the number of slots that are being replaced: their new tasks do not serve yet.

    Some may belong to no batch: they come from steps that were committed in part, and from scaling
    up. A repair does not wait for slots whose old task still serves, since those may wait for it.
    """
    settled = {number for batch in batches if batch.settled_unix_s for number in batch.slots}
    begun = {number for batch in batches for number in batch.slots} - settled
    if is_repair:
        begun -= {n for n, view in slots.items() if view.old_revision and not view.needs_repair}
    return sum(
        (view.has_new_task or number in begun)
        and not view.is_new_task_healthy
        and not view.has_failed
        for number, view in slots.items()
        if number not in settled and number not in verdict.failed_slots
    )


def _is_batch_finished(
    batch: RolloutBatch, verdict: RolloutVerdict, slots: Mapping[int, SlotRolloutStatus]
) -> bool:
    """Return whether every slot of a batch serves, has failed, or is no longer wanted."""
    return all(
        number in verdict.failed_slots or number not in slots or slots[number].is_new_task_healthy
        for number in batch.slots
    )


def _with_failed_slots(
    verdict: RolloutVerdict,
    policy: UpdatePolicy,
    slots: Mapping[int, SlotRolloutStatus],
    now_unix_s: PlannerTime,
) -> RolloutVerdict:
    watched = {number for batch in verdict.batches for number in batch.slots}
    failed = {number for number in watched if number in slots and slots[number].has_failed}
    if verdict.is_proven and len(verdict.batches) > 1 and policy.has_default_monitor:
        first = verdict.batches[0]  # beyond `monitor_s`, it is watched only for crashes
        if 0 < first.settled_unix_s <= now_unix_s - policy.monitor_s:
            failed -= {n for n in failed.intersection(first.slots) if slots[n].is_routine_restart}
    failed |= slots.keys() & set(verdict.failed_slots)  # removed slots no longer count
    return replace(verdict, failed_slots=tuple(sorted(failed)))


def _exceeds_failure_ratio(verdict: RolloutVerdict, policy: UpdatePolicy, total: int) -> bool:
    return len(verdict.failed_slots) > policy.failure_ratio_max * total


def _apply_failure_action(
    verdict: RolloutVerdict,
    policy: UpdatePolicy,
    reason: str,
    *,
    no_way_back: str,
    now_unix_s: float,
) -> RolloutVerdict | None:
    """Return the state of a failed rollout; None: it continues."""
    service = verdict.service.service
    slot_names = ", ".join(f"{service}.{number}" for number in verdict.failed_slots[:5])
    is_rollback = verdict.state is RolloutState.ROLLING_BACK
    revision = verdict.from_revision if is_rollback else verdict.to_revision
    message = f"revision {revision} failed at {slot_names}{f': {reason}' if reason else ''}"
    if policy.failure_action is FailureAction.CONTINUE:
        return None
    if policy.failure_action is FailureAction.ROLLBACK and not is_rollback and not no_way_back:
        return replace(
            verdict,
            state=RolloutState.ROLLING_BACK,
            started_unix_s=now_unix_s,
            batches=(),
            failed_slots=(),
            message=message,
        )
    if policy.failure_action is FailureAction.ROLLBACK and not is_rollback:
        message += f"; revision {verdict.from_revision} {no_way_back}"
    # Slots in batches may be replaced; a stopped rollout replaces none.
    return replace(verdict, state=RolloutState.PAUSED, batches=(), message=message)
