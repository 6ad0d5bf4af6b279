"""The leader asks a Prometheus for the result of a query."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, cast

import pytest

from dray.cluster.relay_messages import OpenRelay
from dray.model import PrometheusTarget
from dray.scheduler.features.autoscaling.prometheus import query_prometheus
from dray.scheduler.planning.reconcile import AssignedTask
from dray.scheduler.planning.scaling.metric_values import MetricValue
from dray.scheduler.state.core.interfaces import RelayBroker
from tests.support.builders import a_task, node_id

REPLY = b'{"status":"success","data":{"resultType":"scalar","result":[1,"%d"]}}'
HEAD = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n"
TASK = AssignedTask(node_id(1), a_task(1))
NO_RELAYS = cast("RelayBroker", None)
NO_SERVICES: dict[str, AssignedTask | None] = {}


@pytest.mark.parametrize(
    ("body", "expected"),
    [(REPLY % 7, MetricValue(7.0)), (b"x" * 100_000, None)],
    ids=["one", "large"],
)
async def test_prometheus_queries_are_escaped_bounded_and_allowlisted(
    body: bytes, expected: MetricValue | None
) -> None:
    """The query is escaped, and an answer without end is cut off. Nobody is asked unallowed."""
    paths = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        paths.append((await reader.readuntil(b"\r\n\r\n")).split()[1])
        writer.write(HEAD % len(body) + body)
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        target = PrometheusTarget(f"http://127.0.0.1:{port}/prom/", 'sum(a{b="c d"})', 2)
        refused = await query_prometheus(target, (), NO_SERVICES.__getitem__, NO_RELAYS)
        assert (refused.value, paths) == (None, [])
        allowed = ("127.0.0.0/8",)
        found = await query_prometheus(target, allowed, NO_SERVICES.__getitem__, NO_RELAYS)
    assert paths == [b"/prom/api/v1/query?query=sum%28a%7Bb%3D%22c%20d%22%7D%29"]
    if expected is None:
        assert "too large" in found.problem
    else:
        assert found == expected


class Relays:
    """Leads to a Prometheus in a container."""

    def __init__(self) -> None:
        self.asked: list[tuple[object, int]] = []
        self.sent = b""

    @asynccontextmanager
    async def open(self, node: str, request: OpenRelay) -> AsyncIterator[Any]:
        """Open a relay."""
        assert node == TASK.node_id
        assert request.connect is not None
        self.asked.append((request.connect.target.task_id, request.connect.port))
        yield self

    async def send(self, data: bytes) -> None:
        """Take a part of the request."""
        self.sent += data

    async def output(self) -> AsyncIterator[bytes]:
        """Yield the reply in two pieces."""
        yield HEAD % len(REPLY % 7)
        yield REPLY % 7


async def test_a_prometheus_url_with_a_service_name_is_queried_through_its_container() -> None:
    """By its name and port; one without replicas is told."""
    relays, services = Relays(), {"prometheus": TASK, "new": None}
    answers = [
        await query_prometheus(
            PrometheusTarget(f"http://{name}:9090", "up", 2), (), services.__getitem__, relays
        )
        for name in ("prometheus", "new")
    ]
    assert answers == [MetricValue(7.0), MetricValue(problem="no replica of new is ready")]
    assert relays.asked == [(TASK.task.task_id, 9090)]
    assert relays.sent.startswith(b"GET /api/v1/query?query=up HTTP/1.1\r\nHost: prometheus:9090")
