"""Queries Prometheus for an autoscaling metric, at a service of the project or an allowed host.

A service is reached through a relay into one of its containers, so it needs no published port.
"""

from __future__ import annotations

import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from contextlib import aclosing
from functools import cache
from typing import Final
from urllib.parse import SplitResult, quote, urlsplit

from dray.cluster.relay_messages import OpenRelay
from dray.model import PrometheusTarget
from dray.scheduler.planning.reconcile import AssignedTask
from dray.scheduler.planning.scaling.metric_values import (
    MetricValue,
    is_host_allowed,
    parse_prometheus_response,
)
from dray.scheduler.state.core.interfaces import RelayBroker
from dray.utils.http_client import Transport, connect, send_request
from dray.utils.outgoing_tls import create_client_context
from dray.views import PortTarget, TaskTarget

ServingTaskLookup = Callable[[str], AssignedTask | None]
"""Returns a serving task of the named service in the same project; None if it has none.

Raises:
    KeyError: There is no such service.
"""

_RESPONSE_BYTES_MAX: Final = 65_536  # a response with one number has about 100


async def query_prometheus(
    target: PrometheusTarget,
    allowed_hosts: Iterable[str],
    find_serving_task: ServingTaskLookup,
    relays: RelayBroker,
) -> MetricValue:
    """Run an instant query, and return its result.

    Args:
        target: The Prometheus URL and the query.

    Raises:
        DrayError: The container cannot be reached.
        OSError: The host cannot be reached.
        ValueError: The address is malformed.
        HttpError: The server does not speak HTTP.
    """
    url = urlsplit(target.url)
    host, is_secure = url.hostname or "", url.scheme == "https"
    port = url.port or (443 if is_secure else 80)
    try:
        task = find_serving_task(host)
    except KeyError:
        if not is_host_allowed(host, allowed_hosts):
            return MetricValue(
                problem=f"{host!r} is not a service of the project, and the setting "
                "prometheus_hosts does not name it"
            )
        tls = _default_tls_context() if is_secure else None
        async with connect((host, port), tls) as transport:
            return await _send_query(url, target.query, transport)
    if task is None:
        return MetricValue(problem=f"no replica of {host} is ready")
    if is_secure:
        return MetricValue(
            problem=f"services of the project are reached over HTTP: use http://{host}"
        )
    request = OpenRelay(connect=PortTarget(TaskTarget(task.task.task_id), port))
    async with (
        relays.open(task.node_id, request) as relay,
        aclosing(_as_bytes(relay.output())) as output,
    ):
        transport = Transport(relay.send, lambda: anext(output, b""))
        return await _send_query(url, target.query, transport)


async def _as_bytes(output: AsyncIterator[object]) -> AsyncGenerator[bytes]:
    async for piece in output:
        assert isinstance(piece, bytes), piece
        yield piece


@cache
def _default_tls_context() -> ssl.SSLContext:
    """Return a TLS context with the system's CAs; cached, since loading them takes about 20 ms."""
    return create_client_context()


async def _send_query(url: SplitResult, query: str, transport: Transport) -> MetricValue:
    """Send a request, and read its response."""
    path = f"{url.path.rstrip('/')}/api/v1/query?query={quote(query, safe='')}"
    headers = [("Host", url.netloc), ("Accept", "application/json")]
    response = await send_request(transport, "GET", path, headers)
    body = await response.read(_RESPONSE_BYTES_MAX + 1)
    if len(body) > _RESPONSE_BYTES_MAX:
        return MetricValue(problem="the response is too large for a single number")
    return parse_prometheus_response(body)
