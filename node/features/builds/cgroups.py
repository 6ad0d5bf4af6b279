"""Limits the memory, CPU share and processes of build steps through their control groups.

BuildKit has no such limits. Since Docker 23 it runs a step below `--cgroup-parent`, where limits
hold from the start. Docker 20.10 and old `# syntax=` frontends ignore that flag, so the groups that
they use are limited as they appear. Those may belong to a user's own build, which keeps running.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import signal
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.utils.polling import poll
from dray.utils.priority import HELPER_OOM_SCORE

GROUP_NAME: Final = "dray_build.slice"  # systemd's driver accepts only a slice as a parent
PROCESSES_MAX: Final = 8_192
CPU_WEIGHT: Final = 10  # a container has 100
_CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
_CONTROLLERS: Final = ("cpu", "memory", "pids")
# With the cgroupfs driver; and with systemd's on cgroup v2 and v1, where runc takes BuildKit's
# name of a scope for a path relative to its own group.
_DEFAULT_GROUP_PATTERNS: Final = (
    "*/buildkit",
    "system.slice/*.slice:docker:*",
    "system.slice/*docker*.service/*.slice:docker:*",
)
_RELEASE_INTERVAL_S: Final = 0.05
_RELEASE_TIMEOUT_S: Final = 5.0


class BuildCgroups:
    """The control groups of build steps, on cgroup v1 or v2. Only `release` does not block."""

    def __init__(self, root: Path = _CGROUP_ROOT, proc: Path = Path("/proc")) -> None:
        self._proc = proc
        self._is_v2 = os.access(root / "cgroup.controllers", os.F_OK)
        self._root = root
        self._hierarchies = [root] if self._is_v2 else [root / name for name in _CONTROLLERS]

    def create(self) -> bool:
        """Create dray's own group; return whether the kernel can limit its memory."""
        for controller in _CONTROLLERS if self._is_v2 else ():
            _write(self._root / "cgroup.subtree_control", f"+{controller}")
        for hierarchy in self._hierarchies:
            with contextlib.suppress(OSError):  # it exists, or the kernel lacks the controller
                (hierarchy / GROUP_NAME).mkdir()
        name = "memory.max" if self._is_v2 else "memory.limit_in_bytes"
        return any(os.access(path / GROUP_NAME / name, os.W_OK) for path in self._hierarchies)

    def apply_limits(self, memory_bytes: int) -> bool:
        """Limit the current steps; return False if one already uses more memory than that.

        It must be repeated: steps come and go, and systemd resets the limits of a slice.
        """
        limits = (
            {"memory.max": memory_bytes, "cpu.weight": CPU_WEIGHT}
            if self._is_v2
            else {"memory.limit_in_bytes": memory_bytes, "cpu.shares": CPU_WEIGHT * 1024 // 100}
        ) | {"pids.max": PROCESSES_MAX}
        groups = self._list_groups()
        errors = {_write(group / name, value) for group in groups for name, value in limits.items()}
        for pid in _list_processes(groups):  # a step inherits the low score of Docker's daemon
            _write(self._proc / str(pid) / "oom_score_adj", HELPER_OOM_SCORE)
        return errno.EBUSY not in errors

    async def release(self, clock: Clock) -> None:
        """Kill the steps that are left, and remove the groups with their limits."""
        async for _ in poll(clock, _RELEASE_INTERVAL_S, _RELEASE_TIMEOUT_S):
            if await asyncio.to_thread(self._remove_groups):
                return

    def _remove_groups(self) -> bool:
        """Return whether no step runs any more."""
        groups = self._list_groups()
        own = _list_processes([path / GROUP_NAME for path in self._hierarchies])
        for pid in (pids := _list_processes(groups)):
            with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                # A step that init has adopted has lost its engine, so nothing waits for it.
                if pid in own or b"\nPPid:\t1\n" in (self._proc / f"{pid}/status").read_bytes():
                    os.kill(pid, signal.SIGKILL)
        if pids:
            return False
        # runc creates the own group in every hierarchy of cgroup v1.
        for group in {*groups, *(() if self._is_v2 else self._root.glob(f"*/{GROUP_NAME}"))}:
            for directory, _, _ in os.walk(group, topdown=False):
                with contextlib.suppress(OSError):  # a user's build has begun to use it
                    os.rmdir(directory)
        return True

    def _list_groups(self) -> list[Path]:
        groups = []
        for hierarchy in self._hierarchies:
            found = (
                path for pattern in _DEFAULT_GROUP_PATTERNS for path in hierarchy.glob(pattern)
            )
            groups += [hierarchy / GROUP_NAME, *(p for p in found if p.parent.name != GROUP_NAME)]
        return groups


def _list_processes(groups: list[Path]) -> set[int]:
    pids: set[int] = set()
    for group in groups:
        for directory, _, _ in os.walk(group):
            with contextlib.suppress(OSError):  # the step has ended
                pids.update(map(int, Path(directory, "cgroup.procs").read_text().split()))
    return pids - {0}  # a process of another pid namespace


def _write(path: Path, value: object) -> int:
    """Write to a file of the kernel; return the error number. A step may end at any moment."""
    try:
        with open(path, "r+b", buffering=0) as file:
            file.write(str(value).encode())
    except OSError as error:
        return error.errno or 0
    return 0
