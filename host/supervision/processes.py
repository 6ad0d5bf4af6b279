"""Starts child processes that log to files and exit with this one, and times their startup."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import BinaryIO, Final

from dray.errors import FailedPrecondition
from dray.host.core.log_text import render_log
from dray.utils.priority import wrap_with_parent_death_signal
from dray.utils.processes import start_process
from dray.utils.programs import STDOUT

# -P: do not import a `dray` directory from the user's working directory.
DRAY: Final = (sys.executable, "-P", "-m", "dray.cli")
"""The command that starts this same installation of `dray`."""

LOG_BYTES_MAX: Final = 16 * 1024**2  # per log, and per rotated `.old` copy
LOG_TAIL_LINES: Final = 15
LOG_TAIL_BYTES: Final = 16_384

PROC_DIRECTORY: Final = Path("/proc")
_NANOSECONDS_PER_S: Final = 1e9


async def start_logged_process(
    name: str, command: Sequence[str], log: Path, files: Sequence[int] = ()
) -> asyncio.subprocess.Process:
    """Start a process that exits with this one and does not receive Ctrl-C.

    Args:
        name: Its name in messages.
        log: File that its output is added to.
        files: Open files that it gets, under the same numbers.

    Raises:
        FailedPrecondition: Its program is missing or may not be run, or its log cannot be written.
    """
    try:
        with await asyncio.to_thread(_open_log, log) as output:
            argv = await asyncio.to_thread(wrap_with_parent_death_signal, command, "TERM")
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
            return render_log(log.read().decode(errors="replace")).splitlines()[-LOG_TAIL_LINES:]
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


class IdleTimeCounter:
    """Accumulates the time in which no watched process was busy."""

    def __init__(self, now_s: float, busy_total_s: float) -> None:
        """Start counting.

        Args:
            now_s: The monotonic time.
            busy_total_s: The processes' total busy time so far.
        """
        self._started_at_s = self._last_sample_at_s = now_s
        self._last_busy_total_s = busy_total_s
        self.elapsed_s = 0.0
        self.idle_s = 0.0

    def add_sample(self, now_s: float, busy_total_s: float) -> None:
        """Add a sample. The total may shrink, because exited processes drop out of it."""
        passed_s, busy_s = (
            now_s - self._last_sample_at_s,
            max(0.0, busy_total_s - self._last_busy_total_s),
        )
        self.idle_s += max(0.0, passed_s - busy_s)
        self._last_sample_at_s, self._last_busy_total_s = now_s, busy_total_s
        self.elapsed_s = now_s - self._started_at_s


class IdleTimeout:
    """A timeout that advances only while the watched processes are idle.

    A startup that takes a second on a fast host takes twenty on a small board or under emulation.
    So the total time is not limited, only the time in which no process uses the CPU, which suggests
    a wait for something that will not come. Time spent runnable but not scheduled counts as work.
    """

    def __init__(self, timeout_s: float, process_ids: Callable[[], Iterable[int]]) -> None:
        """Start counting.

        Args:
            timeout_s: The idle time allowed.
            process_ids: Returns the processes being waited for and those that they depend on.
        """
        self._timeout_s = timeout_s
        self._list_process_ids = process_ids
        self.counter = IdleTimeCounter(time.monotonic(), 0.0)

    async def has_expired(self) -> bool:
        """Return whether the processes have been idle for too long."""
        busy_total_s = await asyncio.to_thread(_total_busy_time_s, tuple(self._list_process_ids()))
        self.counter.add_sample(time.monotonic(), busy_total_s)
        return self.counter.idle_s >= self._timeout_s


def _total_busy_time_s(process_ids: tuple[int, ...]) -> float:
    """Return the total time that the processes' threads were running or runnable."""
    files = (file for pid in process_ids for file in PROC_DIRECTORY.glob(f"{pid}/task/*/schedstat"))
    return sum(map(_read_thread_busy_time_s, files))


def _read_thread_busy_time_s(file: Path) -> float:
    try:
        ran_ns, kept_waiting_ns, _ = file.read_text().split()
    except OSError, ValueError:  # the thread has exited
        return 0.0
    return (int(ran_ns) + int(kept_waiting_ns)) / _NANOSECONDS_PER_S
