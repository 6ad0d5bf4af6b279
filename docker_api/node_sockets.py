"""Serves Docker's API on a node's sockets, with each caller's own permissions."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import re
import socket
import struct
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from dray.clock import Clock
from dray.docker_api.cluster import CachedCluster, Connector
from dray.docker_api.core.discovery.callers import (
    CallingTask,
    ContainerScope,
    has_read_only_socket,
    identify_task,
)
from dray.docker_api.engine import EngineProxy
from dray.docker_api.gate import AccessGate, AccessStore
from dray.docker_api.serving import DockerApi, reject_connection
from dray.errors import DrayError, PermissionDenied
from dray.names import TaskId

IDLE_TIMEOUT_S: Final = 300.0  # without a connection; the server then exits to free its memory
_POLL_INTERVAL_S: Final = 5.0
_CACHED_APIS_MAX: Final = 100  # cached per caller; beyond this, idle ones are evicted

_CONTAINER_ID: Final = re.compile(r"[0-9a-f]{64}")
_UCRED: Final = struct.Struct("3i")  # Linux' `ucred`: process, user, group
_CACHE_SIZE_MAX: Final = 1_000
_SO_PEERPIDFD: Final = 77  # since Linux 6.5
_PF_EXITING: Final = 0x4  # in the flags of `/proc/PID/stat`


class NodeDockerApi:
    """The Docker API server on the sockets of one node."""

    def __init__(
        self,
        access: Callable[[TaskId | None], Connector],
        engine: EngineProxy,
        clock: Clock,
        cache_directory: Path,
    ) -> None:
        """Create the server without starting it.

        Args:
            access: Returns the connector for a task or for the host's root; blocks.
            cache_directory: Where the tasks' last known engine access and containers are kept.
        """
        self._get_connector = access
        self._engine = engine
        self._clock = clock
        self._cache_directory = cache_directory
        self._peer_resolver = PeerResolver(engine)
        self._apis_by_caller: dict[object, tuple[CachedCluster, DockerApi]] = {}
        self._connection_count = 0
        self._last_active_s = clock.monotonic_s()

    async def serve(self, listeners: Sequence[socket.socket]) -> None:
        """Serve until there has been no connection for `IDLE_TIMEOUT_S`.

        Args:
            listeners: The first is read-write, the others are read-only. Another process keeps them
                open, so that later connections are still accepted.
        """
        servers = [
            await _start_server(partial(self._serve_connection, is_read_only=number > 0), listener)
            for number, listener in enumerate(listeners)
        ]
        try:
            while (
                self._connection_count
                or self._clock.monotonic_s() - self._last_active_s < IDLE_TIMEOUT_S
            ):
                await self._clock.sleep(_POLL_INTERVAL_S)
        finally:
            for server in servers:
                server.close()
            for cluster, api in self._apis_by_caller.values():
                await api.close_connections()
                await cluster.close()

    async def _serve_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_read_only: bool
    ) -> None:
        """Serve one connection with the permissions of the peer that opened it."""
        self._connection_count += 1
        try:
            try:
                api = await self._get_api_for_peer(
                    writer.get_extra_info("socket"), is_read_only=is_read_only
                )
            except DrayError as error:
                await reject_connection(reader, writer, error)
                return
            await api.handle_connection(reader, writer)
        finally:
            self._connection_count -= 1
            self._last_active_s = self._clock.monotonic_s()

    async def _get_api_for_peer(
        self, connection: socket.socket, *, is_read_only: bool
    ) -> DockerApi:
        caller = await self._peer_resolver.resolve_task(connection)
        if caller is None and is_read_only and _read_peer_credentials(connection)[1] == 0:
            # This socket exists for containers. Root, who holds the node's key and so can act for
            # any of its tasks, opens it to check what a proxy sees.
            caller = await self._peer_resolver.find_label_proxy()
        task = caller.task_id if caller else None
        connector = await asyncio.to_thread(self._get_connector, task)
        key = (task, is_read_only, connector.key)
        if key not in self._apis_by_caller:
            await self._evict_idle_apis()
            cluster = CachedCluster(connector, self._clock)
            gate = None  # the host's root can open the engine's own socket anyway
            if task is not None and connector.has_certificate:
                store = AccessStore(self._cache_directory, task)
                gate = AccessGate(cluster, self._clock, await asyncio.to_thread(store.read), store)
            api = DockerApi(
                cluster,
                self._engine,
                self._clock,
                gate=gate,
                is_read_only=is_read_only,
                scope=caller.scope if caller else ContainerScope.BY_CLIENT,
                mirror_path=self._cache_directory / f"{task}.containers" if task else None,
            )
            self._apis_by_caller.setdefault(key, (cluster, api))  # another connection may be first
        return self._apis_by_caller[key][1]

    async def _evict_idle_apis(self) -> None:
        """Close idle per-caller APIs once the cache is full."""
        if len(self._apis_by_caller) >= _CACHED_APIS_MAX:
            idle = [key for key, (_, api) in self._apis_by_caller.items() if api.is_idle]
            for cluster, api in [self._apis_by_caller.pop(key) for key in idle]:
                await api.close_connections()
                await cluster.close()


async def _start_server(
    handle_connection: Callable[..., Any], listener: socket.socket
) -> asyncio.Server:
    """Serve on a socket whose file stays when this process ends."""
    return await asyncio.start_unix_server(handle_connection, sock=listener, cleanup_socket=False)


def parse_cgroup_container_ids(groups: str) -> list[str]:
    """Return the containers that a process is in, the innermost first.

    A container may run containers of its own.

    Args:
        groups: Its `/proc/…/cgroup`.
    """
    return list(dict.fromkeys(reversed(_CONTAINER_ID.findall(groups))))


def _read_peer_credentials(connection: socket.socket) -> tuple[int, ...]:
    return _UCRED.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))


def _read_peer_cgroups(connection: socket.socket) -> str:
    """Return the cgroups of the process that opened a connection. Blocks.

    Raises:
        OSError: It has exited. It could then pass for a process of the host: cgroup v1 reports it
            in the root cgroup, and its id can be reused.
    """
    process = Path(f"/proc/{_read_peer_credentials(connection)[0]}")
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
        self._task_by_container: dict[str, CallingTask | None] = {}

    async def resolve_task(self, connection: socket.socket) -> CallingTask | None:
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
                return task
        return None

    async def find_label_proxy(self) -> CallingTask | None:
        """Return the newest local task that sees all nodes through the read-only socket."""
        with contextlib.suppress(DrayError):  # without the engine, no proxy is known
            reply = await self._engine.request("GET", "/containers/json")
            for row in filter(has_read_only_socket, reply.json() if reply.status == 200 else ()):
                task = await self._get_container_task(row["Id"])
                if task is not None and task.scope is ContainerScope.CLUSTER:
                    return task
        return None

    async def _get_container_task(self, container: str) -> CallingTask | None:
        """Return the task of a container; None: it has none, or is another engine's."""
        if container not in self._task_by_container:
            reply = await self._engine.request("GET", f"/containers/{container}/json")
            if reply.status >= 400 and reply.status != 404:
                raise DrayError(f"the Docker Engine failed to inspect container {container}")
            if len(self._task_by_container) >= _CACHE_SIZE_MAX:
                self._task_by_container.clear()
            task = identify_task(reply.json()) if reply.status < 400 else None
            self._task_by_container[container] = task
        return self._task_by_container[container]
