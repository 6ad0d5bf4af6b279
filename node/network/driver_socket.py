"""Serves the socket on which the Docker Engine finds the network driver `dray`."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, TypeAlias

from dray.errors import DrayError, Unavailable
from dray.names import GUEST_DRIVER
from dray.utils.http_client import Transport
from dray.utils.http_server import Request, Response, serve_request
from dray.utils.timeouts import cancel_and_wait

SOCKET_PATH: Final = Path("/run/docker/plugins", f"{GUEST_DRIVER}.sock")  # fixed in the engine
REQUEST_BYTES_MAX: Final = 16 * 2**20  # it lists every published port of a container
REQUEST_TIMEOUT_S: Final = 120.0
_HANDSHAKE: Final[dict[str, dict[str, Any]]] = {
    "/Plugin.Activate": {"Implements": ["NetworkDriver"]},
    "/NetworkDriver.GetCapabilities": {"Scope": "local", "ConnectivityScope": "global"},
}
_CALLS: Final = frozenset(
    f"/NetworkDriver.{call}"
    for call in (
        "CreateNetwork", "DeleteNetwork", "CreateEndpoint", "DeleteEndpoint", "EndpointOperInfo",
        "Join", "Leave", "DiscoverNew", "DiscoverDelete", "ProgramExternalConnectivity",
        "RevokeExternalConnectivity",
    )
)  # fmt: skip

DriverCall: TypeAlias = Callable[[str, Any], Awaitable[dict[str, Any]]]
"""Returns the response to a call of the driver, given its name and its request."""


@contextlib.asynccontextmanager
async def serve_driver(respond: DriverCall, path: Path = SOCKET_PATH) -> AsyncIterator[None]:
    """Serve the driver, to root only, until the block ends.

    Raises:
        Unavailable: The socket cannot be created.
    """
    handlers: set[asyncio.Task[None]] = set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            await serve_request(
                Transport.from_streams(reader, writer),
                lambda request: _respond(request, respond),
                timeout_s=REQUEST_TIMEOUT_S,
            )

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        handler = asyncio.create_task(serve(reader, writer), name="network driver")
        handlers.add(handler)
        handler.add_done_callback(handlers.discard)

    try:
        await asyncio.to_thread(path.parent.mkdir, 0o700, parents=True, exist_ok=True)
        server = await asyncio.start_unix_server(accept, path, start_serving=False)
        await asyncio.to_thread(path.chmod, 0o600)
    except OSError as error:
        raise Unavailable(f"cannot listen on {path}: {error.strerror}") from error
    try:
        await server.start_serving()
        yield
    finally:
        server.close()
        await cancel_and_wait(*handlers)


async def _respond(request: Request, respond: DriverCall) -> Response:
    target = request.target.decode()
    body = b"".join([chunk async for chunk in request.chunks(REQUEST_BYTES_MAX)])
    if target in _HANDSHAKE:
        response = _HANDSHAKE[target]
    elif target not in _CALLS:
        return Response(HTTPStatus.NOT_FOUND)
    else:
        try:
            response = await respond(target.partition(".")[2], json.loads(body))
        except (DrayError, OSError) as error:
            response = {"Err": f"dray: {error}"}
        except ValueError, KeyError, TypeError, AttributeError:
            response = {"Err": "dray: the request is malformed"}
    return Response(HTTPStatus.OK, body=json.dumps(response).encode())
