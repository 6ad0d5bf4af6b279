"""Tracks local health (Lifeguard), so that a slow node does not declare healthy peers dead.

The *score* rises when indirect probes get no response, when peers suspect this node and when its
own event loop lags; it falls with every answered probe. Probe timeouts are multiplied by 1 + score,
but the probe rate stays the same; otherwise a busy host would detect no failure for many seconds.
Loop lag also suspends verdicts for the length of the lag, so it raises the score only a little.
"""

from __future__ import annotations

from typing import Final

__all__ = ["PAUSE_THRESHOLD_S", "LocalHealth"]

PAUSE_THRESHOLD_S: Final = 1.0  # lag this long means that the process or the host was paused
LAG_SCORE_MAX: Final = 2  # lateness alone raises the score to this
LAG_REPORT_WINDOW_S: Final = 30.0  # lag is reported as a node fault for this long


class LocalHealth:
    """This node's local health score, and whether it may declare peers failed."""

    def __init__(self, score_max: int, late_after_s: float) -> None:
        self._score_max = score_max
        self._lag_threshold_s = late_after_s
        self._score = 0
        self._verdicts_suspended_until_s = float("-inf")
        self._worst_lag_sample: tuple[float, float] = (float("-inf"), 0.0)
        self.lag_event_count = 0

    @property
    def timeout_multiplier(self) -> int:
        """Return the multiplier for probe timeouts."""
        return 1 + self._score

    def adjust_score(self, points: int) -> None:
        """Raise the score, or lower it by negative points."""
        self._score = max(0, min(self._score_max, self._score + points))

    def record_loop_lag(self, lateness_s: float, now_s: float) -> bool:
        """Record event loop lag; return whether it is large enough to suspend verdicts."""
        if lateness_s <= self._lag_threshold_s:
            return False
        self.lag_event_count += 1
        # One standstill makes many timers late.
        if self.may_declare_failures(now_s) and self._score < LAG_SCORE_MAX:
            self.adjust_score(1)
        self._verdicts_suspended_until_s = max(
            self._verdicts_suspended_until_s, now_s + min(lateness_s, PAUSE_THRESHOLD_S)
        )
        if (
            now_s - self._worst_lag_sample[0] > LAG_REPORT_WINDOW_S
            or lateness_s > self._worst_lag_sample[1]
        ):
            self._worst_lag_sample = (now_s, lateness_s)
        return True

    def may_declare_failures(self, now_s: float) -> bool:
        """Return whether verdicts are allowed, that is, not suspended after loop lag."""
        return now_s >= self._verdicts_suspended_until_s

    def verdict_suspension_remaining_s(self, now_s: float) -> float:
        """Return how long verdicts are still suspended."""
        return max(0.0, self._verdicts_suspended_until_s - now_s)

    def worst_recent_lag_s(self, now_s: float) -> float:
        """Return the greatest lateness of the last half minute."""
        at_s, lateness_s = self._worst_lag_sample
        return lateness_s if now_s - at_s <= LAG_REPORT_WINDOW_S else 0.0
