"""Defines the `Clock` interface, the system clock, and a manual clock for tests.

Three clocks are never mixed: `monotonic_s` for durations and deadlines, `boottime_s` for leases
that must expire even while the host is suspended, `unix_s` for timestamps.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import time
from typing import Final, Protocol

WAKEUP_ALIGNMENT_S: Final = 0.25  # grid on which the wake-ups of polling loops are aligned
_YIELDS_PER_WAKEUP: Final = 20  # turns of the event loop that woken tasks get before time moves on


class Clock(Protocol):
    """The source of time and sleeps, passed as an argument so that tests control it."""

    def monotonic_s(self) -> float:
        """Return seconds from an arbitrary start; never goes back, stands still in a suspend."""
        ...

    def boottime_s(self) -> float:
        """Return seconds since the host booted; counts a suspend as well."""
        ...

    def unix_s(self) -> float:
        """Return seconds since 1970; jumps when a user sets the clock."""
        ...

    async def sleep(self, duration_s: float) -> None:
        """Wait on the monotonic clock; zero or less lets others run once."""
        ...


def in_step_s(now_s: float, pause_s: float) -> float:
    """Return about `pause_s`, adjusted so that polling loops wake at the same moment.

    Twenty loops that wake separately cost several times as much as twenty that wake together.

    Args:
        now_s: Monotonic time.
        pause_s: The pause wanted; it changes by half of `WAKEUP_ALIGNMENT_S` at most.
    """
    due_s = round((now_s + pause_s) / WAKEUP_ALIGNMENT_S) * WAKEUP_ALIGNMENT_S
    return (
        due_s - now_s
        if due_s - now_s > WAKEUP_ALIGNMENT_S / 2
        else due_s - now_s + WAKEUP_ALIGNMENT_S
    )


async def sleep_in_step(clock: Clock, pause_s: float) -> None:
    """Sleep for `in_step_s`."""
    await clock.sleep(in_step_s(clock.monotonic_s(), pause_s))


class SystemClock:
    """The real clocks of the host."""

    def monotonic_s(self) -> float:
        """Return CLOCK_MONOTONIC."""
        return time.monotonic()

    def boottime_s(self) -> float:
        """Return CLOCK_BOOTTIME."""
        return time.clock_gettime(time.CLOCK_BOOTTIME)

    def unix_s(self) -> float:
        """Return CLOCK_REALTIME."""
        return time.time()  # noqa: TID251 - the one place that reads the wall clock

    async def sleep(self, duration_s: float) -> None:
        """Wait in the event loop."""
        await asyncio.sleep(duration_s)


class ManualClock:
    """Virtual time for tests: it passes only in `advance`, and wakes sleepers in order.

    Sleepers wake one due time after another, those of the same time in the order in which they went
    to sleep, and run until they wait again before time moves on. So a run is the same every time.
    A task that waits for something else than this clock (a socket, a thread) is not waited for.
    """

    def __init__(
        self,
        *,
        monotonic_s: float = 1_000.0,
        boottime_s: float = 2_000.0,
        unix_s: float = 1_700_000_000.0,
    ) -> None:
        """Start the three clocks at different values, so that a mix-up shows."""
        self._monotonic_s = monotonic_s
        self._boottime_s = boottime_s
        self._unix_s = unix_s
        self._sleep_sequence = itertools.count()
        self._sleeper_heap: list[tuple[float, int, asyncio.Future[None]]] = []

    def monotonic_s(self) -> float:
        """Return the virtual monotonic time."""
        return self._monotonic_s

    def boottime_s(self) -> float:
        """Return the virtual time since boot."""
        return self._boottime_s

    def unix_s(self) -> float:
        """Return the virtual wall clock."""
        return self._unix_s

    @property
    def sleeper_count(self) -> int:
        """How many tasks sleep on this clock."""
        return sum(not future.done() for _, _, future in self._sleeper_heap)

    async def sleep(self, duration_s: float) -> None:
        """Wait until `advance` has moved time that far."""
        if duration_s <= 0:
            await asyncio.sleep(0)
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        due_at_s = self._monotonic_s + duration_s
        heapq.heappush(self._sleeper_heap, (due_at_s, next(self._sleep_sequence), future))
        await future

    async def advance(self, duration_s: float) -> None:
        """Advance time, waking each sleeper that is due and letting it run until it blocks."""
        assert duration_s >= 0, duration_s
        end_at_s = self._monotonic_s + duration_s
        await self._yield_to_woken_tasks()
        while self._sleeper_heap and self._sleeper_heap[0][0] <= end_at_s:
            due_at_s, _, future = heapq.heappop(self._sleeper_heap)
            self._advance_to(due_at_s)
            if not future.done():
                future.set_result(None)
                await self._yield_to_woken_tasks()
        self._advance_to(end_at_s)

    def suspend(self, duration_s: float) -> None:
        """Simulate a suspend: all clocks but the monotonic one advance, and no task runs."""
        self._boottime_s += duration_s
        self._unix_s += duration_s

    def set_unix(self, unix_s: float) -> None:
        """Set the wall clock, as an operator or NTP would."""
        self._unix_s = unix_s

    def _advance_to(self, monotonic_s: float) -> None:
        duration_s = monotonic_s - self._monotonic_s
        self._monotonic_s = monotonic_s  # exactly, so that sleepers meet their own deadline
        self._boottime_s += duration_s
        self._unix_s += duration_s

    async def _yield_to_woken_tasks(self) -> None:
        for _ in range(_YIELDS_PER_WAKEUP):
            await asyncio.sleep(0)
