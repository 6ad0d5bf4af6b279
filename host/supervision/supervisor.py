"""Supervises a host's daemons for `dray daemon`, where no init system does.

A daemon runs if its settings file exists. It is restarted with backoff however often it exits,
because each daemon waits for its own dependencies. Only `stop` ends one.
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

from dray.docker_api.listening import listen_on_unix_socket
from dray.errors import FailedPrecondition
from dray.host.core.units import is_stable
from dray.host.processes import last_lines, start_process, stop_process, trim_log
from dray.host.supervision.daemons import Daemon
from dray.retry import Backoff

__all__ = ["Supervisor"]

POLL_INTERVAL_S: Final = 0.25  # for new settings and long logs
LAST_LINE_CHARS_MAX: Final = 200  # of an exited daemon's last log line
HEALTHY_AFTER_S: Final = 60.0  # running this long resets the backoff
RESTART: Final = Backoff(first_s=0.5, max_s=10.0)
# The node reports its shutdown to the next leader, which stores it in etcd.
STOP_ORDER: Final = ("docker-api", "scheduler", "node", "etcd")


@dataclass(slots=True)
class _Supervised:
    """The state of a supervised daemon.

    Attributes:
        task: Keeps it running until cancelled.
        restarts: How often it was restarted.
        up_since_s: When its process started, by the loop's clock; None if it is not running.
        is_wanted_now: Set to cut the restart delay short.
    """

    task: asyncio.Task[None]
    restarts: int = 0
    up_since_s: float | None = None
    skip_backoff: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(frozen=True, slots=True)
class _ActivationSockets:
    """A socket-activated daemon's listeners, and the stack that closes and removes them."""

    listeners: list[socket.socket]
    files: contextlib.ExitStack


