"""Keeps the daemons of a machine running where no init system does: the work of `dray run`.

A daemon runs because its settings are there. It is started again with a back-off however often it
ends, because each waits by itself for what it needs. Nobody but `stop` ends one.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from dray.cli.docker_api.listening import listening
from dray.cli.machine.core.units import settled
from dray.cli.machine.supervision.daemons import Daemon
from dray.cli.processes import end_process, last_lines, start_process, trim_log
from dray.errors import FailedPrecondition
from dray.retry import Backoff

__all__ = ["Supervisor"]

LOOK_EVERY_S: Final = 0.25  # for new settings and long logs
SAID_CHARS_MAX: Final = 200  # of the last line of a daemon that has ended
HEALTHY_AFTER_S: Final = 60.0  # what ran this long starts its back-off again
RESTART: Final = Backoff(first_s=0.5, max_s=10.0)
# The node says goodbye to the next leader, and that one stores it.
END_ORDER: Final = ("docker-api", "scheduler", "node", "etcd")


@dataclass(slots=True)
class _Kept:
    """A daemon that is kept running.

    Attributes:
        task: Keeps it running until it is cancelled.
        restarts: How often it was started again.
        up_since_s: When its process was started, by the loop's clock; None: there is none now.
        is_wanted_now: Ends the wait until it is started again.
    """

    task: asyncio.Task[None]
    restarts: int = 0
    up_since_s: float | None = None
    is_wanted_now: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(frozen=True, slots=True)
class _Opened:
    """The sockets of a daemon, and what closes and removes them."""

    listeners: list[socket.socket]
    files: contextlib.ExitStack


class Supervisor:
    """The daemons of one machine."""

    def __init__(
        self,
        daemons: Sequence[Daemon],
        logs: Path,
        say: Callable[[str], None],
        rng: random.Random,
        restart: Backoff = RESTART,
    ) -> None:
        """Start nothing yet.

        Args:
            daemons: All that the machine may have, in the order of their start.
            logs: Directory of their logs.
            say: Gets a line for every start and end.
            rng: Draws the jitter of the back-off.
            restart: How long to wait before a daemon is started again.
        """
        self._daemons = {daemon.name: daemon for daemon in daemons}
        self._logs = logs
        self._say = say
        self._rng = rng
        self._restart = restart
        self._kept: dict[str, _Kept] = {}
        self._stopped: set[str] = set()  # by `stop`, while their settings are still there
        self._sockets: dict[str, _Opened] = {}  # of daemons that run when asked

    async def follow(self) -> None:
        """Start each daemon once its settings are there, one a look, in order; never returns."""
        while True:
            present = await asyncio.to_thread(self._look)
            self._stopped &= present
            for kept in self._kept.values():
                if kept.task.done() and not kept.task.cancelled():
                    kept.task.result()  # a bug: it shall be seen
            new = present - self._stopped - self._kept.keys()
            if first := next((name for name in self._daemons if name in new), ""):
                self._keep(first)
            await asyncio.sleep(LOOK_EVERY_S)

    async def start(self, name: str) -> None:
        """Start a daemon, also one that was stopped; one that runs goes on."""
        self._stopped.discard(name)
        self._keep(name)
        self._kept[name].restarts = 0
        self._kept[name].is_wanted_now.set()

    async def stop(self, name: str) -> None:
        """End a daemon; it stays away until it is started, or its settings are recreated."""
        self._stopped.add(name)
        await self._end(name)
        await self._close(name)

    async def restart(self, name: str) -> None:
        """End a daemon and start it again; containers have mounted its sockets, which stay."""
        await self._end(name)
        await self.start(name)

    async def failure(self, name: str) -> str:
        """Return the last lines of a daemon's log; an empty text if it runs."""
        kept = self._kept.get(name)
        if kept is not None and name in self._sockets:
            return ""
        if kept is not None and kept.up_since_s is not None:
            up_s = asyncio.get_running_loop().time() - kept.up_since_s
            if settled(kept.restarts, up_s):
                return ""
        lines = await asyncio.to_thread(last_lines, self._log_of(name))
        return "\n".join(lines) or f"{name} does not run, and has no output"

    async def end(self) -> None:
        """End all daemons, one after the other. Containers keep running."""
        for name in END_ORDER:
            await self._end(name)
            await self._close(name)

    def _look(self) -> set[str]:
        """Return which daemons have settings, and keep their logs short."""
        for name in self._daemons:
            trim_log(self._log_of(name))
        return {daemon.name for daemon in self._daemons.values() if daemon.settings.exists()}

    def _make_log_directory(self) -> None:
        """Create the directory of the logs again: `dray leave` removes it with all other data."""
        with contextlib.suppress(OSError):  # opening the log reports the cause
            self._logs.mkdir(mode=0o700, parents=True, exist_ok=True)

    def _log_of(self, name: str) -> Path:
        return self._logs / f"{name}.log"

    def _keep(self, name: str) -> None:
        if name not in self._kept:
            task = asyncio.create_task(self._keep_running(self._daemons[name]), name=name)
            self._kept[name] = _Kept(task)

    async def _end(self, name: str) -> None:
        kept = self._kept.get(name)
        if kept is None:
            return
        if not kept.task.cancelling():  # else it is ending, and must not be disturbed
            kept.task.cancel()
        await asyncio.wait({kept.task})
        del self._kept[name]  # only now: nobody starts a second one beside it
        self._say(f"{name:<10} stopped")

    async def _close(self, name: str) -> None:
        if name in self._sockets:
            await asyncio.to_thread(self._sockets.pop(name).files.close)

    async def _asked(self, daemon: Daemon) -> list[int]:
        """Wait until somebody connects to a daemon; return the numbers of its sockets.

        Raises:
            FailedPrecondition: They cannot be opened.
        """
        if daemon.name not in self._sockets:
            with contextlib.ExitStack() as held:
                opened = [
                    await asyncio.to_thread(held.enter_context, listening(path))
                    for path in daemon.sockets
                ]
                self._sockets[daemon.name] = _Opened(opened, held.pop_all())
        loop, came = asyncio.get_running_loop(), asyncio.Event()
        numbers = [each.fileno() for each in self._sockets[daemon.name].listeners]
        try:
            for number in numbers:
                loop.add_reader(number, came.set)
            await came.wait()
        finally:
            for number in numbers:
                loop.remove_reader(number)
        return numbers

    async def _keep_running(self, daemon: Daemon) -> None:
        failures = 0
        while True:
            lasted_s, how = await self._run_once(daemon)
            if not how:
                continue
            failures = 1 if lasted_s >= HEALTHY_AFTER_S else failures + 1
            delay_s = self._restart.delay_s(failures, self._rng)
            self._say(f"{daemon.name:<10} {how}; restarting it in {delay_s:.1f} s")
            kept = self._kept[daemon.name]
            kept.restarts += 1
            kept.is_wanted_now.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await kept.is_wanted_now.wait()

    async def _run_once(self, daemon: Daemon) -> tuple[float, str]:
        """Run a daemon until it ends; return how long it ran, in seconds, and how it ended.

        Empty: nobody asked anything of it any more.
        """
        loop = asyncio.get_running_loop()
        log = self._log_of(daemon.name)
        command, files = daemon.command, []
        try:
            if daemon.sockets:
                files = await self._asked(daemon)
                command = (*command, "--listeners", ",".join(map(str, files)))
            await asyncio.to_thread(self._make_log_directory)
            process = await start_process(daemon.name, command, log, files)
        except FailedPrecondition as error:
            return 0.0, error.message
        kept = self._kept[daemon.name]
        kept.up_since_s = began_s = loop.time()
        self._say(f"{daemon.name:<10} started")
        try:
            status = await process.wait()
        finally:
            kept.up_since_s = None
            if not await end_process(process, daemon.stop_limit_s):
                self._say(
                    f"{daemon.name:<10} did not stop within {daemon.stop_limit_s:.0f} s, and was "
                    "killed"
                )
        if daemon.sockets and status == 0:
            return loop.time() - began_s, ""
        lines = await asyncio.to_thread(last_lines, log)
        said = f"; its last output: {lines[-1][:SAID_CHARS_MAX]}" if lines else ""
        return loop.time() - began_s, f"ended with status {status}{said}"
