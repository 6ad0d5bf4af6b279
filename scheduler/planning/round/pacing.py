"""Spaces out the rounds of a long, large change, so that each one handles many reports.

A project is planned as a whole. Without a limit, an update of thousands of replicas would be
planned again after nearly every report. This is a token bucket of slots: the few rounds of a
failover and the rounds of a small project do not empty it.
"""

from __future__ import annotations

from typing import Final

SLOTS_PER_S: Final = 4_000  # about a tenth of a core
BURST_SLOTS: Final = 40_000
PAUSE_MIN_S: Final = 0.005  # changes within this time are planned together
PAUSE_MAX_S: Final = 1.0


class RoundPacer:
    """Decides the pause after each round of one term."""

    def __init__(self) -> None:
        """Start with a full bucket."""
        self._empty_at_s = float("-inf")

    def choose_pause_s(self, slot_count: int, planning_s: float, now_s: float) -> float:
        """Count a round; return its pause, which also leaves the nodes' streams half the time."""
        empty_at_s = max(self._empty_at_s, now_s - BURST_SLOTS / SLOTS_PER_S)
        self._empty_at_s = min(empty_at_s + slot_count / SLOTS_PER_S, now_s + PAUSE_MAX_S)
        return min(max(PAUSE_MIN_S, planning_s, self._empty_at_s - now_s), PAUSE_MAX_S)
