"""Connects this terminal to a command that runs in a container."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import termios
import tty
from typing import TYPE_CHECKING, Any, Final, Self

from dray.errors import DrayError
from dray.utils.timeouts import cancel_and_wait
from dray.views import ExecInput, TerminalSize

if TYPE_CHECKING:
    from dray.client import Client, ExecSession
    from dray.views import ExecStart


STDIN_READ_BYTES_MAX: Final = 32_768  # read at once
QUEUED_INPUTS_MAX: Final = 64  # queued input chunks; when full, reading pauses
_FORWARDED_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT, signal.SIGHUP)


def terminal_size() -> TerminalSize:
    """Return the size of this terminal."""
    size = os.get_terminal_size(sys.stdout.fileno())
    return TerminalSize(max(1, size.columns), max(1, size.lines))


class AttachedTerminal:
    """Passes keys, sizes and signals to a command, and puts the terminal back afterwards."""

    def __init__(self, session: ExecSession, *, is_raw: bool) -> None:
        """Attach to a command; with `is_raw` keys go to it one by one, Ctrl-C included."""
        self._session = session
        self._is_raw_mode = is_raw
        self._input_queue: asyncio.Queue[ExecInput] = asyncio.Queue(maxsize=QUEUED_INPUTS_MAX)
        self._saved_termios: list[Any] | None = None
        self._send_task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        loop = asyncio.get_running_loop()
        if self._is_raw_mode:
            self._saved_termios = termios.tcgetattr(sys.stdin.fileno())
            tty.setraw(sys.stdin.fileno())
            loop.add_signal_handler(signal.SIGWINCH, self._forward_resize)
        else:
            for number in _FORWARDED_SIGNALS:
                loop.add_signal_handler(number, self._forward_signal, number)
        self._send_task = asyncio.create_task(
            self._send_queued_input(), name="input of the command"
        )
        self._read_task = asyncio.create_task(self._read_stdin(), name="input of the terminal")
        return self

    async def __aexit__(self, *_: object) -> None:
        loop = asyncio.get_running_loop()
        if self._is_raw_mode:
            loop.remove_signal_handler(signal.SIGWINCH)
        else:
            for number in _FORWARDED_SIGNALS:
                loop.remove_signal_handler(number)
        if self._saved_termios is not None:
            termios.tcsetattr(sys.stdin.fileno(), termios.TCSADRAIN, self._saved_termios)
        tasks = [task for task in (self._send_task, self._read_task) if task is not None]
        await cancel_and_wait(*tasks)

    def write_stdout(self, data: bytes) -> None:
        """Write the command's standard output."""
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()

    def write_stderr(self, data: bytes) -> None:
        """Write the command's standard error."""
        sys.stderr.buffer.write(data)
        sys.stderr.buffer.flush()

    async def _read_stdin(self) -> None:
        """Read what is typed or piped until its end, no faster than it can be sent."""
        loop = asyncio.get_running_loop()
        descriptor = sys.stdin.fileno()
        while True:
            try:
                data = await _read_when_ready(loop, descriptor)
            except PermissionError:  # epoll takes no plain files: they can always be read
                data = await asyncio.to_thread(os.read, descriptor, STDIN_READ_BYTES_MAX)
            if not data:
                await self._input_queue.put(ExecInput(stdin_end=True))
                return
            await self._input_queue.put(ExecInput(stdin=data))

    async def _send_queued_input(self) -> None:
        with contextlib.suppress(DrayError):  # the output stream reports the error
            while True:
                await self._session.send(await self._input_queue.get())

    def _forward_resize(self) -> None:
        self._enqueue_or_drop(ExecInput(resize=terminal_size()))

    def _forward_signal(self, number: signal.Signals) -> None:
        self._enqueue_or_drop(ExecInput(signal=number.name))

    def _enqueue_or_drop(self, message: ExecInput) -> None:
        with contextlib.suppress(asyncio.QueueFull):
            self._input_queue.put_nowait(message)


async def run_attached(client: Client, start: ExecStart) -> int:
    """Run a command in a container as if it ran here, and return its exit status.

    Raises:
        DrayError: It could not be run, or the way to it was lost.
    """
    async with (
        client.exec(start) as session,
        AttachedTerminal(session, is_raw=start.tty) as terminal,
    ):
        status = 0
        async for output in session.output():  # the status comes last, or an error
            if output.stdout:
                terminal.write_stdout(output.stdout)
            if output.stderr:
                terminal.write_stderr(output.stderr)
            status = output.exit_code or 0
        return status


async def _read_when_ready(loop: asyncio.AbstractEventLoop, descriptor: int) -> bytes:
    """Wait until a descriptor is readable, and read it; cancelling loses no data."""
    ready = loop.create_future()

    def wake() -> None:
        if not ready.done():
            ready.set_result(None)

    loop.add_reader(descriptor, wake)
    try:
        await ready
    finally:
        loop.remove_reader(descriptor)
    return os.read(descriptor, STDIN_READ_BYTES_MAX)
