"""Estimates the clock skew between this host and the scheduler, to report it as a fault.

No decision depends on it: durations are measured on the monotonic clock. But logs of several nodes
are merged by wall-clock time, and certificates have dates.

Each message of the scheduler carries its sending time. Its delay is unknown but not negative, so of
several messages the one with the least delay gives the best estimate. The delay of a response is at
most the time since the request.
"""

from __future__ import annotations

from collections import deque
from typing import Final

SKEW_MAX_S: Final = 2.0  # tolerated offset; NTP keeps it far below
MESSAGE_DELAY_MAX_S: Final = 2.0  # assumed limit for the delay of a message that is not a response
_CLOCK_STEP_BACK_MIN_S: Final = 60.0  # no message is this late: the scheduler's clock was corrected
_SAMPLES_MAX: Final = 8


class ClockSkewEstimator:
    """Estimates the clock's offset from the messages of one stream."""

    def __init__(self) -> None:
        # (their wall clock minus our monotonic one, the longest possible delay of the message)
        self._samples: deque[tuple[float, float]] = deque(maxlen=_SAMPLES_MAX)

    def reset(self) -> None:
        """Drop all messages: the next ones come from another scheduler."""
        self._samples.clear()

    def add_sample(self, sent_unix_s: float, at_s: float, asked_at_s: float | None = None) -> None:
        """Record the sending time of a message.

        Args:
            sent_unix_s: The scheduler's clock when it sent it; 0: unknown.
            at_s: Now, on our monotonic clock.
            asked_at_s: When it was requested; None: it is not a response.
        """
        if sent_unix_s > 0:
            transit_max_s = MESSAGE_DELAY_MAX_S if asked_at_s is None else at_s - asked_at_s
            if (
                self._samples
                and sent_unix_s - at_s < max(self._samples)[0] - _CLOCK_STEP_BACK_MIN_S
            ):
                self._samples.clear()
            self._samples.append((sent_unix_s - at_s, transit_max_s))

    def estimate_skew_s(self, at_s: float, unix_s: float) -> float:
        """Return by how much our clock is at least ahead (below 0: behind); 0: within tolerance.

        Args:
            at_s: Now, on our monotonic clock.
            unix_s: Now, on our wall clock.
        """
        if not self._samples:
            return 0.0
        scheduler_offset_s, transit_max_s = max(self._samples)
        max_skew_s = unix_s - at_s - scheduler_offset_s
        min_skew_s = max_skew_s - transit_max_s
        if min_skew_s > SKEW_MAX_S:
            return min_skew_s
        return max_skew_s if max_skew_s < -SKEW_MAX_S else 0.0

    def describe_skew(self, at_s: float, unix_s: float) -> str:
        """Return the fault message, or an empty string if the clock is right."""
        skew_s = self.estimate_skew_s(at_s, unix_s)
        if skew_s == 0.0:
            return ""
        side = "ahead of" if skew_s > 0 else "behind"
        return (
            f"this node's clock is {abs(skew_s):.0f} s {side} the leader's: synchronize both by "
            "NTP (chrony or systemd-timesyncd); logs of several nodes are merged by time"
        )
