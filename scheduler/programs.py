"""Runs an external command with a timeout, and returns its error message."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import Sequence
from typing import Final

from dray.utils.priority import wrap_as_helper
from dray.utils.timeouts import cleanup_timeout

__all__ = ["run_and_get_error"]

INTERRUPT_GRACE_S: Final = 1.0  # for an interrupted command to remove partial output
ERROR_CHARS_MAX: Final = 500


async def run_and_get_error(
    argv: Sequence[str], timeout_s: float, told: bytes | None = None
) -> str:
    """Run a command; return why it failed, or an empty string on success.

    Args:
        argv: The command.
        timeout_s: The timeout. On timeout or cancellation the command is interrupted.
        told: Its standard input; None: no input.
    """
    try:
        process = await _start(argv, has_input=told is not None)
    except OSError as error:
        return f"{error.filename or argv[0]}: {error.strerror}"
    try:
        async with cleanup_timeout(timeout_s):
            _, stderr = await process.communicate(told)
    except TimeoutError:
        return f"timed out after {timeout_s / 60:.0f} minutes"
    finally:
        await _interrupt(process)
    if not process.returncode:
        return ""
    lines = stderr.decode(errors="replace").splitlines() or [f"status {process.returncode}"]
    return lines[-1].removeprefix("dray: ")[:ERROR_CHARS_MAX]


async def _start(argv: Sequence[str], *, has_input: bool) -> asyncio.subprocess.Process:
    """Start a process. Shielded, because asyncio kills one whose start is cancelled."""
    argv = await asyncio.to_thread(wrap_as_helper, argv)
    starting = asyncio.create_task(
        asyncio.create_subprocess_exec(
            *argv,
            stdin=asyncio.subprocess.PIPE if has_input else asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.PIPE,
            start_new_session=True,
        )
    )
    try:
        return await asyncio.shield(starting)
    except asyncio.CancelledError:
        with contextlib.suppress(OSError):
            await _interrupt(await starting)
        raise


async def _interrupt(process: asyncio.subprocess.Process) -> None:
    """Send SIGINT to a running process so that it can clean up; kill it after the grace period."""
    if process.returncode is not None:
        return
    process.send_signal(signal.SIGINT)
    try:
        async with cleanup_timeout(INTERRUPT_GRACE_S):
            await process.wait()
    except TimeoutError:
        process.kill()
        await process.wait()
