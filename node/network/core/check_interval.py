"""Computes the backoff between reconciliation checks of the host's network configuration."""

from __future__ import annotations

from typing import Final

from dray.utils.backoff import Backoff

__all__ = ["INTERVAL_MAX_S", "INTERVAL_MIN_S", "QUIET_INTERVAL_MAX_S", "CheckBackoff"]

INTERVAL_MIN_S: Final = 1.0  # however much changes
INTERVAL_MAX_S: Final = 10.0
QUIET_INTERVAL_MAX_S: Final = 5.0  # while containers churn and checks find no problem
CHECK_TIME_FRACTION_MAX: Final = (
    0.1  # of the time that is spent checking while things keep changing
)


class CheckBackoff:
    """Backs off while changes keep waking the checks and these find nothing to repair."""

    def __init__(self) -> None:
        """Begin with the shortest interval."""
        self._interval_s = INTERVAL_MIN_S

    def next_delay_s(self, took_s: float, *, is_calm: bool, is_well: bool) -> float:
        """Return the seconds until the next check may start.

        Args:
            took_s: How long the check took.
            is_calm: No change was pending before the check, so it had to wait for one.
            is_well: The check found no problem.
        """
        doubled_s = Backoff(INTERVAL_MIN_S, QUIET_INTERVAL_MAX_S).step_after_s(self._interval_s)
        self._interval_s = INTERVAL_MIN_S if is_calm or not is_well else doubled_s
        return min(max(self._interval_s, took_s / CHECK_TIME_FRACTION_MAX), INTERVAL_MAX_S)
