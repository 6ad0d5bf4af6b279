"""The `docker` command reads a cluster's logs and events as those of a Swarm."""

from __future__ import annotations

import asyncio
import io
import json
import socket
from pathlib import Path

import pytest

from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.cli.workflows.docker_api.connector import ContextConnector
from dray.clock import SystemClock
from dray.docker_api.cluster import CachedCluster as ClusterReader
from dray.errors import Unavailable
from dray.model import Event, EventKind, EventLevel
from dray.views import LogLine, LogLines, LogStream
from tests.contract.client.rig import (
    Cluster,
    FakeRelays,
    cluster,
    events,
    project_of,
    running,
    with_nodes,
)
from tests.contract.docker_api.docker_cli import docker, run_docker
from tests.contract.docker_api.in_process_server import serving
from tests.support.builders import a_service, a_slot, a_task, node_id, task_id
from tests.support.fakes.recording_engine import EngineDouble


async def two_running(made: Cluster) -> FakeRelays:
    """Let web.1 run on n1 and web.2 on n2; return the leader's relays."""
    await with_nodes(made, 2)
    async with made.client() as client:
        await client.apply_project(project_of(a_service("web", replicas=2)))
    await made.assign({1: [a_task(1, a_slot(1))], 2: [a_task(2, a_slot(2))]})
    made.report(running(a_task(1)), running(a_task(2)))
    made.lead()
    return made.first.relays


def a_line(number: int, unix_ns: int, text: str, stream: LogStream) -> LogLines:
    """Return a line of a task."""
    line = LogLine(task_id(number), a_slot(number), 1, unix_ns, stream, text.encode())
    return LogLines((line,))


async def test_service_logs_merge_all_nodes_in_time_order(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """Lines of all nodes come in time order, each with its task, apart by where it was written."""
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        relays = await two_running(made)
        relays.scripts[node_id(1)] = [a_line(1, 10, "first", LogStream.STDOUT)]
        relays.scripts[node_id(2)] = [a_line(2, 20, "second", LogStream.STDERR)]
        code, out, err = await run_docker(
            path, tmp_path, "service", "logs", "--no-task-ids", "shop_web"
        )
        assert (code, out, err) == (0, "shop_web.1@n1    | first\n", "shop_web.2@n2    | second\n")
        code, out, _ = await run_docker(path, tmp_path, "service", "logs", "--raw", str(task_id(1)))
        assert (code, out) == (0, "first\n")
        relays.scripts[node_id(2)] = [Unavailable("its disk is gone")]
        code, out, err = await run_docker(path, tmp_path, "service", "logs", "--raw", "shop_web")
        assert (code, out) == (1, "first\n")
        assert "its disk is gone" in err


async def test_service_logs_follow_prints_lines_of_all_nodes_and_stays_open(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """Lines come while the service runs."""
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        relays = await two_running(made)
        relays.scripts[node_id(1)] = [a_line(1, 10, "first", LogStream.STDOUT)]
        relays.scripts[node_id(2)] = [a_line(2, 20, "second", LogStream.STDOUT)]
        words = ("service", "logs", "--raw", "--follow", "shop_web")
        async with docker(path, tmp_path, *words) as process:
            assert process.stdout is not None
            lines = {await process.stdout.readline() for _ in range(2)}
            assert lines == {b"first\n", b"second\n"}
            assert process.returncode is None
            process.terminate()
            await process.wait()


async def test_events_include_the_clusters_and_the_engines(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """Events of the cluster come beside the engine's; Ctrl-C ends the engine's stream, too."""
    happened = Event(1, 60.0, EventKind.SERVICE, EventLevel.INFO, "shop/web", "", "service created")
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        await made.write(events(happened))
        words = ("events", "--since", "1", "--format", "{{json .}}")
        async with docker(path, tmp_path, *words) as process:
            assert process.stdout is not None
            lines = [json.loads(await process.stdout.readline()) for _ in range(2)]
            assert {line["scope"] for line in lines} == {"swarm", "local"}
            process.terminate()
            await process.wait()
            while not engine.closed:
                await asyncio.sleep(0.01)


async def test_without_a_leader_a_task_list_waits_for_the_next_one(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """Who balances by the list of tasks waits for the next leader instead of dropping them all."""
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        await two_running(made)
        held = made.observed
        made.lead_nobody()
        asking = asyncio.create_task(run_docker(path, tmp_path, "service", "ps", "-q", "shop_web"))
        await asyncio.sleep(0.5)
        assert not asking.done()
        made.observed = held
        made.lead()
        code, out, _ = await asking
        assert code == 0
        assert len(out.split()) == 2


class LaterClock(SystemClock):
    """A clock that a test sets forward."""

    ahead_s = 0.0

    def monotonic_s(self) -> float:
        """Return the time that a test has made it."""
        return super().monotonic_s() + self.ahead_s


async def test_the_client_is_replaced_after_an_hour_without_closing_one_in_use() -> None:
    """A server that runs for months connects again, and ends no call for that."""
    clock = LaterClock()
    async with cluster() as made:
        settings = CliSettings(hosts=(made.first.address,))
        reader = ClusterReader(
            ContextConnector(Context(settings, io.StringIO(), io.StringIO())), clock
        )
        async with reader.client() as first:
            async with reader.client() as same:
                assert same is first
            clock.ahead_s = 3_600.0
            async with reader.client() as second:
                assert second is not first
                await second.list_nodes()
            await first.list_nodes()
        with pytest.raises(Unavailable):
            await first.list_nodes()
        await reader.close()
