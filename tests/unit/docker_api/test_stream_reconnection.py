"""Docker API streams continue while the cluster refuses, is unreachable, or changes address."""

from __future__ import annotations

import asyncio
import io
import json
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from dray.addresses import HostPort
from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.cli.workflows.docker_api.connector import ContextConnector
from dray.cli.workflows.docker_api.node_connectors import NodeConnectorFactory
from dray.clock import ManualClock
from dray.docker_api.cluster import CachedCluster
from dray.docker_api.core.routes import route_request
from dray.docker_api.engine import EngineProxy
from dray.docker_api.events import EventsHandler
from dray.docker_api.wire import StreamReply
from dray.errors import PermissionDenied, Unavailable
from dray.model import ClusterRecord, Event, EventKind, EventLevel
from dray.node.agent.core.identity import NodeConfig
from dray.node.agent.disk.data_directory import DataDirectory
from tests.support.builders import CLUSTER_ID, a_node, task_id

OLD, NEW = HostPort("192.0.2.1", 7400), HostPort("192.0.2.2", 7400)


class EngineWithEvents:
    """An engine with one event."""

    async def request(self, *_: str) -> None:
        """Answer."""

    async def stream_lines(self, _: str) -> AsyncGenerator[bytes]:
        """Tell of it, and go on."""
        yield b"of the engine\n"
        await asyncio.Event().wait()


class ClusterThatRefuses:
    """A cluster with one event, which refuses the first call."""

    def __init__(self) -> None:
        self.calls = 0

    @asynccontextmanager
    async def client(self) -> AsyncIterator[ClusterThatRefuses]:
        """Refuse, or give itself."""
        self.calls += 1
        if self.calls == 1:
            raise PermissionDenied("log in")
        yield self

    async def list_nodes(self) -> Any:
        """There are none."""
        return SimpleNamespace(nodes=())

    async def watch(self, *_: object, is_patient: bool) -> AsyncGenerator[Any]:
        """Tell of the event, and go on."""
        assert is_patient
        event = Event(1, 60.0, EventKind.SERVICE, EventLevel.INFO, "shop/web", "", "service scaled")
        yield SimpleNamespace(changes=[SimpleNamespace(event=event)], is_complete=True)
        await asyncio.Event().wait()


async def test_engine_events_continue_while_the_cluster_refuses() -> None:
    """And the cluster's come once it tells them: log collectors follow both for weeks."""
    clock = ManualClock()
    events = EventsHandler(
        cast("CachedCluster", ClusterThatRefuses()), cast("EngineProxy", EngineWithEvents()), clock
    )
    answer = await events.stream(route_request("GET", "/events?since=1"))
    assert isinstance(answer, StreamReply)
    async with aclosing(answer.chunks) as pieces:
        assert await anext(pieces) == b"of the engine\n"
        following = asyncio.ensure_future(anext(pieces))
        while not following.done():
            await clock.advance(1.0)
        assert json.loads(await following)["Action"] == "update"


async def test_the_client_reloads_scheduler_addresses_after_an_unavailable_error() -> None:
    """Its schedulers may have other addresses since."""
    before = Context(CliSettings(hosts=(OLD,), insecure=True), io.StringIO(), io.StringIO())
    after = Context(CliSettings(hosts=(NEW,), insecure=True), io.StringIO(), io.StringIO())
    cluster = CachedCluster(
        ContextConnector(before, context_reloader=lambda *_: after), ManualClock()
    )
    for _ in range(2):
        async with cluster.client() as client:
            assert client.channels.host == OLD
    with pytest.raises(Unavailable):
        async with cluster.client():
            raise Unavailable("nobody answers")
    async with cluster.client() as client:
        assert client.channels.host == NEW
    await cluster.close()


def test_schedulers_added_to_the_node_config_are_picked_up_at_runtime(tmp_path: Path) -> None:
    """The node learns of new ones while the API is served."""
    disk = DataDirectory(tmp_path / "node")
    found = SimpleNamespace(
        data_dir=disk.path,
        scheduler=(OLD,),
        insecure=True,
        tls_files=None,
        docker_host="unix:///run/docker.sock",
    )
    machine = NodeConnectorFactory(Context(CliSettings(), io.StringIO(), io.StringIO()), found)
    assert machine.context_for_caller(task_id(1)).settings.hosts == (OLD,)
    connector = machine.connector_for_caller(task_id(1))
    disk.path.mkdir()
    disk.write_config(NodeConfig(ClusterRecord(CLUSTER_ID), a_node(1), schedulers=(NEW,)))
    assert machine.context_for_caller(task_id(1)).settings.hosts == (OLD, NEW)
    refreshed = connector.refresh(OLD)
    assert (refreshed.for_task, refreshed.context.settings.hosts) == (task_id(1), (OLD, NEW))
