"""Pauses containers with the kernel's cgroup freezer, through a guard process.

`docker pause` is not used. It marks a container unhealthy until its next check, starts runc and
flushes the container's state within the pause, and cannot be undone while the engine is down.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from dray.errors import FailedPrecondition
from dray.node.runtime.interface import Container
from dray.node.system.systemd import wrap_in_systemd_scope
from dray.node.volumes.capture import guard
from dray.node.volumes.capture.mounts import is_within, read_mounts
from dray.utils.processes import start_process, stop_process
from dray.utils.programs import PIPE

GUARD_START_TIMEOUT_S: Final = 30.0
GUARD_EXIT_TIMEOUT_S: Final = 2.0  # after that the daemon kills it and thaws by itself
_SYSTEMD_SCOPE_DESCRIPTION: Final = "dray: thaws containers after the pause of a backup"


def find_cgroup(container: Container) -> str | None:
    """Return the directory of a container's freezer; None: its main process has exited. Blocks.

    Raises:
        FailedPrecondition: It has no freezer that this daemon can use.
    """
    try:
        paths = _read_cgroup_paths(str(container.pid))
    except FileNotFoundError, ProcessLookupError:
        return None
    for controller, fs_type in (("freezer", "cgroup"), ("", "cgroup2")):
        # A container that runs systemd has its main process in a cgroup further down.
        before, container_id, after = paths.get(controller, "").partition(container.container_id)
        path = before + container_id + after.partition("/")[0]
        if not container_id or is_within(_read_cgroup_paths("self").get(controller, ""), path):
            continue
        for mount in read_mounts():
            has_freezer = mount.fs_type == fs_type and controller in ("", *mount.options)
            if has_freezer and is_within(path, mount.root):
                cgroup = os.path.join(mount.path, os.path.relpath(path, mount.root))
                if os.access(cgroup, os.W_OK):
                    return cgroup
    if _is_exiting(container.pid):
        return None
    raise FailedPrecondition(
        f"cannot pause {container.name}: the node daemon has no access to its cgroup freezer",
        hint="run the daemon as root on the host, or back up a dump with `before` and "
        "`consistent: false`",
    )


def _read_cgroup_paths(process: str) -> dict[str, str]:
    """Return a process's cgroups by controller; that of cgroup v2 is ""."""
    with open(f"/proc/{process}/cgroup", "rb") as file:
        rows = [os.fsdecode(line).rstrip("\n").split(":", 2) for line in file]
    return {name: row[-1] for row in rows for name in row[1].split(",")}


def _is_exiting(pid: int) -> bool:
    """Return whether a process has lost its memory; cgroup v1 then shows it in the root cgroup."""
    try:
        os.readlink(f"/proc/{pid}/exe")
    except OSError as error:
        return not isinstance(error, PermissionError)
    return False


@dataclass(frozen=True, slots=True)
class PauseReport:
    """How a pause ended.

    Attributes:
        paused_s: Its length; 0 if a user had paused all containers.
        has_timed_out: The guard ended it at the timeout.
        thawed_container: The name of a container that exited, or that something else thawed.
    """

    paused_s: float
    has_timed_out: bool
    thawed_container: str


class Freezer:
    """A guard process that is ready for one pause."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        """Take over a guard that has reported that it is ready."""
        assert process.stdin is not None
        self._process = process
        self._stdin = process.stdin
        self._report: dict[str, Any] | None = None

    async def freeze(self, cgroups: Mapping[str, str], details: Mapping[str, object]) -> bool:
        """Freeze cgroups, by container name; return False if the pause has ended already.

        `details` are stored in the pause's record.
        """
        self._stdin.write(f"{json.dumps({**details, 'cgroups': dict(cgroups)})}\n".encode())
        return await self._receive() == "frozen"

    async def wait_until_ended(self) -> None:
        """Return when the guard has ended the pause by itself, or has died."""
        await self._receive()

    async def thaw(self) -> PauseReport:
        """End the pause.

        Raises:
            FailedPrecondition: The guard has died, so nothing is known about the pause.
        """
        self._stdin.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(GUARD_EXIT_TIMEOUT_S):
                while self._report is None and await self._receive() is not None:
                    continue
        if (report := self._report) is None:
            raise FailedPrecondition(
                "the process that pauses the containers has failed", hint="retry the backup"
            )
        return PauseReport(report["paused_s"], report["outcome"] == "timeout", report["container"])

    async def _receive(self) -> object:
        assert self._process.stdout is not None
        line = await self._process.stdout.readline()
        message = json.loads(line) if line else None
        if isinstance(message, dict):
            self._report = message
        return message


@contextlib.asynccontextmanager
async def start_freezer(record: str, timeout_s: float) -> AsyncIterator[Freezer]:
    """Start a guard. When the block ends, all that it froze is thawed, whatever became of it."""
    command = (sys.executable, "-I", "-S", guard.__file__, record, str(timeout_s))
    scoped = await asyncio.to_thread(
        wrap_in_systemd_scope, command, "dray-pause", _SYSTEMD_SCOPE_DESCRIPTION
    )
    for candidate in dict.fromkeys((scoped, command)):
        try:
            # In its own session, signals to the daemon's process group do not reach it.
            process = await start_process(
                candidate, stdin=PIPE, stdout=PIPE, start_new_session=True
            )
        except OSError:  # try the next command
            continue
        try:
            if await _wait_until_ready(process):
                yield Freezer(process)
                return
        finally:
            await _end_guard(process, record)
    raise FailedPrecondition(
        "cannot start the process that pauses the containers", hint="see the node daemon's log"
    )


async def _wait_until_ready(process: asyncio.subprocess.Process) -> bool:
    assert process.stdout is not None
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(GUARD_START_TIMEOUT_S):
            return bool(await process.stdout.readline())
    return False


async def _end_guard(process: asyncio.subprocess.Process, record: str) -> None:
    assert process.stdin is not None
    process.stdin.close()
    try:
        async with asyncio.timeout(GUARD_EXIT_TIMEOUT_S):
            await process.wait()
    except TimeoutError:
        await stop_process(process)
    if process.returncode:
        with contextlib.suppress(OSError):  # the record stays for the next daemon
            await asyncio.to_thread(guard.thaw_recorded, record)
