"""Tracks restarts and crash loops of services while a command waits for them. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from dray.model import JOB_KINDS
from dray.views import Service, SlotState
from dray.views.text import pluralize

__all__ = ["CRASH_LOOP_TIMEOUT_S", "CrashTracker"]

# Many applications exit until their database accepts connections, which can take this long.
CRASH_LOOP_TIMEOUT_S: Final = 60.0


@dataclass(slots=True)
class _RestartHistory:
    """The restart history of one service during the wait.

    Attributes:
        restarts: Restarts of its current tasks, as last reported.
        new_restarts: Restarts since the wait began.
        looping_since_s: Since when it has been in a crash loop, monotonic; None: it is in none.
        has_crash_looped_too_long: It crashed again after `CRASH_LOOP_TIMEOUT_S` in that loop.
    """

    restarts: int
    new_restarts: int = 0
    looping_since_s: float | None = None
    has_crash_looped_too_long: bool = False


class CrashTracker:
    """The crashes of services since the wait began."""

    def __init__(self) -> None:
        """Start with none."""
        self._histories: dict[str, _RestartHistory] = {}

    def observe(self, service: Service, now_s: float) -> None:
        """Record a service's newest state. Jobs are ignored: they have their own attempt limit."""
        if service.record.spec.mode.kind in JOB_KINDS:
            return
        restarts = sum(count.restarts for count in service.slots)
        history = self._histories.setdefault(service.record.spec.name, _RestartHistory(restarts))
        added = max(0, restarts - history.restarts)
        history.restarts, history.new_restarts = restarts, history.new_restarts + added
        is_looping = any(count.crash_looping for count in service.slots)
        # Unhealthy replicas restart in turns, and seem to have left the loop while they wait.
        is_waiting = any(count.state is SlotState.UNHEALTHY for count in service.slots)
        if not (is_looping or is_waiting):
            history.looping_since_s, history.has_crash_looped_too_long = None, False
        elif history.looping_since_s is None:
            history.looping_since_s = now_s
        elif added and now_s - history.looping_since_s >= CRASH_LOOP_TIMEOUT_S:
            history.has_crash_looped_too_long = True

    def has_crash_looped_too_long(self, name: str) -> bool:
        """Return whether a service has been in a crash loop for too long to wait any longer."""
        return name in self._histories and self._histories[name].has_crash_looped_too_long

    def restart_warnings(self, name: str) -> tuple[str, ...]:
        """Return a warning for a service that crashed during the wait and has recovered."""
        count = self._histories[name].new_restarts if name in self._histories else 0
        if not count:
            return ()
        return (f"{pluralize(count, 'restart')} before it stayed up; `dray ps -a` shows why",)
