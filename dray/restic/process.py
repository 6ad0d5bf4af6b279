"""Runs restic at a low priority, and stops it when it is cancelled, stalls or retries in vain."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

from dray.bundle.running import find_bundled_program
from dray.restic.failures import Failure
from dray.restic.output import Output
from dray.utils.priority import wrap_as_helper, wrap_with_parent_death_signal

CONNECT_TIMEOUT_S: Final = 60.0  # without any activity, until restic has printed something
STALL_TIMEOUT_S: Final = 300.0  # afterwards; a slow link needs minutes to drain its buffers
STOP_TIMEOUT_S: Final = 5.0  # for restic to remove its lock
POLL_INTERVAL_S: Final = 1.0
_ACTIVE_BYTES_MIN: Final = 2_048  # per poll; an idle Go program reads and writes less
_ACTIVE_CPU_TICKS_MIN: Final = 10  # of 10 ms, per poll
_LINE_BYTES_MAX: Final = 262_144
_DATA_BYTES_MAX: Final = 64 * 2**20  # a list of about 80,000 snapshots
_STDOUT: Final = 1


@dataclass(frozen=True, slots=True)
class Command:
    """A program to run.

    Attributes:
        argv: The result of `find_program`, and the arguments.
        environment: Its whole environment.
        directory: Its working directory.
        stdin: A file that it reads from the current position, or a socket.
        collects_output: Keep standard output in `Output.data` instead of parsing its lines.
        on_written: Called at each poll with the number of bytes that it has written to files.
        stdout: Gets its standard output instead of `Output`.
        held: A socket that it inherits, and so keeps open.
    """

    argv: Sequence[str]
    environment: Mapping[str, str]
    directory: str = "/"
    stdin: IO[bytes] | socket.socket | None = None
    collects_output: bool = False
    on_written: Callable[[int], None] | None = None
    stdout: IO[bytes] | socket.socket | None = None
    held: socket.socket | None = None


@dataclass(frozen=True, slots=True)
class _Usage:
    read_bytes: int = 0
    written_bytes: int = 0
    cpu_ticks: int = 0
    is_runnable: bool = False  # a thread runs, or waits for a CPU


def find_program(name: str) -> tuple[str, ...]:
    """Return the command that runs a program as a background child; empty if it is missing."""
    if (program := find_bundled_program(name) or shutil.which(name)) is None:
        return ()
    return wrap_with_parent_death_signal(wrap_as_helper((os.path.abspath(program),)), "INT")


async def run_command(command: Command, output: Output) -> int | None:
    """Run a program and return its exit status; None if even SIGKILL did not end it.

    Raises:
        OSError: It cannot be started.
    """
    # Not `start_process`: only the transport can abandon a child that survives SIGKILL.
    transport, child = await asyncio.get_running_loop().subprocess_exec(
        lambda: _Child(output, collects_output=command.collects_output),
        *command.argv,
        stdin=command.stdin.fileno() if command.stdin else asyncio.subprocess.DEVNULL,
        stdout=command.stdout.fileno() if command.stdout else asyncio.subprocess.PIPE,
        pass_fds=(command.held.fileno(),) if command.held else (),
        env=command.environment,
        cwd=command.directory,
        start_new_session=True,  # with a terminal, restic would hand it over to ssh
    )
    child.has_started_work |= command.stdout is not None  # it may wait for its reader
    try:
        await _watch(transport.get_pid(), child, command, output)
    finally:
        await _stop(transport, child)
    return transport.get_returncode()


class _Child(asyncio.SubprocessProtocol):
    """Passes a process's lines to an `Output`."""

    def __init__(self, output: Output, *, collects_output: bool) -> None:
        self.closed = asyncio.Event()
        self.should_stop = asyncio.Event()
        self.printed_bytes = 0
        self.has_started_work = False
        self._output = output
        self._collects_output = collects_output
        self._partial_lines: dict[int, bytes] = {}

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        self.printed_bytes += len(data)
        self.has_started_work |= fd == _STDOUT
        if fd != _STDOUT or not self._collects_output:
            *lines, rest = (self._partial_lines.get(fd, b"") + data).split(b"\n")
            self._partial_lines[fd] = rest[:_LINE_BYTES_MAX]
            for line in lines:
                self._add_line(fd, line)
        elif len(self._output.data) < _DATA_BYTES_MAX:
            self._output.data += data
        else:
            self._output.abort = (Failure.OTHER, f"it printed more than {_DATA_BYTES_MAX:,} bytes")
        if self._output.abort is not None:
            self.should_stop.set()

    def connection_lost(self, exc: Exception | None) -> None:
        for fd, line in self._partial_lines.items():
            self._add_line(fd, line)
        self.closed.set()
        self.should_stop.set()

    def _add_line(self, fd: int, line: bytes) -> None:
        now_s = asyncio.get_running_loop().time()
        self._output.add_line(line.decode(errors="replace"), now_s, is_error=fd != _STDOUT)


