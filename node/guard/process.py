"""Runs the fencing process, which kills a singleton's container when its lease expires.

Only `guard` starts it, as `python -I -S process.py DIRECTORY`. The daemon writes each container's
deadline into the directory; this process reads it twice a second and checks the kernel's clock. A
container gets its stop signal `STOP_GRACE_S` before the deadline, and all its processes are killed
at the deadline. One that starts late, because Docker was slow, is killed as soon as it is seen.

It needs neither Docker nor the daemon, finds processes by control group, and imports nothing from
dray, so an upgrade does not affect a running one. It exits when the file is gone or all deadlines
are long past.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import json
import os
import signal
import sys
import time
from collections.abc import Iterator, Mapping
from typing import Any, Final

DEADLINES_FILE_NAME: Final = "guarded.json"
LOCK_FILE_NAME: Final = "lock"
STOP_GRACE_S: Final = 2.0  # grace period for a clean exit
POLL_INTERVAL_S: Final = 0.5
EXIT_AFTER_EXPIRY_S: Final = 60.0  # after the last lease expires: no container starts that late
RECHECK_INTERVAL_S: Final = 0.05  # after a signal: a process may have forked meanwhile
SIGKILL_NUMBER: Final = signal.SIGKILL.value
# As in `dray.utils.pidfd`, which this process cannot import.
_SYS_PIDFD_SEND_SIGNAL: Final = 424
_SYS_PIDFD_OPEN: Final = 434
_LIBC: Final = ctypes.CDLL(None)


def find_due_signals(
    containers: Mapping[str, tuple[float, int]], signalled: set[str], now_s: float
) -> tuple[dict[str, int], float]:
    """Return the signals that are due, by container, and the time of the next check.

    Args:
        containers: The deadline and the stop signal of each container.
        signalled: Containers that already got their stop signal; updated in place.
        now_s: The time, on CLOCK_BOOTTIME like all times here.
    """
    due: dict[str, int] = {}
    next_s = now_s + POLL_INTERVAL_S
    for container_id, (until_s, stop_signal) in containers.items():
        if now_s >= until_s:
            due[container_id] = SIGKILL_NUMBER
        elif now_s < until_s - STOP_GRACE_S:
            signalled.discard(container_id)
            next_s = min(next_s, until_s - STOP_GRACE_S)
        else:
            next_s = min(next_s, until_s)
            if container_id not in signalled:
                signalled.add(container_id)
                due[container_id] = stop_signal
    return due, next_s


def signal_container(container_id: str, number: int) -> bool:
    """Signal a container: SIGKILL goes to all its processes, other signals to its oldest one.

    Returns:
        Whether it has any processes.
    """
    processes = sorted(_list_processes(container_id))
    for _, pid in processes if number == SIGKILL_NUMBER else processes[:1]:
        with contextlib.suppress(ProcessLookupError):
            _signal_process(pid, container_id, number)
    return bool(processes)


def find_main_pid(container_id: str) -> int:
    """Return a container's oldest process; 0: it has none."""
    return min(_list_processes(container_id), default=(0, 0))[1]


def _signal_process(pid: int, container_id: str, number: int) -> None:
    """Signal a process of a container, through a pidfd if the kernel allows that."""
    handle = _call_kernel(_SYS_PIDFD_OPEN, pid, 0)
    try:
        if not _is_in_container(pid, container_id):  # the pid may have been reused
            return
        if handle < 0:
            os.kill(pid, number)
        else:
            _call_kernel(_SYS_PIDFD_SEND_SIGNAL, handle, number, 0, 0)
    finally:
        if handle >= 0:
            os.close(handle)


def _call_kernel(*arguments: int) -> int:
    """Make a system call; the result is negative if it fails."""
    return int(_LIBC.syscall(*map(ctypes.c_long, arguments)))


def _list_processes(container_id: str) -> Iterator[tuple[int, int]]:
    """Yield (start time, pid) for each process of a container."""
    for name in os.listdir("/proc"):
        if name.isdecimal() and _is_in_container(int(name), container_id):
            # The process has exited.
            with contextlib.suppress(OSError), open(f"/proc/{name}/stat", "rb") as file:
                yield int(file.read().rpartition(b")")[2].split()[19]), int(name)


def _is_in_container(pid: int, container_id: str) -> bool:
    try:
        with open(f"/proc/{pid}/cgroup", "rb") as file:  # names there may be any bytes
            return container_id.encode() in file.read()
    except OSError:  # the process has exited
        return False


def _boottime_s() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def _read_deadlines(path: str) -> dict[str, tuple[float, int]] | None:
    """Return the guarded containers, or None if the file is gone or long expired."""
    try:
        with open(path, encoding="utf-8") as file:
            tasks: list[dict[str, Any]] = json.load(file)["tasks"]
    except FileNotFoundError:
        return None
    if all(task["until_s"] + EXIT_AFTER_EXPIRY_S < _boottime_s() for task in tasks):
        return None
    return {
        task["container_id"]: (task["until_s"], task["stop_signal"])
        for task in tasks
        if task["container_id"]
    }


def _enforce_deadlines(path: str) -> None:
    """Enforce the deadlines for as long as the file has current ones."""
    signalled: set[str] = set()
    while (containers := _read_deadlines(path)) is not None:
        due, next_s = find_due_signals(containers, signalled, _boottime_s())
        has_processes = [
            signal_container(container_id, number) for container_id, number in due.items()
        ]
        time.sleep(
            RECHECK_INTERVAL_S
            if any(has_processes)
            else max(next_s - _boottime_s(), RECHECK_INTERVAL_S)
        )


def daemonize() -> None:
    """Daemonize, and exempt this process from the OOM killer."""
    if os.fork():
        os._exit(0)
    os.setsid()
    os.chdir("/")
    devnull = os.open(os.devnull, os.O_RDWR)
    for number in range(3):
        os.dup2(devnull, number)
    # Not permitted everywhere; it works without.
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as file:
        file.write("-1000")


def main(directory: str) -> None:
    """Enforce the deadlines in a directory, unless another process already does."""
    path = os.path.join(directory, DEADLINES_FILE_NAME)
    lock = os.open(
        os.path.join(directory, LOCK_FILE_NAME), os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600
    )
    is_in_background = False
    while _read_deadlines(path) is not None:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return
        if not is_in_background:
            daemonize()  # after locking, so the caller can rely on the lock
            is_in_background = True
        _enforce_deadlines(path)
        fcntl.flock(lock, fcntl.LOCK_UN)  # then the file is read again: it may be a new one


if __name__ == "__main__":
    main(sys.argv[1])
