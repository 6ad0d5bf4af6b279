"""Supervises the child processes of `dray dev`: readiness, restarts and ordered shutdown.

A child must become ready after it starts, and is restarted with backoff when it exits. One that
keeps exiting fails the command with its log tail. The readiness timeout counts only time in which
the children are idle (`work.py`), so a slow host does not time out.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.cli.dev.idle_timeout import IdleTimeout
from dray.errors import FailedPrecondition
from dray.host.processes import last_lines, start_process, stop_process
from dray.retry import Backoff

__all__ = ["Child", "ChildSupervisor"]

POLL_INTERVAL_S: Final = 0.05
PROGRESS_INTERVAL_S: Final = 20.0  # between "still starting" messages
EXITS_MAX: Final = 5  # this many exits within `EXITS_WINDOW_S` are fatal
EXITS_WINDOW_S: Final = 60.0
STOP_TIMEOUT_S: Final = 20.0  # from a child's SIGTERM to its SIGKILL
RESTART: Final = Backoff(first_s=0.5, max_s=10.0)


@dataclass(frozen=True, slots=True)
class Child:
    """A process to keep running.

    Attributes:
        name: Its name in messages.
        command: Its command line.
        is_ready: The readiness probe; polled until it succeeds.
        ready_limit_s: The readiness timeout, counting idle time only.
    """

    name: str
    command: tuple[str, ...]
    is_ready: Callable[[], Awaitable[bool]]
    ready_timeout_s: float = 30.0


@dataclass(slots=True)
class _RunningChild:
    child: Child
    process: asyncio.subprocess.Process


class ChildSupervisor:
    """The children of one `dray dev`, in the order of their start."""

    def __init__(
        self,
        logs: Path,
        report: Callable[[str], None],
        rng: random.Random,
        restart: Backoff = RESTART,
    ) -> None:
        """Create a supervisor without children.

        Args:
            logs: An existing directory for their logs.
            report: Receives progress and restart messages.
            rng: The source of the backoff's jitter.
            restart: The delay before a restart.
        """
        self._logs = logs
        self._report = report
        self._rng = rng
        self._restart = restart
        self._running: list[_RunningChild] = []

    def log_of(self, name: str) -> Path:
        """Return where a child's output goes."""
        return self._logs / f"{name}.log"

    async def start(self, child: Child) -> float:
        """Start a child and wait until it is ready; return how long that took, in seconds.

        Raises:
            FailedPrecondition: It ended, or waits for something that does not come.
        """
        started_s = time.monotonic()
        running = _RunningChild(child, await self._spawn(child))
        self._running.append(running)
        await self._wait_until_ready(running)
        return time.monotonic() - started_s

    async def keep_running(self) -> None:
        """Restart children when they exit; never returns.

        Raises:
            FailedPrecondition: One exited too often, or did not become ready again.
        """
        try:
            async with asyncio.TaskGroup() as group:
                for running in self._running:
                    group.create_task(self._supervise(running), name=running.child.name)
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def stop(self) -> None:
        """Stop all children in reverse order; each gets `STOP_TIMEOUT_S` to exit cleanly."""
        while self._running:
            running = self._running.pop()
            if not await stop_process(running.process, STOP_TIMEOUT_S):
                self._report(
                    f"{running.child.name} did not stop within {STOP_TIMEOUT_S:.0f} s, "
                    "and was killed"
                )

    async def _supervise(self, running: _RunningChild) -> None:
        exit_times: deque[float] = deque(maxlen=EXITS_MAX)
        while True:
            status = await running.process.wait()
            now_s = time.monotonic()
            exit_times.append(now_s)
            if len(exit_times) == EXITS_MAX and now_s - exit_times[0] < EXITS_WINDOW_S:
                raise await self._failure(running.child, f"stopped {EXITS_MAX} times in a minute")
            recent = sum(now_s - end_s < EXITS_WINDOW_S for end_s in exit_times)
            self._report(f"{running.child.name} ended with status {status} and is started again")
            await asyncio.sleep(self._restart.delay_s(recent, self._rng))
            running.process = await self._spawn(running.child)
            await self._wait_until_ready(running)

    async def _spawn(self, child: Child) -> asyncio.subprocess.Process:
        return await start_process(child.name, child.command, self.log_of(child.name))

    def create_idle_timeout(self, timeout_s: float, *others: int) -> IdleTimeout:
        """Return an idle timeout that watches the children and any other given process ids."""
        return IdleTimeout(
            timeout_s, lambda: (*(running.process.pid for running in self._running), *others)
        )

    async def _wait_until_ready(self, running: _RunningChild) -> None:
        child = running.child
        idle_timeout = self.create_idle_timeout(child.ready_timeout_s)
        report_at_s = PROGRESS_INTERVAL_S
        while not await child.is_ready():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_INTERVAL_S):
                    status = await running.process.wait()
                    raise await self._failure(child, f"ended with status {status}")
            if await idle_timeout.is_over():
                what = f"is still not ready after {child.ready_timeout_s:.0f} s"
                raise await self._failure(child, what)
            if idle_timeout.waits.passed_s >= report_at_s:
                report_at_s += PROGRESS_INTERVAL_S
                await self._report_progress(child, idle_timeout.waits.passed_s)

    async def _report_progress(self, child: Child, passed_s: float) -> None:
        lines = await asyncio.to_thread(last_lines, self.log_of(child.name))
        suffix = f"; its last output: {lines[-1]}" if lines else ""
        self._report(f"{child.name:<10} is still starting after {passed_s:.0f} s{suffix}")

    async def _failure(self, child: Child, what: str) -> FailedPrecondition:
        path = self.log_of(child.name)
        lines = await asyncio.to_thread(last_lines, path)
        if not lines:
            return FailedPrecondition(f"{child.name} {what}, and its log {path} is empty")
        log_tail = "".join(f"\n  {line}" for line in lines)
        return FailedPrecondition(f"{child.name} {what}; the end of {path}:{log_tail}")
