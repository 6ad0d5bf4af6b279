"""Serves Docker's API to a whole machine: each task, and root, with the access that is theirs.

    root of the machine   its login, as for any `dray` that it types
    a task                whoever applied it; the scheduler decides what it may do

Without a login the machine's own certificate is shown: the scheduler then says what is missing, and
a cluster without certificates lets everybody in.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from dray.cli.context import Context
from dray.cli.daemons import load_part
from dray.cli.docker_api.cluster import Cluster
from dray.cli.docker_api.engine import Engine
from dray.cli.docker_api.peers import Peers
from dray.cli.docker_api.serving import DockerApi, refuse
from dray.cli.settings import DEFAULT_HOSTS, CliSettings
from dray.clock import Clock
from dray.errors import DrayError
from dray.names import TaskId

__all__ = ["IDLE_S", "Machine", "MachineApi"]

IDLE_S: Final = 300.0  # without a connection; then the memory is given back
_LOOK_EVERY_S: Final = 5.0
_APIS_MAX: Final = 100  # of tasks whose connections have ended


class Machine:
    """This machine as a node of its cluster."""

    def __init__(self, context: Context, found: Any) -> None:
        """Take what the node daemon's settings say of the cluster.

        Args:
            context: Of the command; root's.
            found: The daemon's settings.
        """
        self._disk: Any = load_part("dray.node.agent.disk.data_folder", "node").Disk(found.data_dir)
        files = found.tls_files
        self._context = context
        self._own = replace(
            context.settings,
            hosts=tuple(found.scheduler),
            insecure=found.insecure,
            tls_cert=files and files.cert,
            tls_key=files and files.key,
            tls_ca=files and files.ca,
            context=None,
            problem=None,
        )
        self.engine = Path(found.docker_host.removeprefix("unix://"))

    def access(self, task: TaskId | None) -> Context:
        """Return what calls are made with; blocks.

        Raises:
            UsageError: Root's settings are wrong.
            DrayError: What the node daemon knows of the cluster cannot be read.
        """
        if task is None:  # somebody may have logged in since the last call
            own = CliSettings.load({}, dict(self._context.settings.environment))
            if own.context or own.problem or own.tls_cert or own.hosts != DEFAULT_HOSTS:
                return replace(self._context, settings=own)
        config = self._disk.read_config()  # schedulers come and go
        known = config.schedulers if config else ()
        hosts = tuple(dict.fromkeys((*self._own.hosts, *known)))
        return replace(self._context, settings=replace(self._own, hosts=hosts))


class MachineApi:
    """The API on the sockets of one machine."""

    def __init__(
        self, access: Callable[[TaskId | None], Context], engine: Engine, clock: Clock
    ) -> None:
        """Serve nobody yet.

        Args:
            access: Returns what calls for a task, or for the machine's root, are made with; blocks.
            engine: The machine's.
            clock: Measures the time.
        """
        self._access = access
        self._engine = engine
        self._clock = clock
        self._peers = Peers(engine)
        self._apis: dict[object, tuple[Cluster, DockerApi]] = {}
        self._connections = 0
        self._busy_s = clock.monotonic_s()

    async def serve(self, listeners: Sequence[socket.socket]) -> None:
        """Serve until nobody has been connected for `IDLE_S`.

        Args:
            listeners: The first carries out everything, all others only answer questions. They
                stay open elsewhere, so that who connects later is heard.
        """
        servers = [
            await _server(partial(self._take, is_read_only=number > 0), listener)
            for number, listener in enumerate(listeners)
        ]
        try:
            while self._connections or self._clock.monotonic_s() - self._busy_s < IDLE_S:
                await self._clock.sleep(_LOOK_EVERY_S)
        finally:
            for server in servers:
                server.close()
            for cluster, api in self._apis.values():
                await api.end()
                await cluster.close()

    async def _take(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_read_only: bool
    ) -> None:
        """Serve one connection as who has opened it."""
        self._connections += 1
        try:
            try:
                api = await self._api_of(writer.get_extra_info("socket"), is_read_only=is_read_only)
            except DrayError as error:
                await refuse(reader, writer, error)
                return
            await api.take(reader, writer)
        finally:
            self._connections -= 1
            self._busy_s = self._clock.monotonic_s()

    async def _api_of(self, connection: socket.socket, *, is_read_only: bool) -> DockerApi:
        task = await self._peers.task_of(connection)
        context = await asyncio.to_thread(self._access, task)
        settings = context.settings
        key = (task, is_read_only, settings.hosts, settings.tls_cert, settings.insecure)
        if key not in self._apis:
            await self._forget()
            cluster = Cluster(
                context, self._clock, for_task=task, renewed=lambda *_: self._access(task)
            )
            api = DockerApi(cluster, self._engine, self._clock, is_read_only=is_read_only)
            self._apis[key] = cluster, api
        return self._apis[key][1]

    async def _forget(self) -> None:
        """Give up what nobody uses any more, once there is much of it."""
        if len(self._apis) >= _APIS_MAX:
            idle = [key for key, (_, api) in self._apis.items() if api.is_idle]
            for cluster, _ in [self._apis.pop(key) for key in idle]:
                await cluster.close()


async def _server(take: Callable[..., Any], listener: socket.socket) -> asyncio.Server:
    """Serve on a socket whose file stays when this process ends."""
    if sys.version_info >= (3, 13):
        return await asyncio.start_unix_server(take, sock=listener, cleanup_socket=False)
    return await asyncio.start_unix_server(take, sock=listener)
