"""Serves the cluster's metrics inside the containers that have `x-dray.read_metrics`.

The daemon listens on 127.0.0.1 in each such container's network namespace. No other container or
host can connect there, so it needs neither a password nor a firewall rule.
"""

from __future__ import annotations

import asyncio
import socket
import urllib.parse
import zlib
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Final, TypeAlias

from dray.clock import Clock
from dray.cluster.metrics import METRICS_BYTES_MAX, MetricsDocument
from dray.cluster.ports import METRICS_ENDPOINT_PORT
from dray.daemon.log import Logger
from dray.errors import DrayError, ErrorCode, ResourceExhausted, Unavailable
from dray.model import NetworkMode
from dray.names import TaskId
from dray.node.agent.agent import Agent
from dray.node.runtime.interface import Runtime
from dray.node.runtime.processes import create_socket_in_netns
from dray.node.system.signals import cancel_and_discard
from dray.utils.http_client import Transport
from dray.utils.http_server import Request, Response, serve_request

DEBOUNCE_S: Final = 0.2
RETRY_INTERVAL_S: Final = 5.0
REQUEST_TIMEOUT_S: Final = 30.0  # for the request, the leader's response and sending it
CONNECTIONS_MAX: Final = 128  # of one container; more wait in the kernel's queue
_HEAD_BYTES_MAX: Final = 8_192
_PLAIN_BYTES_MAX: Final = 4 * METRICS_BYTES_MAX
_GZIP_WINDOW_BITS: Final = 31
_STATUS_BY_CODE: Final = {
    ErrorCode.NOT_FOUND: HTTPStatus.NOT_FOUND,
    ErrorCode.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
}

_Fetcher: TypeAlias = Callable[[str], Awaitable[MetricsDocument]]


class MetricsEndpoints:
    """Keeps a listening socket in each container that may read metrics."""

    def __init__(
        self,
        agent: Agent,
        runtime: Runtime,
        fetch: Callable[[TaskId, str], Awaitable[MetricsDocument]],
        clock: Clock,
        log: Logger,
    ) -> None:
        """Prepare the endpoints; `fetch` asks the leader for a path on behalf of a task."""
        self._agent = agent
        self._runtime = runtime
        self._fetch = fetch
        self._clock = clock
        self._log = log

    async def run(self) -> None:
        """Follow the node's tasks until cancelled."""
        servers: dict[tuple[TaskId, str, float], asyncio.Task[None]] = {}
        version = -1
        async with asyncio.TaskGroup() as group:
            while True:
                version = await self._agent.tasks.changed.wait(version)
                readers = self._find_readers()
                for ended in servers.keys() - readers:
                    servers.pop(ended).cancel()
                for reader in readers - servers.keys():
                    servers[reader] = group.create_task(self._serve(*reader[:2]), name="metrics")
                await self._clock.sleep(DEBOUNCE_S)

    def _find_readers(self) -> set[tuple[TaskId, str, float]]:
        """Return the task, id and start of the running containers that may read metrics."""
        assigned = self._agent.assigned
        if assigned is None:
            return set()
        return {
            (task_id, container_id, self._agent.tasks.states[task_id].started_unix_s)
            for task_id, container_id in self._agent.container_ids.items()
            if (task := assigned.tasks.get(task_id)) is not None
            and (template := assigned.get_spec_entry(task).template).container.read_metrics
            and template.network_mode is NetworkMode.CLUSTER  # others share their loopback
        }

    async def _serve(self, task_id: TaskId, container_id: str) -> None:
        last_problem = ""
        while True:
            try:
                with await self._create_socket(container_id) as listener:
                    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    listener.bind(("127.0.0.1", METRICS_ENDPOINT_PORT))
                    listener.listen(socket.SOMAXCONN)
                    await serve_requests(listener, lambda path: self._fetch(task_id, path))
            except (DrayError, OSError) as error:
                if str(error) != last_problem:
                    last_problem = str(error)
                    self._log.warning(
                        "cannot serve metrics in a container", task_id=task_id, error=last_problem
                    )
            await self._clock.sleep(RETRY_INTERVAL_S)

    async def _create_socket(self, container_id: str) -> socket.socket:
        container = await self._runtime.inspect(container_id)
        created = await create_socket_in_netns(container, socket.AF_INET) if container else None
        if created is None:
            raise Unavailable("cannot enter its network namespace")
        return created


async def serve_requests(listener: socket.socket, fetch: _Fetcher) -> None:
    """Answer one HTTP request on each connection to a listening socket, until cancelled."""
    listener.setblocking(False)
    vacancies = asyncio.Semaphore(CONNECTIONS_MAX)
    handlers: set[asyncio.Task[None]] = set()
    try:
        while True:
            await vacancies.acquire()
            client, _ = await asyncio.get_running_loop().sock_accept(listener)

            def release(task: asyncio.Task[None], client: socket.socket = client) -> None:
                client.close()
                handlers.discard(task)
                vacancies.release()

            handler = asyncio.create_task(_serve_connection(client, fetch), name="scrape")
            handler.add_done_callback(release)
            handlers.add(handler)
    finally:
        await cancel_and_discard(*handlers)


async def _serve_connection(client: socket.socket, fetch: _Fetcher) -> None:
    await serve_request(
        Transport.from_socket(client, _HEAD_BYTES_MAX),
        lambda request: _build_response(request, fetch),
        timeout_s=REQUEST_TIMEOUT_S,
        head_bytes_max=_HEAD_BYTES_MAX,
        reject=_build_error,
    )


async def _build_response(request: Request, fetch: _Fetcher) -> Response:
    if request.method != b"GET":
        return Response(HTTPStatus.METHOD_NOT_ALLOWED, [("Allow", "GET")], b"")
    path = urllib.parse.unquote(request.target.partition(b"?")[0])
    try:
        document = await fetch(path)
        headers = [("Content-Type", document.content_type)]
        if any(name == b"accept-encoding" and b"gzip" in value for name, value in request.headers):
            return Response(
                HTTPStatus.OK, [*headers, ("Content-Encoding", "gzip")], document.compressed
            )
        return Response(
            HTTPStatus.OK, headers, await asyncio.to_thread(_decompress, document.compressed)
        )
    except DrayError as error:
        status = _STATUS_BY_CODE.get(error.code, HTTPStatus.SERVICE_UNAVAILABLE)
        return _build_error(status, error.message)


def _build_error(status: HTTPStatus, message: str = "") -> Response:
    body = f"{message or status.phrase}\n".encode()
    return Response(status, [("Content-Type", "text/plain; charset=utf-8")], body)


def _decompress(compressed: bytes) -> bytes:
    decompressor = zlib.decompressobj(_GZIP_WINDOW_BITS)
    try:
        plain = decompressor.decompress(compressed, _PLAIN_BYTES_MAX)
    except zlib.error as error:
        raise Unavailable(f"the response is damaged: {error}") from error
    if not decompressor.eof:
        raise ResourceExhausted("the response is too large; send Accept-Encoding: gzip")
    return plain
