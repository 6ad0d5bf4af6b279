"""Decides when a node sends the next changes of a volume that is replicated continuously."""

from __future__ import annotations

from typing import Final

CHANGE_POLL_INTERVAL_S: Final = 1.0  # while nothing changes
ROUND_INTERVAL_MIN_S: Final = 1.0  # benchmarks/storage/pool_commit_rate.py measures the trade-off
ROUND_SHARE_MAX: Final = 0.25  # of the time; a busy disk or link lengthens the rounds
PAUSE_SHARE_MAX: Final = 0.01  # of the time, for containers that write to several volumes at once


def choose_round_interval_s(round_s: float, paused_s: float, interval_max_s: float) -> float:
    """Return the time from the start of one round to the next, given what the first one cost."""
    affordable_s = max(round_s / ROUND_SHARE_MAX, paused_s / PAUSE_SHARE_MAX)
    return min(max(ROUND_INTERVAL_MIN_S, affordable_s), interval_max_s)
