"""Runs child processes on the event loop; `dray.utils.programs` has the blocking forms.

Starting one raises `OSError`. So does a timeout, since `TimeoutError` is one: catch that first.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from asyncio.subprocess import Process
from collections.abc import Sequence
from typing import Final, Self, Unpack

from dray.utils.priority import wrap_as_helper
from dray.utils.programs import DEVNULL, ERROR_BYTES_MAX, PIPE, Options, ProgramResult, Stream

_READ_BYTES: Final = 65_536
INTERRUPT_GRACE_S: Final = 1.0  # for an interrupted command to remove partial output
ERROR_CHARS_MAX: Final = 500


async def start_process(
    argv: Sequence[str],
    *,
    stdin: Stream = DEVNULL,
    stdout: Stream = None,
    stderr: Stream = None,
    line_bytes_max: int = _READ_BYTES,
    **options: Unpack[Options],
) -> Process:
    """Start a process, which the caller stops or waits for."""
    return await asyncio.create_subprocess_exec(  # noqa: TID251 - this module wraps it
        *argv, stdin=stdin, stdout=stdout, stderr=stderr, limit=line_bytes_max, **options
    )


async def stop_process(
    process: Process, grace_s: float = 0.0, stop_signal: int = signal.SIGTERM
) -> bool:
    """Signal a process, and kill it after the grace period; without one, kill it at once.

    Returns:
        Whether it has exited without being killed.
    """
    if process.returncode is not None:
        return True
    if grace_s:
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(stop_signal)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                await process.wait()
            return True
    with contextlib.suppress(ProcessLookupError):
        process.kill()
    await process.wait()
    return False


async def run_process(
    argv: Sequence[str],
    *,
    timeout_s: float,
    stdin: bytes | None = None,
    stdout: Stream = PIPE,
    stderr: Stream = PIPE,
    interrupt_grace_s: float = 0.0,
    **options: Unpack[Options],
) -> ProgramResult:
    """Run a process until it exits; it is killed at the timeout, or if the caller is cancelled.

    With `interrupt_grace_s`, it first gets SIGINT and that long to clean up.
    """
    source = DEVNULL if stdin is None else PIPE
    starting = asyncio.create_task(
        start_process(argv, stdin=source, stdout=stdout, stderr=stderr, **options)
    )
    try:
        process = await asyncio.shield(starting)  # asyncio kills one whose start is cancelled
        async with asyncio.timeout(timeout_s):
            output, errors = await process.communicate(stdin or None)
        return ProgramResult.from_bytes(await process.wait(), output, errors)
    finally:
        with contextlib.suppress(OSError):  # it never started; that error is being raised
            await stop_process(await starting, interrupt_grace_s, signal.SIGINT)


class Worker:
    """A process with pipes for its input and output. Leaving its context kills it."""

    def __init__(self, process: Process, error_bytes_max: int, *, kills_group: bool) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self.process = process
        self.stdin = process.stdin
        self.stdout = process.stdout
        self._kills_group = kills_group
        self._errors = asyncio.create_task(
            _read_tail(process.stderr, error_bytes_max), name="errors of a worker"
        )

    @classmethod
    async def start(
        cls,
        argv: Sequence[str],
        *,
        stderr: Stream = PIPE,
        line_bytes_max: int = _READ_BYTES,
        error_bytes_max: int = ERROR_BYTES_MAX,
        kills_group: bool = False,
        **options: Unpack[Options],
    ) -> Self:
        """Start a worker; enter its context at once. With `kills_group`, its children die too."""
        assert options.get("start_new_session") or not kills_group
        process = await start_process(
            argv, stdin=PIPE, stdout=PIPE, stderr=stderr, line_bytes_max=line_bytes_max, **options
        )
        return cls(process, error_bytes_max, kills_group=kills_group)

    async def finish(self, output_bytes_max: int = 0) -> ProgramResult:
        """Close its input and wait until it exits.

        The result has the start of its unread output, and the end of its standard error.
        """
        self.stdin.close()
        output = bytearray()
        while chunk := await self.stdout.read(_READ_BYTES):
            output += chunk[: output_bytes_max - len(output)]
        errors = await asyncio.shield(self._errors)  # leaving the context awaits it again
        return ProgramResult.from_bytes(await self.process.wait(), bytes(output), errors)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        if self.process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                if self._kills_group:
                    os.killpg(self.process.pid, signal.SIGKILL)
                else:
                    self.process.kill()
        try:
            await self.finish()  # asyncio reports the exit only when the pipes are empty
        finally:
            self._errors.cancel()


async def _read_tail(stream: asyncio.StreamReader | None, bytes_max: int) -> bytes:
    tail = b""
    while stream is not None and (chunk := await stream.read(_READ_BYTES)):
        tail = (tail + chunk)[-bytes_max:]
    return tail


async def run_and_get_error(
    argv: Sequence[str], timeout_s: float, stdin: bytes | None = None
) -> str:
    """Run a command as a helper of a daemon; return why it failed, or nothing on success."""
    try:
        result = await run_process(
            await asyncio.to_thread(wrap_as_helper, argv),
            timeout_s=timeout_s,
            stdin=stdin,
            stdout=DEVNULL,
            interrupt_grace_s=INTERRUPT_GRACE_S,
            start_new_session=True,
        )
    except TimeoutError:
        return f"timed out after {timeout_s / 60:.0f} minutes"
    except OSError as error:
        return f"{error.filename or argv[0]}: {error.strerror}"
    if not result.status:
        return ""
    lines = result.errors.splitlines() or [f"status {result.status}"]
    return lines[-1].removeprefix("dray: ")[:ERROR_CHARS_MAX]
