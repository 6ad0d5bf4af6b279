"""Identifies the peer of a Unix socket connection: a cluster task, or a process on the host."""

from __future__ import annotations

import asyncio
import errno
import os
import re
import socket
import struct
from pathlib import Path
from typing import Final

from dray.docker_api.engine import EngineProxy
from dray.errors import DrayError, PermissionDenied
from dray.names import TaskId, is_id

__all__ = ["PeerResolver", "parse_cgroup_container_ids"]

_CONTAINER_ID: Final = re.compile(r"[0-9a-f]{64}")
_TASK_LABEL: Final = "dray.task-id"
_UCRED: Final = struct.Struct("3i")  # Linux' `ucred`: process, user, group
_CACHE_SIZE_MAX: Final = 1_000
_SO_PEERPIDFD: Final = 77  # since Linux 6.5
_PF_EXITING: Final = 0x4  # in the flags of `/proc/PID/stat`


def parse_cgroup_container_ids(groups: str) -> list[str]:
    """Return the containers that a process is in, the innermost first.

    A container may run containers of its own.

    Args:
        groups: Its `/proc/…/cgroup`.
    """
    return list(dict.fromkeys(reversed(_CONTAINER_ID.findall(groups))))


def _read_peer_cgroups(connection: socket.socket) -> str:
    """Return the cgroups of the process that opened a connection. Blocks.

    Raises:
        OSError: It has exited. It could then pass for a process of the host: cgroup v1 reports it
            in the root cgroup, and its id can be reused.
    """
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)
    process = Path(f"/proc/{_UCRED.unpack(credentials)[0]}")
    groups = (process / "cgroup").read_text()
    flags = (process / "stat").read_bytes().rpartition(b")")[2].split()[6]
    if int(flags) & _PF_EXITING:
        raise ProcessLookupError
    try:
        descriptor = connection.getsockopt(socket.SOL_SOCKET, _SO_PEERPIDFD)
    except OSError as error:
        if error.errno != errno.ENOPROTOOPT:
            raise
        return groups
    try:
        if "Pid:\t-1\n" in Path(f"/proc/self/fdinfo/{descriptor}").read_text():
            raise ProcessLookupError
    finally:
        os.close(descriptor)
    return groups


class PeerResolver:
    """Maps socket connections to tasks.

    The kernel reports the peer's process id and cgroup, and a container's cgroup path contains its
    id. Containers of another engine are unknown to this one.
    """

    def __init__(self, engine: EngineProxy) -> None:
        """Use `engine` to look up the task of a container."""
        self._engine = engine
        self._task_by_container: dict[str, str] = {}

    async def resolve_task(self, connection: socket.socket) -> TaskId | None:
        """Return the task that opened a connection; None for any other process on the host.

        Raises:
            PermissionDenied: The process has exited, so it cannot be identified.
            Unavailable: The engine does not respond.
        """
        try:
            groups = await asyncio.to_thread(_read_peer_cgroups, connection)
        except OSError as error:
            raise PermissionDenied("cannot identify the connecting process") from error
        for container in parse_cgroup_container_ids(groups):
            if task := await self._get_container_task(container):
                return TaskId(task)
        return None

    async def _get_container_task(self, container: str) -> str:
        """Return the task of a container; empty: it has none, or is another engine's."""
        if container not in self._task_by_container:
            reply = await self._engine.request("GET", f"/containers/{container}/json")
            labels = {} if reply.status >= 400 else reply.json()["Config"].get("Labels") or {}
            if reply.status >= 400 and reply.status != 404:
                raise DrayError(f"the Docker Engine failed to inspect container {container}")
            if len(self._task_by_container) >= _CACHE_SIZE_MAX:
                self._task_by_container.clear()
            task = labels.get(_TASK_LABEL, "")
            self._task_by_container[container] = task if is_id(task) else ""
        return self._task_by_container[container]
