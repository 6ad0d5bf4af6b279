"""Connects this terminal to a command that runs in a container."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import signal
import stat
import sys
import termios
import tty
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, Any, Final, Self

from dray.errors import DrayError
from dray.utils.timeouts import cancel_and_wait
from dray.views import ExecInput, ExecOutput, TerminalSize

if TYPE_CHECKING:
    from dray.client import Client, ExecSession
    from dray.views import ExecStart


STDIN_READ_BYTES_MAX: Final = 32_768  # read at once
QUEUED_INPUTS_MAX: Final = 64  # queued input chunks; when full, reading pauses
# A signal to a pipeline also ends the program that writes the input, and may be handled later.
END_OF_INPUT_DELAY_S: Final = 0.1
_FORWARDED_SIGNALS: Final = (
    signal.SIGINT,
    signal.SIGTERM,
    signal.SIGQUIT,
    signal.SIGHUP,
    signal.SIGUSR1,
    signal.SIGUSR2,
)


def terminal_size() -> TerminalSize:
    """Return the size of this terminal."""
    size = os.get_terminal_size(sys.stdout.fileno())
    return TerminalSize(max(1, size.columns), max(1, size.lines))


class AttachedTerminal:
    """Passes keys, sizes and signals to a command, and puts the terminal back afterwards."""

    def __init__(
        self,
        session: ExecSession,
        *,
        is_raw: bool,
        has_input: bool = True,
        intercept: Callable[[signal.Signals], bool] | None = None,
        intercept_end: Callable[[], bool] | None = None,
    ) -> None:
        """Attach to a command; with `is_raw` keys go to it one by one, Ctrl-C included.

        Args:
            intercept: Returns whether it has handled a signal, which is then not forwarded.
            intercept_end: The same for the end of piped input.
        """
        self._intercept_end = intercept_end
        self._has_input = has_input
        self._intercept = intercept
        self._signals = [
            number
            for number in (_FORWARDED_SIGNALS if intercept or not is_raw else ())
            if number is not signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN
        ]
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
        for number in self._signals:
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
        for number in self._signals:
            loop.remove_signal_handler(number)
        if self._saved_termios is not None:
            with contextlib.suppress(termios.error):  # it has hung up
                termios.tcsetattr(sys.stdin.fileno(), termios.TCSADRAIN, self._saved_termios)
        tasks = [task for task in (self._send_task, self._read_task) if task is not None]
        await cancel_and_wait(*tasks)

    async def copy_output(self, outputs: AsyncIterator[ExecOutput]) -> int:
        """Write the command's output here, and return its exit status.

        Raises:
            OSError: Standard input cannot be read, or the output cannot be written.
        """
        writing = asyncio.create_task(_write_output(outputs), name="output of the command")
        try:
            await asyncio.wait({writing, self._read_task}, return_when=asyncio.FIRST_COMPLETED)
            if self._read_task.done():
                self._read_task.result()
            return await writing
        finally:
            await cancel_and_wait(writing)

    async def _read_stdin(self) -> None:
        """Read what is typed or piped until its end, no faster than it can be sent."""
        has_data = False
        try:
            while self._has_input and (data := await _read_chunk(sys.stdin.fileno())):
                has_data = True
                await self._input_queue.put(ExecInput(stdin=data))
        except OSError as error:
            # `nohup` leaves an unreadable descriptor, and so does a terminal that has hung up.
            if error.errno != errno.EBADF and not self._is_raw_mode:
                raise
        if has_data and self._intercept_end is not None and not sys.stdin.isatty():
            await asyncio.sleep(END_OF_INPUT_DELAY_S)
            if self._intercept_end():
                return
        await self._input_queue.put(ExecInput(stdin_end=True))

    async def _send_queued_input(self) -> None:
        with contextlib.suppress(DrayError):  # the output stream reports the error
            while True:
                await self._session.send(await self._input_queue.get())

    def _forward_resize(self) -> None:
        if sys.stdout.isatty():
            self._enqueue_or_drop(ExecInput(resize=terminal_size()))

    def _forward_signal(self, number: signal.Signals) -> None:
        if self._intercept is None or not self._intercept(number):
            self._enqueue_or_drop(ExecInput(signal=number.name))

    def _enqueue_or_drop(self, message: ExecInput) -> None:
        # Input is dropped while the container reads none.
        with contextlib.suppress(asyncio.QueueFull):
            self._input_queue.put_nowait(message)


async def run_attached(client: Client, start: ExecStart) -> int:
    """Run a command in a container as if it ran here, and return its exit status.

    Raises:
        DrayError: It could not be run, or the way to it was lost.
    """
    async with (
        client.exec(start) as session,
        AttachedTerminal(session, is_raw=start.tty, has_input=start.stdin) as terminal,
    ):
        return await terminal.copy_output(session.output())


async def _write_output(outputs: AsyncIterator[ExecOutput]) -> int:
    while (output := await anext(outputs)).exit_code is None:  # it comes last, or an error
        for stream, data in (
            (sys.stdout.buffer, output.stdout),
            (sys.stderr.buffer, output.stderr),
        ):
            if data:
                stream.write(data)
                stream.flush()
    return output.exit_code


async def _read_chunk(descriptor: int) -> bytes:
    mode = os.fstat(descriptor).st_mode
    if stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) or os.isatty(descriptor):
        return await _read_when_ready(asyncio.get_running_loop(), descriptor)
    # Files and devices such as /dev/null can always be read. epoll refuses both, and kqueue refuses
    # devices and never reports the end of a file.
    return await asyncio.to_thread(os.read, descriptor, STDIN_READ_BYTES_MAX)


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