async def _watch(process_id: int, child: _Child, command: Command, output: Output) -> None:
    """Return when the process has exited or must be stopped.

    The kernel's counters measure its activity, since most of restic's phases report no progress.
    """
    idle_s, previous, previous_bytes = 0.0, _Usage(), 0
    while not await _wait_for(child.should_stop, POLL_INTERVAL_S):
        output.report_progress()
        usage = await asyncio.to_thread(_read_usage, process_id)
        if usage is None:  # a kernel without I/O accounting: only restic's own timeouts apply
            continue
        moved_bytes = usage.read_bytes + usage.written_bytes - child.printed_bytes
        is_active = (
            moved_bytes - previous_bytes >= _ACTIVE_BYTES_MIN
            or usage.cpu_ticks - previous.cpu_ticks >= _ACTIVE_CPU_TICKS_MIN
        )
        if is_active:
            idle_s = 0.0
        elif not usage.is_runnable:  # on a busy node, it waits for a CPU and not for the target
            idle_s += POLL_INTERVAL_S
        previous, previous_bytes = usage, moved_bytes
        if command.on_written is not None:
            command.on_written(max(0, usage.written_bytes - child.printed_bytes))
        if idle_s >= (STALL_TIMEOUT_S if child.has_started_work else CONNECT_TIMEOUT_S):
            failure = Failure.STALLED if child.has_started_work else Failure.UNREACHABLE
            output.abort = output.abort or (failure, f"no response for {idle_s:.0f} s")
            return


async def _stop(transport: asyncio.SubprocessTransport, child: _Child) -> None:
    """End the process and its children, even if the task is cancelled again meanwhile."""
    try:
        if transport.get_returncode() is None:
            with contextlib.suppress(ProcessLookupError):
                # Not the group: restic needs its ssh or tunnel to remove the lock.
                os.kill(transport.get_pid(), signal.SIGINT)
        await _wait_for(child.closed, STOP_TIMEOUT_S)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(transport.get_pid(), signal.SIGKILL)
        try:
            await _wait_for(child.closed, STOP_TIMEOUT_S)  # in vain on a hung network mount
        finally:
            transport.close()


async def _wait_for(event: asyncio.Event, timeout_s: float) -> bool:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()


def _read_usage(process_id: int) -> _Usage | None:
    try:
        counters = Path(f"/proc/{process_id}/io").read_text().split()
        status = _read_status(Path(f"/proc/{process_id}"))
        threads = Path(f"/proc/{process_id}/task").iterdir()
        return _Usage(
            read_bytes=int(counters[1]),
            written_bytes=int(counters[3]),
            cpu_ticks=int(status[11]) + int(status[12]),
            is_runnable=any(_read_status(thread)[0] == "R" for thread in threads),
        )
    except OSError, IndexError:  # the process, or one of its threads, has exited
        return None


def _read_status(directory: Path) -> list[str]:
    """Return the fields of a process's or thread's `stat` file that follow its name."""
    return (directory / "stat").read_text().rpartition(")")[2].split()
