"""Serves Docker's API on a Unix socket: each request goes to the cluster or to the engine."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Final, TypeAlias
from urllib.parse import quote

from dray.clock import Clock
from dray.docker_api.cluster import CachedCluster
from dray.docker_api.container_mirror import ContainerMirror
from dray.docker_api.core.container_names import (
    add_dray_name_filters,
    drop_keepers,
    may_list_keepers,
)
from dray.docker_api.core.discovery.callers import ContainerScope
from dray.docker_api.core.routes import ClusterEndpoint, Route, route_request
from dray.docker_api.core.values import get_http_status
from dray.docker_api.discovery import DiscoveryHandlers, is_discovery_request
from dray.docker_api.engine import EngineProxy
from dray.docker_api.events import EventsHandler
from dray.docker_api.gate import AccessGate, GuardedEngine
from dray.docker_api.logs import LogHandlers
from dray.docker_api.named_containers import NamedContainerHandlers
from dray.docker_api.reads import ReadHandlers
from dray.docker_api.wire import (
    CHUNK_BYTES,
    HandlerResult,
    IncomingRequest,
    MalformedRequest,
    Reply,
    drain_client,
    error_reply,
    json_reply,
    reject_malformed_request,
    send_response,
)
from dray.docker_api.writes import WriteHandlers
from dray.errors import DrayError, PermissionDenied
from dray.utils.timeouts import cancel_and_wait
from dray.views import EngineAccess

CONNECTIONS_MAX: Final = 1_000
_ReadHandler: TypeAlias = Callable[[Route], Awaitable[HandlerResult]]
_WriteHandler: TypeAlias = Callable[[Route, bytes, str], Awaitable[HandlerResult]]


class DockerApi:
    """The API of one cluster and one engine."""

    def __init__(
        self,
        cluster: CachedCluster,
        engine: EngineProxy,
        clock: Clock,
        *,
        gate: AccessGate | None,
        is_read_only: bool = False,
        scope: ContainerScope = ContainerScope.BY_CLIENT,
        mirror_path: Path | None = None,
    ) -> None:
        """Serve the cluster and the engine to one caller.

        Args:
            cluster: The cluster, with the caller's credentials.
            gate: Limits the caller's access to the engine; None: only `is_read_only` does.
            is_read_only: Reject all writes, and all reads of the engine's files.
            mirror_path: Where the last known containers of all nodes are kept.
        """
        self._gate = gate
        self._engine = GuardedEngine(engine, self._get_engine_access)
        self._scope = scope
        self._mirror = ContainerMirror(cluster, clock, mirror_path)
        self._discovery = DiscoveryHandlers(self._mirror, self._engine, clock)
        self._named = NamedContainerHandlers(cluster, self._mirror, self._engine)
        self._events = EventsHandler(cluster, self._engine, clock)
        reads = self._reads = ReadHandlers(cluster, self._engine, clock)
        logs = LogHandlers(cluster, reads, clock)
        self._is_read_only = is_read_only
        writes = WriteHandlers(cluster, reads, clock)
        self._write_handlers: Mapping[ClusterEndpoint, _WriteHandler] = {
            ClusterEndpoint.NODE_UPDATE: writes.update_node,
            ClusterEndpoint.NODE_REMOVE: writes.remove_node,
            ClusterEndpoint.SERVICE_CREATE: writes.create_service,
            ClusterEndpoint.SERVICE_UPDATE: writes.update_service,
            ClusterEndpoint.SERVICE_REMOVE: writes.remove_service,
            ClusterEndpoint.NETWORK_CREATE: writes.create_network,
            ClusterEndpoint.NETWORK_REMOVE: writes.remove_network,
            ClusterEndpoint.SECRET_CREATE: writes.create_secret,
            ClusterEndpoint.SECRET_UPDATE: writes.update_secret,
            ClusterEndpoint.SECRET_REMOVE: writes.remove_secret,
            ClusterEndpoint.CONFIG_CREATE: writes.create_config,
            ClusterEndpoint.CONFIG_UPDATE: writes.update_config,
            ClusterEndpoint.CONFIG_REMOVE: writes.remove_config,
        }
        self._read_handlers: Mapping[ClusterEndpoint, _ReadHandler] = {
            ClusterEndpoint.PING: reads.ping,
            ClusterEndpoint.VERSION: reads.version,
            ClusterEndpoint.INFO: reads.info,
            ClusterEndpoint.EVENTS: self._events.stream,
            ClusterEndpoint.SWARM: reads.inspect_swarm,
            ClusterEndpoint.NODES: reads.list_nodes,
            ClusterEndpoint.NODE: reads.inspect_node,
            ClusterEndpoint.SERVICES: reads.list_services,
            ClusterEndpoint.SERVICE: reads.inspect_service,
            ClusterEndpoint.SERVICE_LOGS: logs.service_logs,
            ClusterEndpoint.TASKS: reads.list_tasks,
            ClusterEndpoint.TASK: reads.inspect_task,
            ClusterEndpoint.TASK_LOGS: logs.task_logs,
            ClusterEndpoint.NETWORKS: reads.list_networks,
            ClusterEndpoint.NETWORK: reads.inspect_network,
            ClusterEndpoint.SECRETS: reads.list_secrets,
            ClusterEndpoint.SECRET: reads.inspect_secret,
            ClusterEndpoint.CONFIGS: reads.list_configs,
            ClusterEndpoint.CONFIG: reads.inspect_config,
        }
        self._connection_tasks: set[asyncio.Task[None]] = set()

    async def serve(self, listener: socket.socket) -> None:
        """Serve until cancelled; then all connections end."""
        server = await asyncio.start_unix_server(
            self.handle_connection, sock=listener, limit=CHUNK_BYTES
        )
        try:
            await server.serve_forever()
        finally:
            server.close()
            await self.close_connections()

    @property
    def is_idle(self) -> bool:
        """Whether no client is connected."""
        return not self._connection_tasks

    async def close_connections(self) -> None:
        """End all connections."""
        await cancel_and_wait(*self._connection_tasks)
        await self._mirror.close()
        if self._gate is not None:
            await self._gate.close()

    def _get_engine_access(self) -> EngineAccess:
        access = (self._gate.access or EngineAccess.NONE) if self._gate else EngineAccess.FULL
        return EngineAccess.READ if self._is_read_only and access is EngineAccess.FULL else access

    async def handle_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Serve one connection."""
        task = asyncio.current_task()
        assert task is not None
        self._connection_tasks.add(task)
        try:
            if len(self._connection_tasks) <= CONNECTIONS_MAX:
                with contextlib.suppress(OSError):  # the client has gone
                    await self._serve_requests(reader, writer)
        except asyncio.CancelledError:
            return  # the server ends, or the client of a stream has gone
        finally:
            self._connection_tasks.discard(task)
            writer.close()

    async def _serve_requests(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Serve the requests of a keep-alive connection in turn."""
        leftover = b""
        while True:
            try:
                request = await IncomingRequest.read(reader, leftover)
            except MalformedRequest as error:
                await reject_malformed_request(writer, error)
                await drain_client(reader, writer)
                return
            if request is None:
                return
            if not await self._admit_and_serve(request, reader, writer):
                if not request.is_complete:
                    await drain_client(reader, writer)
                return
            leftover = request.trailing_data

    async def _admit_and_serve(
        self, request: IncomingRequest, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> bool:
        """Serve a request for as long as its caller keeps its access."""
        task = asyncio.current_task()
        assert task is not None

        def abort() -> None:
            writer.transport.abort()  # closing would wait for a client that does not read
            task.cancel()

        async with contextlib.AsyncExitStack() as stack:
            if self._gate is not None:
                try:
                    await stack.enter_async_context(self._gate.admit(abort))
                except DrayError as error:
                    return await send_response(_error_response(error), request, reader, writer)
            return await self._serve_request(request, reader, writer)

    async def _serve_request(
        self, request: IncomingRequest, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> bool:
        """Serve a request; return whether the connection may have another one."""
        target = route_request(request.method, request.uri)
        try:
            if self._is_read_only and not _is_read_request(request):
                raise PermissionDenied("this socket is read-only")
            if response := await self._discover(target, request, reader, writer):
                return await send_response(response, request, reader, writer)
            is_root = self._get_engine_access() is EngineAccess.FULL
            if (
                is_root
                and (may_go_on := await self._named.serve(request, reader, writer)) is not None
            ):
                return may_go_on
            if target.endpoint is ClusterEndpoint.NETWORK_CONNECT:
                # The engine knows a network of the cluster by its name, but not by its id.
                if is_root and (network := await self._reads.find_network(target.object_name)):
                    name = quote(network.json["Name"], safe="")
                    request.change_uri(request.uri.replace(f"/{target.object_name}/", f"/{name}/"))
                return await self._engine.proxy_request(request, reader, writer)
            if target.endpoint is None and not target.unsupported_hint:
                request.change_uri(add_dray_name_filters(request.uri))
                if self._engine.is_hidden or not may_list_keepers(request.method, request.uri):
                    return await self._engine.proxy_request(request, reader, writer)
                await request.read_body(reader, writer)
                reply = await self._list_containers(request.uri)
                return await send_response(reply, request, reader, writer)
            body = await request.read_body(reader, writer)
            response = await self._dispatch(
                target, body, request.headers.get("x-registry-auth", "")
            )
            if response is None:
                return await self._engine.proxy_request(request, reader, writer)
        except DrayError as error:
            response = _error_response(error)
        return await send_response(response, request, reader, writer)

    async def _discover(
        self,
        target: Route,
        request: IncomingRequest,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> HandlerResult:
        """Serve a request about the containers of all nodes; None: it is another request."""
        if not self._scope.is_cluster_for(request.headers.get("user-agent", "")):
            return None
        if target.endpoint is ClusterEndpoint.EVENTS:
            await request.read_body(reader, writer)
            return await self._events.stream(target, self._discovery)
        if is_discovery_request(request.method, request.uri):
            await request.read_body(reader, writer)
            return await self._discovery.respond(request.uri)
        return None

    async def _list_containers(self, uri: str) -> Reply:
        reply = await self._engine.request("GET", uri)
        if reply.status != 200:
            return Reply(reply.body, reply.status)
        return json_reply(drop_keepers(reply.json() or []))

    async def _dispatch(self, target: Route, body: bytes, auth: str) -> HandlerResult:
        if target.endpoint is None:
            return error_reply(501, f"not supported by dray: {target.unsupported_hint}")
        if target.endpoint in self._read_handlers:
            return await self._read_handlers[target.endpoint](target)
        return await self._write_handlers[target.endpoint](target, body, auth)


async def reject_connection(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, error: DrayError
) -> None:
    """Respond to a connection's first request with an error, and close it."""
    try:
        with contextlib.suppress(OSError, MalformedRequest):  # the client is being rejected anyway
            if request := await IncomingRequest.read(reader, b""):
                await send_response(_error_response(error), request, reader, writer)
                if not request.is_complete:
                    await drain_client(reader, writer)
    finally:
        writer.close()


def _error_response(error: DrayError) -> Reply:
    return error_reply(get_http_status(error), str(error))


def _is_read_request(request: IncomingRequest) -> bool:
    """Return whether a request changes nothing; an upgraded one could write to a container."""
    return request.method in ("GET", "HEAD") and "upgrade" not in request.headers
