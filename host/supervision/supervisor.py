"""Supervises child processes for `dray daemon` and `dray dev`: start, restart and ordered stop.

A program that exits is restarted with backoff. `dray daemon` never gives up, because each daemon
waits for its own dependencies. `dray dev` gives its programs readiness probes and limits their
exits, so that a broken one fails the command with its log tail.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from dray.docker_api.listening import listen_on_unix_socket
from dray.errors import FailedPrecondition
from dray.host.core.units import is_process_stable
from dray.host.supervision.daemons import Program
from dray.host.supervision.processes import (
    IdleTimeout,
    read_log_tail,
    rotate_oversized_log,
    start_logged_process,
)
from dray.utils.backoff import Backoff
from dray.utils.processes import stop_process

POLL_INTERVAL_S: Final = 0.25  # for newly enabled programs, oversized logs and fatal errors
READINESS_POLL_INTERVAL_S: Final = 0.05
PROGRESS_INTERVAL_S: Final = 20.0  # between "still starting" messages
LAST_LINE_CHARS_MAX: Final = 200  # of the log line that a message quotes
BACKOFF_RESET_AFTER_S: Final = 60.0  # of uptime
RESTART_BACKOFF: Final = Backoff(first_s=0.5, max_s=10.0)
_MINUTE_S: Final = 60.0


@dataclass(slots=True)
class _ProgramState:
    """The state of a supervised program.

    Attributes:
        task: Keeps it running until cancelled.
        restart_count: Its automatic restarts since it was last started explicitly.
        process_id: None while it is not running.
        started_at_s: When its latest process started, by the loop's clock.
        has_been_ready: Whether its readiness probe has ever succeeded.
        skip_backoff: Set to cut the restart delay short.
    """

    task: asyncio.Task[None]
    restart_count: int = 0
    process_id: int | None = None
    started_at_s: float = 0.0
    has_been_ready: bool = False
    skip_backoff: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(frozen=True, slots=True)
class _ActivationSockets:
    """A socket-activated program's listeners, and the stack that closes and removes them."""

    listeners: list[socket.socket]
    cleanup_stack: contextlib.ExitStack


