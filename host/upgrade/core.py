"""Judges a daemon that was started from a new release: wait, keep it, or go back."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

STABLE_S: Final = 5.0  # it must stay ready for this long
# A singleton's lease allows 7 s, of which two starts take about 4. Only idle time counts: giving
# up on a slow host would just add another slow start.
URGENT_IDLE_TIMEOUT_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class TrialSample:
    """One observation of the daemon.

    Attributes:
        elapsed_s: The time since its start.
        idle_s: The part of that in which it neither used nor waited for the CPU.
        is_alive: Its process exists.
        is_serving: It does its own part.
        is_ready: It serves, and so does all that depends on it.
    """

    elapsed_s: float
    idle_s: float
    is_alive: bool
    is_serving: bool
    is_ready: bool


class TrialJudge:
    """The judgement of one start."""

    def __init__(self, timeout_s: float, *, is_urgent: bool) -> None:
        """Allow `timeout_s` to become ready; `is_urgent`: leases of singletons are running out."""
        self._timeout_s = timeout_s
        self._is_urgent = is_urgent
        self._ready_since_s: float | None = None
        self._idle_when_serving_s = 0.0

    def judge(self, sample: TrialSample) -> str | None:
        """Return what is wrong with the daemon; empty: keep it; None: take another sample."""
        if not sample.is_alive:
            return f"exited after {sample.elapsed_s:.1f} s"
        if sample.is_serving:
            self._idle_when_serving_s = sample.idle_s
        if sample.is_ready:
            if self._ready_since_s is None:
                self._ready_since_s = sample.elapsed_s
            return "" if sample.elapsed_s - self._ready_since_s >= STABLE_S else None
        self._ready_since_s = None
        if sample.elapsed_s > self._timeout_s:
            return f"was not ready after {self._timeout_s:g} s (a slow host needs --ready-timeout)"
        if self._is_urgent and sample.idle_s - self._idle_when_serving_s > URGENT_IDLE_TIMEOUT_S:
            return f"was idle and not ready after {sample.elapsed_s:.1f} s"
        return None
