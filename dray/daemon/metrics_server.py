"""Serves Prometheus metrics over HTTP.

The client library takes 3 MB, so it is imported on the first request.
"""

from __future__ import annotations

import os
import select
import socket
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from dray.addresses import HostPort
from dray.errors import FailedPrecondition

if TYPE_CHECKING:
    from socketserver import BaseServer

    from prometheus_client.registry import Collector


LISTEN_BACKLOG: Final = 5  # connections that are not accepted yet
STOP_TIMEOUT_S: Final = 5.0
REQUEST_TIMEOUT_S: Final = 10.0  # for a client to send its request


class MetricsServer:
    """Serves metrics in a thread."""

    def __init__(self, make: Callable[[], Collector], address: HostPort) -> None:
        """Serve the metrics that `make` returns at this address, once started.

        Args:
            make: Called once, by the first request, in the server's thread.
            address: Where to listen.
        """
        self._make_collector = make
        self._address = address
        self._stop_thread: Callable[[], None] | None = None

    def start(self) -> None:
        """Listen. Blocks for a moment.

        Raises:
            FailedPrecondition: The address is taken.
        """
        host, port = self._address.host, self._address.port
        try:
            family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
            is_dual_stack = (
                family == socket.AF_INET6 and host == "::" and socket.has_dualstack_ipv6()
            )
            listener = socket.create_server(
                (host, port), family=family, backlog=LISTEN_BACKLOG, dualstack_ipv6=is_dual_stack
            )
        except OSError as error:
            raise FailedPrecondition(
                f"cannot listen on {self._address} for metrics: {error.strerror}",
                hint="choose another address with --metrics-listen",
            ) from error
        stop_read_fd, stop_write_fd = os.pipe()
        thread = threading.Thread(target=self._serve, args=(listener, stop_read_fd), name="metrics")
        thread.daemon = True
        thread.start()

        def stop() -> None:
            os.close(stop_write_fd)
            thread.join(STOP_TIMEOUT_S)

        self._stop_thread = stop

    def stop(self) -> None:
        """Stop serving; calling it twice is harmless. Blocks while a request is answered."""
        if self._stop_thread is not None:
            self._stop_thread()
            self._stop_thread = None

    def _serve(self, listener: socket.socket, stop_read_fd: int) -> None:
        """Serve requests until the write end of the pipe is closed."""
        with listener, open(stop_read_fd, "rb"):
            server = None
            while stop_read_fd not in select.select([listener.fileno(), stop_read_fd], [], [])[0]:
                server = server or _create_server(listener, self._make_collector())
                server.handle_request()


def _create_server(listener: socket.socket, metrics: Collector) -> BaseServer:
    """Return a WSGI server for a socket that is already listening."""
    from socketserver import ThreadingMixIn
    from wsgiref.simple_server import WSGIRequestHandler, WSGIServer  # noqa: TID251 - a WSGI app

    from prometheus_client import CollectorRegistry, make_wsgi_app

    class Handler(WSGIRequestHandler):
        def log_message(self, format: str, *args: object) -> None:
            """Log nothing."""

    class Server(ThreadingMixIn, WSGIServer):
        daemon_threads = True

    Handler.timeout = REQUEST_TIMEOUT_S
    registry = CollectorRegistry(auto_describe=False)
    registry.register(metrics)
    host, port = listener.getsockname()[:2]
    server = Server((host, port), Handler, bind_and_activate=False)
    server.socket.close()
    server.socket = listener
    server.server_name, server.server_port = host, port
    server.setup_environ()
    server.set_app(make_wsgi_app(registry))
    return server
