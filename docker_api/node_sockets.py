"""Serves Docker's API on a node's sockets, with each caller's own permissions."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from dray.clock import Clock
from dray.docker_api.access_store import AccessStore
from dray.docker_api.cluster import CachedCluster, Connector
from dray.docker_api.engine import EngineProxy
from dray.docker_api.gate import AccessGate
from dray.docker_api.peers import PeerResolver
from dray.docker_api.serving import DockerApi, reject_connection
from dray.errors import DrayError
from dray.names import TaskId

__all__ = ["IDLE_TIMEOUT_S", "NodeDockerApi"]

IDLE_TIMEOUT_S: Final = 300.0  # without a connection; the server then exits to free its memory
_POLL_INTERVAL_S: Final = 5.0
_CACHED_APIS_MAX: Final = 100  # cached per caller; beyond this, idle ones are evicted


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
            engine: The local engine.
            clock: The time source.
            cache_directory: Where the tasks' last known engine access is kept.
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
        task = await self._peer_resolver.resolve_task(connection)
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
                cluster, self._engine, self._clock, gate=gate, is_read_only=is_read_only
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
    if sys.version_info >= (3, 13):
        return await asyncio.start_unix_server(
            handle_connection, sock=listener, cleanup_socket=False
        )
    return await asyncio.start_unix_server(handle_connection, sock=listener)
