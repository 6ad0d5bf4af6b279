"""Follows the planner's stored timers, so that a new leader continues its predecessor's time.

A timer is the planner time at which a wait began. It is stored right away, so a scheduler that sees
it arrive learns the leader's time without trusting either wall clock. A delay makes the estimate
too low, which can only lengthen a wait.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final, NamedTuple

from dray.scheduler.store.core.keys import KeyKind
from dray.scheduler.store.core.planner_time import PlannerTime
from dray.scheduler.store.core.records import MovesRecord, NodeVerdict, RolloutVerdict
from dray.scheduler.store.core.tables import DecodedChange
from dray.views import RolloutState

SKEW_TOLERANCE_S: Final = 1.0  # a wall clock this close to planner time is used as it is
_SAMPLE_TTL_S: Final = 600.0  # clocks drift apart, so any newer sample then replaces it


class _Sample(NamedTuple):
    planner_unix_s: PlannerTime
    boottime_s: float

    def extrapolate(self, boottime_s: float) -> PlannerTime:
        return self.planner_unix_s + (boottime_s - self.boottime_s)


def _list_timers(record: object) -> set[PlannerTime]:
    times: list[PlannerTime] = []
    match record:
        case NodeVerdict():
            times = [record.down_since_unix_s]
        case RolloutVerdict(state=RolloutState.RUNNING | RolloutState.ROLLING_BACK):
            times = [batch.settled_unix_s for batch in record.batches]
            if canary := record.canary:
                times += (canary.since_unix_s, canary.based_unix_s, canary.closed_since_unix_s)
        case MovesRecord(run=run) if run is not None:
            times = [move.since_unix_s for move in run.moves]
    return {time_s for time_s in times if time_s > 0}


class StoredTimers:
    """The running timers of the store, and what their arrival has shown of the leader's time."""

    def __init__(self) -> None:
        self._timers: dict[str, tuple[int, set[PlannerTime]]] = {}  # with the key's mod revision
        self._sample: _Sample | None = None
        self._has_leader_changed = False
        self.listed_at_s = -math.inf  # the boot time at which it last found timers of unknown age

    @property
    def is_empty(self) -> bool:
        """Whether no timer runs, so that nothing depends on an earlier leader's time."""
        return not self._timers

    def load(self, listing: Iterable[DecodedChange], boottime_s: float) -> None:
        """Replace the timers by those of a listing, whose age is unknown."""
        before, self._timers = self._timers, {}
        for change in listing:
            self._store(change)
        if self._timers != before:
            self._sample, self.listed_at_s = None, boottime_s

    def follow(self, changes: Iterable[DecodedChange], boottime_s: float) -> None:
        """Apply changes that were just written."""
        for change in changes:
            self._has_leader_changed |= change.key.kind is KeyKind.LEADER
            is_first = self.is_empty
            if not (started := self._store(change)):
                continue
            last = None if is_first or self._has_leader_changed else self._sample
            is_last_more_exact = (
                last is not None
                and boottime_s - last.boottime_s < _SAMPLE_TTL_S
                and last.extrapolate(boottime_s) > max(started)
            )
            if not is_last_more_exact:
                self._sample, self._has_leader_changed = _Sample(max(started), boottime_s), False

    def _store(self, change: DecodedChange) -> set[PlannerTime]:
        """Keep a record's timers, and return those that are new."""
        _, before = self._timers.pop(change.raw_key, (0, set[PlannerTime]()))
        timers = _list_timers(change.value)
        if timers and change.item is not None:
            self._timers[change.raw_key] = (change.item.mod_revision, timers)
        return timers - before

    def choose_offset_s(
        self, wall_unix_s: float, boottime_s: float, stored_ahead_s: float
    ) -> float:
        """Return how far this host's wall clock is ahead of the planner time of a new term.

        Args:
            stored_ahead_s: The same for the last leader, which may have been this host.
        """
        if self.is_empty:
            return 0.0
        wall_s = PlannerTime(wall_unix_s)  # the planner time, if there were no offset
        if self._sample is not None:
            now_s = self._sample.extrapolate(boottime_s)
        else:
            # This process is younger than the timers. It takes the earliest time that fits them.
            _, newest_s = max((revision, max(times)) for revision, times in self._timers.values())
            readings = (wall_s, wall_s - stored_ahead_s)
            now_s = min((at_s for at_s in readings if at_s >= newest_s), default=newest_s)
        ahead_s = wall_s - now_s
        return ahead_s if abs(ahead_s) > SKEW_TOLERANCE_S else 0.0
