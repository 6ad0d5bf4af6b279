"""The shop's customers: they hold connections, write, read, and record what happens to them.

They run as one process on the lab's switch, outside the cluster.
"""

from __future__ import annotations

import contextlib
import hashlib
import http.client
import itertools
import json
import random
import socket
import ssl
import struct
import sys
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from benchmarks.soak.history import Failure, Progress, Read, Recorder, RouteProbe, Write, to_ranges
from benchmarks.soak.timeline import PROXY, REPLICATED

DOMAIN: Final = "shop.test"
DB_PASSWORD: Final = "soak"
TIMEOUT_S: Final = 15.0
REQUEST_INTERVAL_S: Final = 0.4
READ_INTERVAL_S: Final = 5.0
PROGRESS_INTERVAL_S: Final = 2.0
PROBE_INTERVAL_S: Final = 2.0

_keys: Final = {store: itertools.count(1) for store in ("db", "redis", REPLICATED)}


class BadResponse(Exception):
    """The server responded with an error."""


class Client:
    """Sends requests over one connection until it fails, then connects through another host."""

    service: str
    port: int
    needs: tuple[str, ...] = ()

    def __init__(self, name: str, recorder: Recorder, ca_file: str) -> None:
        self.name = name
        self.recorder = recorder
        self.ca_file = ca_file
        self.task = ""
        self._progress_at = 0.0

    def open(self, connection: socket.socket) -> None:
        """Start a session on a new connection."""
        raise NotImplementedError

    def request(self) -> None:
        """Send one request, and record its result."""
        raise NotImplementedError

    def close(self) -> None:
        """Release what `open` holds besides the socket."""

    def run(self, hosts: Mapping[str, str], rng: random.Random) -> None:
        """Send requests forever."""
        while True:
            entry = rng.choice(sorted(hosts))
            self._hold_connection(entry, hosts[entry])
            time.sleep(REQUEST_INTERVAL_S)

    def _hold_connection(self, entry: str, address: str) -> None:
        since, is_established = time.time(), False
        try:
            with socket.create_connection((address, self.port), TIMEOUT_S) as connection:
                self.open(connection)
                while True:
                    self.request()
                    # Requests through the proxy share no connection with the application.
                    since, is_established = time.time(), self.service != PROXY
                    if since - self._progress_at > PROGRESS_INTERVAL_S:
                        self._progress_at = since
                        self.recorder.add(Progress(since, self.name))
                    time.sleep(REQUEST_INTERVAL_S)
        except (OSError, http.client.HTTPException, BadResponse) as error:
            details = (repr(error)[:200], is_established, self.task, self.needs)
            self.recorder.add(Failure(since, time.time(), self.name, self.service, entry, *details))
        finally:
            self.close()


class StoreClient(Client):
    """Writes keys to a store, and reads all of them back every few seconds."""

    _read_at = 0.0

    def write(self, key: int) -> None:
        """Store a key durably."""
        raise NotImplementedError

    def read(self) -> list[int]:
        """Return all keys."""
        raise NotImplementedError

    def open(self, connection: socket.socket) -> None:
        """Buffer the connection."""
        self._send = connection.sendall
        self._input = connection.makefile("rb")

    def close(self) -> None:
        """Drop the buffer, which keeps the socket open."""
        self.__dict__.pop("_input", None)

    def request(self) -> None:
        """Write a key, and read all keys if that is due."""
        key = next(_keys[self.service])
        self.write(key)
        start = time.time()
        self.recorder.add(Write(start, self.service, key))
        if start - self._read_at > READ_INTERVAL_S:
            ranges = to_ranges(self.read())
            self._read_at = time.time()
            self.recorder.add(Read(start, self._read_at, self.service, ranges))

    def _receive(self, count: int) -> bytes:
        data = self._input.read(count)
        if len(data) < count:
            raise ConnectionError("closed by the server")
        return data


class PostgresClient(StoreClient):
    """Speaks the simple query protocol of PostgreSQL."""

    service, port, needs = "db", 5432, ("db",)

    def open(self, connection: socket.socket) -> None:
        """Log in."""
        super().open(connection)
        self._exchange(b"", struct.pack("!I", 3 << 16) + b"user\0shop\0\0")

    def write(self, key: int) -> None:
        """Insert an order."""
        self._exchange(b"Q", b"insert into orders (id) values (%d)\0" % key)

    def read(self) -> list[int]:
        """Return the ids of all orders."""
        return self._exchange(b"Q", b"select id from orders\0")

    def _exchange(self, tag: bytes, body: bytes) -> list[int]:
        """Send a message, and return the first column of the rows until the server is ready."""
        self._send(tag + struct.pack("!I", len(body) + 4) + body)
        rows = []
        while True:
            tag, length = struct.unpack("!cI", self._receive(5))
            body = self._receive(length - 4)
            if tag == b"R" and body[:4] == struct.pack("!I", 5):
                digest = _md5(_md5(f"{DB_PASSWORD}shop".encode()) + body[4:])
                return self._exchange(b"p", b"md5" + digest + b"\0")
            if tag == b"E":
                raise BadResponse(body.replace(b"\0", b" ").decode(errors="replace"))
            if tag == b"D":
                rows.append(int(body[6:]))
            if tag == b"Z":
                return rows


