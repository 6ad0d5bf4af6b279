"""Serves Docker's API on a node's sockets, with each caller's own permissions.

    root on the host      root's `dray login`, as for any command that root runs
    a task                the user who deployed it; the scheduler authorizes each call

Without a login the node's certificate is presented: the scheduler then reports what is missing, and
a cluster without certificates admits everybody.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from dray.cli.context import Context
from dray.cli.docker_api.cluster import Cluster
from dray.cli.docker_api.engine import Engine
from dray.cli.docker_api.peers import PeerResolver
from dray.cli.docker_api.serving import DockerApi, refuse
from dray.cli.settings import DEFAULT_HOSTS, CliSettings
from dray.clock import Clock
from dray.errors import DrayError
from dray.names import TaskId
from dray.node.agent.disk.data_directory import Disk

if TYPE_CHECKING:
    from dray.node.settings import NodeSettings

__all__ = ["IDLE_TIMEOUT_S", "Machine", "NodeDockerApi"]

IDLE_TIMEOUT_S: Final = 300.0  # without a connection; the server then exits to free its memory
_POLL_INTERVAL_S: Final = 5.0
_APIS_MAX: Final = 100  # cached per caller; beyond this, idle ones are evicted


class Machine:
    """The local node's settings for connecting to its cluster."""

    def __init__(self, context: Context, found: NodeSettings) -> None:
        """Take the cluster's addresses and certificates from the node daemon's settings.

        Args:
            context: The command's context, which is root's.
            found: The daemon's settings.
        """
        self._disk = Disk(found.data_dir)
        files = found.tls_files
        self._context = context
        self._node_settings = replace(
            context.settings,
            hosts=tuple(found.scheduler),
            insecure=found.insecure,
            tls_cert=files.cert if files else None,
            tls_key=files.key if files else None,
            tls_ca=files.ca if files else None,
            context=None,
            problem=None,
        )
        self.engine = Path(found.docker_host.removeprefix("unix://"))

    def access(self, task: TaskId | None) -> Context:
        """Return the connection settings for a task, or for root if `task` is None. Blocks.

        Raises:
            UsageError: Root's settings are wrong.
            DrayError: What the node daemon knows of the cluster cannot be read.
        """
        if task is None:  # somebody may have logged in since the last call
            root_settings = CliSettings.load({}, dict(self._context.settings.environment))
            if (
                root_settings.context
                or root_settings.problem
                or root_settings.tls_cert
                or root_settings.hosts != DEFAULT_HOSTS
            ):
                return replace(self._context, settings=root_settings)
        config = self._disk.read_config()  # schedulers come and go
        known = config.schedulers if config else ()
        hosts = tuple(dict.fromkeys((*self._node_settings.hosts, *known)))
        return replace(self._context, settings=replace(self._node_settings, hosts=hosts))


class NodeDockerApi:
    """The Docker API server on the sockets of one node."""

    def __init__(
        self, access: Callable[[TaskId | None], Context], engine: Engine, clock: Clock
    ) -> None:
        """Create the server without starting it.

        Args:
            access: Returns the connection settings for a task or for the host's root; blocks.
            engine: The local engine.
            clock: The time source.
        """
        self._access = access
        self._engine = engine
        self._clock = clock
        self._peers = PeerResolver(engine)
        self._apis: dict[object, tuple[Cluster, DockerApi]] = {}
        self._connections = 0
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
                self._connections
                or self._clock.monotonic_s() - self._last_active_s < IDLE_TIMEOUT_S
            ):
                await self._clock.sleep(_POLL_INTERVAL_S)
        finally:
            for server in servers:
                server.close()
            for cluster, api in self._apis.values():
                await api.end()
                await cluster.close()

    async def _serve_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_read_only: bool
    ) -> None:
        """Serve one connection with the permissions of the peer that opened it."""
        self._connections += 1
        try:
            try:
                api = await self._api_for_peer(
                    writer.get_extra_info("socket"), is_read_only=is_read_only
                )
            except DrayError as error:
                await refuse(reader, writer, error)
                return
            await api.take(reader, writer)
        finally:
            self._connections -= 1
            self._last_active_s = self._clock.monotonic_s()

    async def _api_for_peer(self, connection: socket.socket, *, is_read_only: bool) -> DockerApi:
        task = await self._peers.task_of(connection)
        context = await asyncio.to_thread(self._access, task)
        settings = context.settings
        key = (task, is_read_only, settings.hosts, settings.tls_cert, settings.insecure)
        if key not in self._apis:
            await self._evict_idle()
            cluster = Cluster(
                context, self._clock, for_task=task, renewed=lambda *_: self._access(task)
            )
            api = DockerApi(cluster, self._engine, self._clock, is_read_only=is_read_only)
            self._apis[key] = cluster, api
        return self._apis[key][1]

    async def _evict_idle(self) -> None:
        """Close idle per-caller APIs once the cache is full."""
        if len(self._apis) >= _APIS_MAX:
            idle = [key for key, (_, api) in self._apis.items() if api.is_idle]
            for cluster, _ in [self._apis.pop(key) for key in idle]:
                await cluster.close()


async def _start_server(take: Callable[..., Any], listener: socket.socket) -> asyncio.Server:
    """Serve on a socket whose file stays when this process ends."""
    if sys.version_info >= (3, 13):
        return await asyncio.start_unix_server(take, sock=listener, cleanup_socket=False)
    return await asyncio.start_unix_server(take, sock=listener)
