"""Tells a port that another program keeps from one that is in use only for a moment."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

BUSY_AFTER_S: Final = 3.0  # outlasts an exiting process, or a short connection from that port
FORGET_AFTER_S: Final = 120.0  # a port that is still wanted is claimed at least every minute


class BusyPortTracker[Port]:
    """The ports that were refused because they are in use. Times are monotonic."""

    def __init__(self) -> None:
        self._first_and_last_refusal_s: dict[Port, tuple[float, float]] = {}

    @property
    def ports(self) -> list[Port]:
        """The ports to probe."""
        return list(self._first_and_last_refusal_s)

    def advance(self, refused: Iterable[Port], freed: Iterable[Port], now_s: float) -> list[Port]:
        """Record new refusals, then ports found free; return those that have stayed in use."""
        times = self._first_and_last_refusal_s
        for port in refused:
            times[port] = (times.get(port, (now_s,))[0], now_s)
        unwanted = [port for port, (_, last_s) in times.items() if now_s - last_s > FORGET_AFTER_S]
        for port in (*freed, *unwanted):
            times.pop(port, None)
        return [port for port, (first_s, _) in times.items() if now_s - first_s >= BUSY_AFTER_S]
