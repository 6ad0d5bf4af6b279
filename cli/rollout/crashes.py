"""Tracks restarts and crash loops of services while a command waits for them. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from dray.cli.views.text import pluralize
from dray.model import JOB_KINDS
from dray.views import Service

__all__ = ["CRASH_LOOP_WAIT_S", "CrashTracker"]

# Many applications exit until their database accepts connections, which can take this long.
CRASH_LOOP_WAIT_S: Final = 60.0


@dataclass(slots=True)
class _RestartHistory:
    """The restart history of one service during the wait.

    Attributes:
        restarts: Restarts of its current tasks, as last reported.
        new_restarts: Restarts since the wait began.
        looping_since_s: Since when it has been in a crash loop, monotonic; None: it is in none.
        is_hopeless: It has crashed again after `CRASH_LOOP_WAIT_S` in that loop.
    """

    restarts: int
    new_restarts: int = 0
    looping_since_s: float | None = None
    has_crash_looped_too_long: bool = False


class CrashTracker:
    """The crashes of services since the wait began."""

    def __init__(self) -> None:
        """Start with none."""
        self._seen: dict[str, _RestartHistory] = {}

    def see(self, service: Service, now_s: float) -> None:
        """Take the newest state of a service. Jobs are left to their own limit of attempts."""
        if service.record.spec.mode.kind in JOB_KINDS:
            return
        restarts = sum(count.restarts for count in service.slots)
        seen = self._seen.setdefault(service.record.spec.name, _RestartHistory(restarts))
        added = max(0, restarts - seen.restarts)
        seen.restarts, seen.new_restarts = restarts, seen.new_restarts + added
        if not any(count.crash_looping for count in service.slots):
            seen.looping_since_s, seen.has_crash_looped_too_long = None, False
        elif seen.looping_since_s is None:
            seen.looping_since_s = now_s
        elif added and now_s - seen.looping_since_s >= CRASH_LOOP_WAIT_S:
            seen.has_crash_looped_too_long = True

    def has_crash_looped_too_long(self, name: str) -> bool:
        """Return whether a service has been in a crash loop for too long to wait any longer."""
        return name in self._seen and self._seen[name].has_crash_looped_too_long

    def warnings(self, name: str) -> tuple[str, ...]:
        """Return a warning for a service that crashed during the wait and has recovered."""
        count = self._seen[name].new_restarts if name in self._seen else 0
        if not count:
            return ()
        return (f"{pluralize(count, 'restart')} before it stayed up; `dray ps -a` shows why",)