def _md5(data: bytes) -> bytes:
    return hashlib.md5(data, usedforsecurity=False).hexdigest().encode()


class RedisClient(StoreClient):
    """Speaks the inline protocol of Redis."""

    service, port, needs = "redis", 6379, ("redis",)

    def write(self, key: int) -> None:
        """Add the key to a set."""
        self._send(b"SADD ledger %d\r\n" % key)
        self._receive_number(b":")

    def read(self) -> list[int]:
        """Return the members of the set."""
        self._send(b"SMEMBERS ledger\r\n")
        count = self._receive_number(b"*")
        return [int(self._receive(self._receive_number(b"$") + 2)) for _ in range(count)]

    def _receive_number(self, prefix: bytes) -> int:
        line = self._input.readline()
        if not line.endswith(b"\n"):
            raise ConnectionError("closed by the server")
        if not line.startswith(prefix):
            raise BadResponse(line.decode(errors="replace"))
        return int(line[1:])


class CartClient(RedisClient):
    """Uses the Redis on a replicated volume."""

    service, port, needs = REPLICATED, 6380, (REPLICATED,)


class WebClient(Client):
    """Keeps a connection to one replica of `web`, through its published port."""

    service, port = "web", 8000
    _http: http.client.HTTPConnection | None = None

    def open(self, connection: socket.socket) -> None:
        """Speak HTTP on the connection."""
        self._http = http.client.HTTPConnection(DOMAIN)
        self._http.auto_open = False
        self._http.sock = connection

    def close(self) -> None:
        """Close the HTTP connection."""
        if self._http is not None:
            self._http.close()

    def request(self) -> None:
        """Ask for a page that needs no database."""
        self.task = self.fetch("GET", "/version")["task"]

    def fetch(self, method: str, path: str) -> dict[str, Any]:
        """Return the JSON of a response with status 200."""
        assert self._http is not None
        self._http.request(method, path)
        response = self._http.getresponse()
        body = response.read()
        if response.status != http.client.OK:
            raise BadResponse(f"HTTP {response.status} {body[:150].decode(errors='replace')}")
        return json.loads(body)


class PageClient(WebClient):
    """A browser: HTTPS through a proxy and nginx, with a verified certificate."""

    service, port = PROXY, 443

    def open(self, connection: socket.socket) -> None:
        """Shake hands."""
        self._peer = connection.getpeername()
        context = ssl.create_default_context(cafile=self.ca_file)
        super().open(context.wrap_socket(connection, server_hostname=DOMAIN))

    def fetch(self, method: str, path: str) -> dict[str, Any]:
        """Retry once if the proxy closed an idle connection, as it may on a reload."""
        try:
            return super().fetch(method, path)
        except ConnectionError, ssl.SSLEOFError, http.client.NotConnected:
            self.close()
            self.open(socket.create_connection(self._peer, TIMEOUT_S))
            return super().fetch(method, path)


class OrderClient(PageClient):
    """A browser that places an order, and loads the page that counts the orders."""

    needs = ("db", "redis")

    def request(self) -> None:
        """Write to the database and read from it, over HTTPS."""
        key = next(_keys["db"])
        self.fetch("PUT", f"/orders/{key}")
        self.recorder.add(Write(time.time(), "db", key))
        if not self.fetch("GET", "/")["orders"]:
            raise BadResponse("the page shows no orders")
        time.sleep(REQUEST_INTERVAL_S)  # each order opens three connections to the database


CLIENTS: Final = {
    **{f"postgres-{number}": PostgresClient for number in (1, 2)},
    **{f"redis-{number}": RedisClient for number in (1, 2)},
    **{f"web-{number}": WebClient for number in (1, 2, 3)},
    "cart": CartClient,
    "https-page": PageClient,
    "https-order": OrderClient,
}


def probe_route(recorder: Recorder, ca_file: str, host: str, address: str) -> None:
    """Record forever which version of the route one proxy serves. Failures are the clients' job."""
    context = ssl.create_default_context(cafile=ca_file)
    while True:
        start = time.time()
        with (
            contextlib.suppress(OSError, http.client.HTTPException),
            socket.create_connection((address, PageClient.port), TIMEOUT_S) as plain,
            contextlib.closing(http.client.HTTPConnection(DOMAIN)) as connection,
        ):
            connection.sock = context.wrap_socket(plain, server_hostname=DOMAIN)
            connection.request("GET", "/healthz")
            with connection.getresponse() as response:
                if response.status == http.client.OK:
                    route = response.getheader("X-Route", "")
                    recorder.add(RouteProbe(start, time.time(), host, route))
        time.sleep(PROBE_INTERVAL_S)


def main(history: str, ca_file: str, seed: str, hosts_json: str) -> None:
    """Run all clients until the process is terminated."""
    for name, kind in CLIENTS.items():
        client = kind(name, Recorder(Path(history)), ca_file)
        arguments = (json.loads(hosts_json), random.Random(f"{seed} {name}"))
        threading.Thread(target=client.run, args=arguments, name=name).start()
    for host, address in json.loads(hosts_json).items():
        arguments = (Recorder(Path(history)), ca_file, host, address)
        threading.Thread(target=probe_route, args=arguments, name=f"route-{host}").start()


if __name__ == "__main__":
    main(*sys.argv[1:])
