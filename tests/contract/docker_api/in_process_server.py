"""Serves Docker's API in this process, before a double of an engine."""

from __future__ import annotations

import asyncio
import io
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from dray.addresses import HostPort
from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.cli.workflows.docker_api.connector import ContextConnector
from dray.clock import SystemClock
from dray.docker_api.cluster import CachedCluster
from dray.docker_api.engine import EngineProxy
from dray.docker_api.gate import AccessGate
from dray.docker_api.serving import DockerApi
from dray.names import TaskId
from tests.support.fakes.recording_engine import EngineDouble

__all__ = ["serving"]


@asynccontextmanager
async def serving(
    listener: socket.socket,
    engine: EngineDouble,
    hosts: Sequence[HostPort] = (),
    *,
    settings: CliSettings | None = None,
    is_read_only: bool = False,
    for_task: TaskId | None = None,
) -> AsyncIterator[str]:
    """Serve the engine, and the cluster with schedulers there; give the socket's path.

    With `settings` it is the cluster that they name, and whoever has access by them.
    """
    settings = settings or CliSettings(hosts=tuple(hosts))
    clock = SystemClock()
    connector = ContextConnector(Context(settings, io.StringIO(), io.StringIO()), for_task)
    cluster = CachedCluster(connector, clock)
    gate = AccessGate(cluster, clock) if connector.has_certificate else None
    api = DockerApi(
        cluster, EngineProxy(str(engine.path)), clock, gate=gate, is_read_only=is_read_only
    )
    async with engine.serving():
        running = asyncio.create_task(api.serve(listener))
        try:
            yield listener.getsockname()
        finally:
            running.cancel()
            await asyncio.wait({running})
            await cluster.close()
