"""Serves the node's health URL, in a process that keeps responding while the daemon restarts.

Otherwise an upgrade of dray would take working nodes out of their load balancer. The daemon writes
its verdict to a file, and the process exits when that file is removed or names another port. The
two may be different releases, so fields are only ever added to the file.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import sys
from http import HTTPStatus
from pathlib import Path
from typing import Final

from dray.node.guard.process import daemonize
from dray.node.system.files import lock_directory
from dray.utils.http_client import Transport
from dray.utils.http_server import Request, Response, serve_request

VERDICT_FILE: Final = "verdict.json"
REFRESH_INTERVAL_S: Final = 0.25
REQUEST_TIMEOUT_S: Final = 5.0
CONNECTIONS_MAX: Final = 256


def open_listener(port: int) -> socket.socket:
    """Listen on all addresses of the host."""
    if socket.has_dualstack_ipv6():
        return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("", port))


def _read_verdict(directory: Path, port: int) -> bool | None:
    """Return whether the node should get visitors; None: this server is no longer wanted."""
    try:
        verdict = json.loads((directory / VERDICT_FILE).read_bytes())
    except FileNotFoundError:
        return None
    return bool(verdict["is_passing"]) if verdict["port"] == port else None


async def _serve(listener: socket.socket, directory: Path, port: int) -> None:
    is_passing = await asyncio.to_thread(_read_verdict, directory, port)
    connections: list[asyncio.StreamWriter] = []

    async def respond(_: Request) -> Response:
        return Response(HTTPStatus.OK if is_passing else HTTPStatus.SERVICE_UNAVAILABLE)

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.append(writer)
        if len(connections) > CONNECTIONS_MAX:  # idle clients must not lock the balancer out
            connections.pop(0).close()
        with contextlib.closing(writer):
            transport = Transport.from_streams(reader, writer)
            await serve_request(transport, respond, timeout_s=REQUEST_TIMEOUT_S)
        if writer in connections:
            connections.remove(writer)

    with contextlib.closing(await asyncio.start_server(handle, sock=listener)):
        while is_passing is not None:
            await asyncio.sleep(REFRESH_INTERVAL_S)
            is_passing = await asyncio.to_thread(_read_verdict, directory, port)


def main(directory: Path, port: int) -> None:
    """Take the port's lock and listen, then serve in the background."""
    lock_directory(directory / str(port))
    listener = open_listener(port)
    daemonize()
    asyncio.run(_serve(listener, directory, port))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