class ProcessSupervisor:
    """Starts, restarts and stops a fixed set of programs. Always finish with `stop_all`."""

    def __init__(
        self,
        programs: Sequence[Program],
        log_directory: Path,
        report: Callable[[str], None],
        rng: random.Random,
        restart_backoff: Backoff = RESTART_BACKOFF,
        *,
        fatal_exits_per_minute: int | None = None,
        report_starts_and_stops: bool = True,
    ) -> None:
        """Create the supervisor without starting anything.

        Args:
            programs: All programs that it may run, in start order.
            report: Receives a line for every unexpected exit, slow start and forced stop.
            fatal_exits_per_minute: This many exits of one program are fatal; None for no limit.
            report_starts_and_stops: Whether ordinary starts and stops are reported too.
        """
        self._programs_by_name = {program.name: program for program in programs}
        self._log_directory = log_directory
        self._report = report
        self._rng = rng
        self._restart_backoff = restart_backoff
        self._fatal_exits_per_minute = fatal_exits_per_minute
        self._reports_starts_and_stops = report_starts_and_stops
        self._states_by_name: dict[str, _ProgramState] = {}
        self._explicitly_stopped_names: set[str] = set()  # by `stop`, and still enabled
        self._activation_sockets_by_name: dict[str, _ActivationSockets] = {}
        self._fatal_error: FailedPrecondition | None = None
        self._trials: dict[str, tuple[str, asyncio.Future[int]]] = {}  # for the next start

    async def run_forever(self) -> None:
        """Start each program once it is enabled, one per poll, in order, and rotate the logs.

        Raises:
            FailedPrecondition: One exited too often, or did not become ready after a restart.
        """
        while True:
            enabled = await asyncio.to_thread(self._trim_logs_and_list_enabled)
            self._explicitly_stopped_names &= enabled
            self._raise_if_failed()
            missing = enabled - self._explicitly_stopped_names - self._states_by_name.keys()
            if first := next((name for name in self._programs_by_name if name in missing), ""):
                await self.start(first)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def start(self, name: str) -> None:
        """Start a program, even one that was stopped; a running one is left alone."""
        self._explicitly_stopped_names.discard(name)
        if name not in self._states_by_name:
            task = asyncio.create_task(self._keep_running(self._programs_by_name[name]), name=name)
            self._states_by_name[name] = _ProgramState(task)
        self._states_by_name[name].restart_count = 0
        self._states_by_name[name].skip_backoff.set()

    async def start_and_wait_until_ready(self, name: str) -> float:
        """Start a program and wait for its readiness probe; return how long that took, in seconds.

        Raises:
            FailedPrecondition: It or another program exited, or did not become ready.
        """
        assert self._programs_by_name[name].readiness_probe is not None, name
        loop = asyncio.get_running_loop()
        began_at_s = loop.time()
        await self.start(name)
        while not self._states_by_name[name].has_been_ready:
            self._raise_if_failed()
            await asyncio.sleep(READINESS_POLL_INTERVAL_S)
        return loop.time() - began_at_s

    async def stop(self, name: str) -> None:
        """Stop a program until it is started again, or is disabled and then enabled."""
        self._explicitly_stopped_names.add(name)
        await self._stop_process(name)
        if sockets := self._activation_sockets_by_name.pop(name, None):
            await asyncio.to_thread(sockets.cleanup_stack.close)

    async def restart(self, name: str) -> None:
        """Stop a program and start it again. Its sockets stay, because containers mount them."""
        await self._stop_process(name)
        await self.start(name)

    async def restart_on_trial(self, name: str, executable: str) -> int:
        """Restart a program once with another executable; return its process id, or 0."""
        await self._stop_process(name)
        started: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._trials[name] = (executable, started)
        await self.start(name)
        return await asyncio.shield(started)

    async def stop_all(self, first: Sequence[str] = ()) -> None:
        """Stop the programs one by one: those named in `first`, then the rest in reverse order."""
        for name in (*first, *reversed(self._programs_by_name)):
            await self.stop(name)

    async def describe_failure(self, name: str) -> str:
        """Return a program's log tail, or an empty string if it is running."""
        state = self._states_by_name.get(name)
        if state is not None and name in self._activation_sockets_by_name:
            return ""
        if state is not None and state.process_id is not None:
            uptime_s = asyncio.get_running_loop().time() - state.started_at_s
            if is_process_stable(state.restart_count, uptime_s):
                return ""
        lines = await asyncio.to_thread(read_log_tail, self._log_path(name))
        return "\n".join(lines) or f"{name} is not running, and its log is empty"

    def create_idle_timeout(self, timeout_s: float, *other_process_ids: int) -> IdleTimeout:
        """Return an idle timeout that watches the running programs and other given processes."""

        def list_process_ids() -> list[int]:
            states = self._states_by_name.values()
            return [*other_process_ids, *(state.process_id for state in states if state.process_id)]

        return IdleTimeout(timeout_s, list_process_ids)

    def _raise_if_failed(self) -> None:
        for state in self._states_by_name.values():
            if state.task.done() and not state.task.cancelled():
                state.task.result()  # re-raise a bug
        if self._fatal_error is not None:
            raise self._fatal_error

    def _trim_logs_and_list_enabled(self) -> set[str]:
        for name in self._programs_by_name:
            rotate_oversized_log(self._log_path(name))
        return {name for name, program in self._programs_by_name.items() if program.is_enabled()}

    def _make_log_directory(self) -> None:
        """Recreate the log directory, which `dray leave` removes with all other data."""
        with contextlib.suppress(OSError):  # opening the log reports the cause
            self._log_directory.mkdir(mode=0o700, parents=True, exist_ok=True)

    def _log_path(self, name: str) -> Path:
        return self._log_directory / f"{name}.log"

    async def _stop_process(self, name: str) -> None:
        state = self._states_by_name.get(name)
        if state is None:
            return
        if not state.task.cancelling():  # a second cancellation would interrupt its shutdown
            state.task.cancel()
        await asyncio.wait({state.task})
        del self._states_by_name[name]  # only now, so that no duplicate starts meanwhile
        if self._reports_starts_and_stops:
            self._report(f"{name:<10} stopped")

    async def _wait_for_connection(self, program: Program) -> list[int]:
        """Wait for a connection to a socket-activated program; return its descriptors.

        Raises:
            FailedPrecondition: The sockets cannot be opened.
        """
        sockets = self._activation_sockets_by_name.get(program.name)
        if sockets is None:
            with contextlib.ExitStack() as stack:
                listeners = [
                    await asyncio.to_thread(stack.enter_context, listen_on_unix_socket(path))
                    for path in program.activation_sockets
                ]
                sockets = _ActivationSockets(listeners, stack.pop_all())
                self._activation_sockets_by_name[program.name] = sockets
        loop, connected = asyncio.get_running_loop(), asyncio.Event()
        descriptors = [listener.fileno() for listener in sockets.listeners]
        try:
            for descriptor in descriptors:
                loop.add_reader(descriptor, connected.set)
            await connected.wait()
        finally:
            for descriptor in descriptors:
                loop.remove_reader(descriptor)
        return descriptors

    async def _keep_running(self, program: Program) -> None:
        name, state = program.name, self._states_by_name[program.name]
        loop = asyncio.get_running_loop()
        exit_times_s: deque[float] = deque(maxlen=self._fatal_exits_per_minute or 0)
        failures = 0
        while True:
            uptime_s, reason = await self._run_until_exit(program)
            if not reason:
                continue
            exit_times_s.append(loop.time())
            recent_exits = sum(loop.time() - at_s < _MINUTE_S for at_s in exit_times_s)
            if recent_exits == self._fatal_exits_per_minute:
                await self._give_up_with_log_tail(name, f"exited {recent_exits} times in a minute")
            failures = 1 if uptime_s >= BACKOFF_RESET_AFTER_S else failures + 1
            delay_s = self._restart_backoff.delay_s(failures, self._rng)
            self._report(f"{name:<10} {reason}; restarting it in {delay_s:.1f} s")
            state.restart_count += 1
            state.skip_backoff.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await state.skip_backoff.wait()

    async def _run_until_exit(self, program: Program) -> tuple[float, str]:
        """Run a program once; return its uptime in seconds, and why it exited.

        The reason is empty if a socket-activated program exited because it was idle.
        """
        name, state = program.name, self._states_by_name[program.name]
        loop = asyncio.get_running_loop()
        descriptors: list[int] = []
        executable, started = self._trials.pop(name, ("", loop.create_future()))
        try:
            if program.activation_sockets:
                descriptors = await self._wait_for_connection(program)
            command = await asyncio.to_thread(program.resolve_command)
            command = (executable or command[0], *command[1:])
            if descriptors:
                command = (*command, "--listeners", ",".join(map(str, descriptors)))
            await asyncio.to_thread(self._make_log_directory)
            process = await start_logged_process(name, command, self._log_path(name), descriptors)
            started.set_result(process.pid)
        except FailedPrecondition as error:
            started.set_result(0)
            if program.readiness_probe is not None:
                await self._give_up(error)
            return 0.0, error.message
        state.process_id, state.started_at_s = process.pid, loop.time()
        if self._reports_starts_and_stops:
            self._report(f"{name:<10} started")
        try:
            await self._wait_until_ready(program, process)
            status = await process.wait()
        finally:
            state.process_id = None
            if not await stop_process(process, program.stop_timeout_s):
                self._report(
                    f"{name:<10} did not stop within {program.stop_timeout_s:.0f} s, and was killed"
                )
        uptime_s = loop.time() - state.started_at_s
        if program.activation_sockets and status == 0:
            return uptime_s, ""
        return uptime_s, f"exited with status {status}{await self._quote_last_log_line(name)}"

    async def _wait_until_ready(
        self, program: Program, process: asyncio.subprocess.Process
    ) -> None:
        """Poll a program's readiness probe, if it has one; give up if it exits or times out."""
        if program.readiness_probe is None:
            return
        name = program.name
        timeout = self.create_idle_timeout(program.ready_timeout_s)
        report_at_s = PROGRESS_INTERVAL_S
        while not await program.readiness_probe():
            await asyncio.sleep(READINESS_POLL_INTERVAL_S)
            if process.returncode is not None:
                await self._give_up_with_log_tail(name, f"exited with status {process.returncode}")
            if await timeout.has_expired():
                problem = f"is still not ready after {program.ready_timeout_s:.0f} s"
                await self._give_up_with_log_tail(name, problem)
            if (elapsed_s := timeout.counter.elapsed_s) >= report_at_s:
                report_at_s += PROGRESS_INTERVAL_S
                suffix = await self._quote_last_log_line(name)
                self._report(f"{name:<10} is still starting after {elapsed_s:.0f} s{suffix}")
        self._states_by_name[name].has_been_ready = True

    async def _quote_last_log_line(self, name: str) -> str:
        lines = await asyncio.to_thread(read_log_tail, self._log_path(name))
        return f"; its last output: {lines[-1][:LAST_LINE_CHARS_MAX]}" if lines else ""

    async def _give_up_with_log_tail(self, name: str, problem: str) -> None:
        path = self._log_path(name)
        lines = await asyncio.to_thread(read_log_tail, path)
        log_tail = "".join(f"\n  {line}" for line in lines)
        suffix = f"; the end of {path}:{log_tail}" if lines else f", and its log {path} is empty"
        await self._give_up(FailedPrecondition(f"{name} {problem}{suffix}"))

    async def _give_up(self, error: FailedPrecondition) -> None:
        """Record a fatal error and block until cancelled, so that `stop_all` keeps its order."""
        self._fatal_error = self._fatal_error or error
        await asyncio.Event().wait()
