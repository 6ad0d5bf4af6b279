"""A Docker Engine whose responses come from a function, served to the SDK over socket pairs."""

from __future__ import annotations

import contextlib
import json
import re
import socket
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler
from typing import Any


@dataclass(frozen=True)
class Response:
    """A status with a body: bytes as they are, an iterator as chunks, anything else as JSON.

    An iterator that raises an OSError ends the connection in the middle of the body.
    """

    body: Any
    status: int = 200


class ScriptedEngine:
    """Responds to `/version` itself, and passes other requests on without their version prefix.

    Attributes:
        api_versions: The version prefixes of those requests.
        open_connections: How many connections the client has not released.
    """

    def __init__(
        self, respond: Callable[[str, str, bytes], Response], api_version: str = "1.48"
    ) -> None:
        """Call `respond` with the method, URI and body of each request."""
        self._respond = respond
        self._api_version = api_version
        self.api_versions: set[str] = set()
        self.open_connections = 0

    @contextlib.contextmanager
    def dial(self, *_address: str) -> Iterator[socket.socket]:
        """Yield a connection that a thread serves until it is closed."""
        client, server = socket.socketpair()
        thread = threading.Thread(target=self._serve, args=(server,))
        thread.start()
        self.open_connections += 1
        try:
            with client:
                yield client
        finally:
            thread.join()
            self.open_connections -= 1

    def respond(self, method: str, uri: str, body: bytes) -> Response:
        """Return the response to a request."""
        if uri == "/version":
            return Response({"ApiVersion": self._api_version})
        versioned = re.fullmatch(r"/v([\d.]+)(/.*)", uri)
        assert versioned, uri
        self.api_versions.add(versioned[1])
        return self._respond(method, versioned[2], body)

    def _serve(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            _Handler(connection, "", self)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Any

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        response = self.server.respond(self.command, self.path, body)
        head = f"HTTP/1.1 {response.status} Status\r\n".encode()
        if isinstance(response.body, Iterator):
            self.wfile.write(head + b"Transfer-Encoding: chunked\r\n\r\n")
            for chunk in response.body:
                self.wfile.write(b"%x\r\n%s\r\n" % (len(chunk), chunk))
            self.wfile.write(b"0\r\n\r\n")
            return
        is_raw = isinstance(response.body, bytes)
        content = response.body if is_raw else json.dumps(response.body).encode()
        self.wfile.write(head + b"Content-Length: %d\r\n\r\n%s" % (len(content), content))

    do_POST = do_DELETE = do_GET
