"""Forwards a local TCP port to a lab host, so that a test can use a client in its own process."""

from __future__ import annotations

import contextlib
import select
import socket
import socketserver
import threading
from collections.abc import Iterator
from pathlib import Path

from tests.lab.host import Host
from tests.lab.inside import setns


@contextlib.contextmanager
def forward_port(host: Host, port: int) -> Iterator[int]:
    """Yield a port of 127.0.0.1 that leads to a port of a host."""
    namespace, closing = Path(f"/proc/{host.lab.record().switch.pid}/ns/net"), threading.Event()

    def forward(client: socket.socket, *_: object) -> None:
        with namespace.open("rb") as file:
            setns(file.fileno(), "net")  # only this connection's thread
        with contextlib.suppress(OSError), socket.create_connection((host.address, port)) as server:
            peers = {client: server, server: client}
            while not closing.is_set():
                for source in select.select(list(peers), [], [], 0.5)[0]:
                    if not (data := source.recv(65_536)):
                        return
                    peers[source].sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), forward) as listener:
        thread = threading.Thread(target=listener.serve_forever)
        thread.start()
        try:
            yield listener.server_address[1]
        finally:
            closing.set()
            listener.shutdown()
            thread.join()
