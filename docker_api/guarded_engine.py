"""Enforces a caller's engine access on everything that is sent to the engine for that caller."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from typing import Final

from dray.docker_api.core.engine_reads import is_engine_read
from dray.docker_api.engine import EngineProxy, EngineReply
from dray.docker_api.incoming import IncomingRequest
from dray.errors import PermissionDenied, Unavailable
from dray.views import EngineAccess

__all__ = ["GuardedEngine"]

_NO_ACCESS_MESSAGE: Final = "a tenant has no access to the Docker Engine"
_READ_HEADERS: Final = ("accept", "connection", "user-agent")


class GuardedEngine:
    """The engine as one caller sees it. Without access, handlers see a host without an engine."""

    def __init__(self, engine: EngineProxy, get_access: Callable[[], EngineAccess]) -> None:
        """Check each request against the access that `get_access` returns at that moment."""
        self._engine = engine
        self._get_access = get_access

    @property
    def is_hidden(self) -> bool:
        """Whether the caller has no access at all."""
        return self._get_access() is EngineAccess.NONE

    async def proxy_request(
        self, request: IncomingRequest, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> bool:
        """Proxy a request; return whether the client's connection can have another one.

        Raises:
            PermissionDenied: The caller may not send it.
        """
        if self.is_hidden:
            raise PermissionDenied(_NO_ACCESS_MESSAGE, hint="use `docker service` or `dray`")
        if self._get_access() is EngineAccess.FULL:
            return await self._engine.proxy_request(request, reader, writer)
        self._check(request.method, request.uri)
        # The engine could take any other byte from the client for a second, unchecked request.
        await request.read_body(reader, writer)
        request.strip_to_head(_READ_HEADERS)
        return await self._engine.proxy_request(request, reader, writer, may_tunnel=False)

    async def request(self, method: str, uri: str) -> EngineReply:
        """Send a handler's request, whose URI may be the caller's."""
        self._check(method, uri)
        return await self._engine.request(method, uri)

    def stream_lines(self, uri: str) -> AsyncGenerator[bytes, None]:
        """Return the lines of a stream."""
        self._check("GET", uri)
        return self._engine.stream_lines(uri)

    def _check(self, method: str, uri: str) -> None:
        if self.is_hidden:
            raise Unavailable(_NO_ACCESS_MESSAGE)
        if self._get_access() is EngineAccess.READ and not is_engine_read(method, uri):
            raise PermissionDenied(
                "this socket is read-only: it returns only the engine's metadata and logs",
                hint="other calls need a deployer or an admin, and a socket without `:ro`",
            )
