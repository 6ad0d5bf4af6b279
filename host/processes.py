"""Starts child processes that log to files and exit with this process."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO, Final

from dray.errors import FailedPrecondition
from dray.utils.processes import start_process
from dray.utils.programs import STDOUT

__all__ = [
    "DRAY",
    "read_log_tail",
    "rotate_oversized_log",
    "start_logged_process",
    "try_lock_file",
]

# -P: do not import a `dray` directory from the user's working directory.
DRAY: Final = (sys.executable, "-P", "-m", "dray.cli")
"""The command that starts this same installation of `dray`."""

LOG_BYTES_MAX: Final = 16 * 1024**2  # per log, and per rotated `.old` copy
LOG_TAIL_LINES: Final = 15
LOG_TAIL_BYTES: Final = 16_384


async def start_logged_process(
    name: str, command: Sequence[str], log: Path, files: Sequence[int] = ()
) -> asyncio.subprocess.Process:
    """Start a process that exits with this one and does not receive Ctrl-C.

    Args:
        name: Its name in messages.
        command: Its command line.
        log: File that its output is added to.
        files: Open files that it gets, under the same numbers.

    Raises:
        FailedPrecondition: Its program is missing or may not be run, or its log cannot be written.
    """
    try:
        with await asyncio.to_thread(_open_log, log) as output:
            argv = await asyncio.to_thread(_with_parent_death_signal, command)
            return await start_process(
                argv, stdout=output, stderr=STDOUT, start_new_session=True, pass_fds=files
            )
    except OSError as error:
        path = error.filename or command[0]
        raise FailedPrecondition(f"{name} cannot be started: {path}: {error.strerror}") from error


def rotate_oversized_log(path: Path) -> None:
    """Rotate an oversized log by copying and truncating it, which is safe while it is open."""
    if path.exists() and path.stat().st_size > LOG_BYTES_MAX:
        with contextlib.suppress(OSError):  # on a full disk, truncating matters even more
            shutil.copyfile(path, path.with_suffix(".log.old"))
        os.truncate(path, 0)


def read_log_tail(path: Path) -> list[str]:
    """Return the end of a log; nothing if there is none."""
    try:
        with path.open("rb") as log:
            log.seek(max(0, path.stat().st_size - LOG_TAIL_BYTES))
            return log.read().decode(errors="replace").splitlines()[-LOG_TAIL_LINES:]
    except FileNotFoundError:
        return []


def try_lock_file(path: Path) -> int | None:
    """Take an exclusive file lock and return its descriptor; None if it is already held.

    The lock lasts until the file is closed, or this process ends.
    """
    lock = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(lock)
        return None
    return lock


def _open_log(path: Path) -> BinaryIO:
    rotate_oversized_log(path)
    return open(path, "ab", opener=lambda name, flags: os.open(name, flags, 0o600))


def _with_parent_death_signal(command: Sequence[str]) -> Sequence[str]:
    """Wrap a command so that the kernel sends it SIGTERM when this process dies."""
    setpriv = shutil.which("setpriv")
    return (setpriv, "--pdeathsig", "TERM", "--", *command) if setpriv else command