class Supervisor:
    """Starts, restarts and stops the daemons of one host."""

    def __init__(
        self,
        daemons: Sequence[Daemon],
        logs: Path,
        report: Callable[[str], None],
        rng: random.Random,
        restart: Backoff = RESTART,
    ) -> None:
        """Create the supervisor without starting anything.

        Args:
            daemons: All daemons that the host may run, in start order.
            logs: The directory for their logs.
            report: Receives a line for every start and exit.
            rng: The source of the backoff's jitter.
            restart: The delay before a restart.
        """
        self._daemons = {daemon.name: daemon for daemon in daemons}
        self._logs = logs
        self._report = report
        self._rng = rng
        self._restart = restart
        self._supervised: dict[str, _Supervised] = {}
        self._stopped: set[str] = set()  # by `stop`, while their settings are still there
        self._sockets: dict[str, _ActivationSockets] = {}  # of socket-activated daemons

    async def follow(self) -> None:
        """Start each daemon once its settings exist, one per poll, in order; never returns."""
        while True:
            present = await asyncio.to_thread(self._poll_settings)
            self._stopped &= present
            for supervised in self._supervised.values():
                if supervised.task.done() and not supervised.task.cancelled():
                    supervised.task.result()  # re-raise a bug
            new = present - self._stopped - self._supervised.keys()
            if first := next((name for name in self._daemons if name in new), ""):
                self._supervise(first)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def start(self, name: str) -> None:
        """Start a daemon, even one that was stopped; a running one is left alone."""
        self._stopped.discard(name)
        self._supervise(name)
        self._supervised[name].restarts = 0
        self._supervised[name].skip_backoff.set()

    async def stop(self, name: str) -> None:
        """End a daemon; it stays away until it is started, or its settings are recreated."""
        self._stopped.add(name)
        await self._stop_daemon(name)
        await self._close_sockets(name)

    async def restart(self, name: str) -> None:
        """End a daemon and start it again; containers have mounted its sockets, which stay."""
        await self._stop_daemon(name)
        await self.start(name)

    async def failure(self, name: str) -> str:
        """Return the last lines of a daemon's log; an empty text if it runs."""
        supervised = self._supervised.get(name)
        if supervised is not None and name in self._sockets:
            return ""
        if supervised is not None and supervised.up_since_s is not None:
            up_s = asyncio.get_running_loop().time() - supervised.up_since_s
            if is_stable(supervised.restarts, up_s):
                return ""
        lines = await asyncio.to_thread(last_lines, self._log_of(name))
        return "\n".join(lines) or f"{name} does not run, and has no output"

    async def end(self) -> None:
        """Stop all daemons, one after the other. Containers keep running."""
        for name in STOP_ORDER:
            await self._stop_daemon(name)
            await self._close_sockets(name)

    def _poll_settings(self) -> set[str]:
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

    def _supervise(self, name: str) -> None:
        if name not in self._supervised:
            task = asyncio.create_task(self._keep_running(self._daemons[name]), name=name)
            self._supervised[name] = _Supervised(task)

    async def _stop_daemon(self, name: str) -> None:
        supervised = self._supervised.get(name)
        if supervised is None:
            return
        if not supervised.task.cancelling():  # else it is ending, and must not be disturbed
            supervised.task.cancel()
        await asyncio.wait({supervised.task})
        del self._supervised[name]  # only now, so that no duplicate starts meanwhile
        self._report(f"{name:<10} stopped")

    async def _close_sockets(self, name: str) -> None:
        if name in self._sockets:
            await asyncio.to_thread(self._sockets.pop(name).files.close)

    async def _wait_for_connection(self, daemon: Daemon) -> list[int]:
        """Wait for a connection to a socket-activated daemon; return its descriptors.

        Raises:
            FailedPrecondition: They cannot be opened.
        """
        if daemon.name not in self._sockets:
            with contextlib.ExitStack() as stack:
                opened = [
                    await asyncio.to_thread(stack.enter_context, listen_on_unix_socket(path))
                    for path in daemon.sockets
                ]
                self._sockets[daemon.name] = _ActivationSockets(opened, stack.pop_all())
        loop, connected = asyncio.get_running_loop(), asyncio.Event()
        descriptors = [listener.fileno() for listener in self._sockets[daemon.name].listeners]
        try:
            for number in descriptors:
                loop.add_reader(number, connected.set)
            await connected.wait()
        finally:
            for number in descriptors:
                loop.remove_reader(number)
        return descriptors

    async def _keep_running(self, daemon: Daemon) -> None:
        failures = 0
        while True:
            lasted_s, reason = await self._run_once(daemon)
            if not reason:
                continue
            failures = 1 if lasted_s >= HEALTHY_AFTER_S else failures + 1
            delay_s = self._restart.delay_s(failures, self._rng)
            self._report(f"{daemon.name:<10} {reason}; restarting it in {delay_s:.1f} s")
            supervised = self._supervised[daemon.name]
            supervised.restarts += 1
            supervised.skip_backoff.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await supervised.skip_backoff.wait()

    async def _run_once(self, daemon: Daemon) -> tuple[float, str]:
        """Run a daemon until it exits; return how long it ran, in seconds, and why it exited.

        The reason is empty if a socket-activated daemon exited because it was idle.
        """
        loop = asyncio.get_running_loop()
        log = self._log_of(daemon.name)
        command, files = daemon.command, []
        try:
            if daemon.sockets:
                files = await self._wait_for_connection(daemon)
                command = (*command, "--listeners", ",".join(map(str, files)))
            await asyncio.to_thread(self._make_log_directory)
            process = await start_process(daemon.name, command, log, files)
        except FailedPrecondition as error:
            return 0.0, error.message
        supervised = self._supervised[daemon.name]
        supervised.up_since_s = started_s = loop.time()
        self._report(f"{daemon.name:<10} started")
        try:
            status = await process.wait()
        finally:
            supervised.up_since_s = None
            if not await stop_process(process, daemon.stop_timeout_s):
                self._report(
                    f"{daemon.name:<10} did not stop within {daemon.stop_timeout_s:.0f} s, and was "
                    "killed"
                )
        if daemon.sockets and status == 0:
            return loop.time() - started_s, ""
        lines = await asyncio.to_thread(last_lines, log)
        suffix = f"; its last output: {lines[-1][:LAST_LINE_CHARS_MAX]}" if lines else ""
        return loop.time() - started_s, f"ended with status {status}{suffix}"
