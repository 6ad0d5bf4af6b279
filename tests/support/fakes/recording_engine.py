"""A Docker Engine for tests of what stands before one: it answers little, and notes every byte."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

__all__ = ["ENGINE_VERSION", "EngineDouble"]

ENGINE_VERSION = "1.47"
UPGRADED = (
    b"HTTP/1.1 101 UPGRADED\r\nContent-Type: application/vnd.docker.raw-stream\r\n"
    b"Connection: Upgrade\r\nUpgrade: tcp\r\n\r\n"
)
HIJACKED = b"HTTP/1.1 200 OK\r\nContent-Type: application/vnd.docker.raw-stream\r\n\r\n"
ANSWERS: dict[str, Any] = {
    "/version": {"Version": "27.0.1", "ApiVersion": ENGINE_VERSION, "MinAPIVersion": "1.24"},
    "/info": {"ID": "engine", "Name": "n1", "Containers": 2, "Swarm": {"NodeID": ""}},
    "/networks": [{"Name": "bridge", "Id": "b" * 64, "Scope": "local", "Driver": "bridge"}],
    "/networks/bridge": {"Name": "bridge", "Id": "b" * 64, "Scope": "local", "Driver": "bridge"},
    "/containers/json": [],
}
EVENT = {"Type": "container", "Action": "start", "Actor": {"ID": "c1"}, "scope": "local"}


class EngineDouble:
    """The double.

    Attributes:
        path: Its socket.
        heads: The head of each request, as it came.
        received: What came behind the heads, by path.
        closed: Paths whose clients closed their side before they were answered to the end.
        reads: Cleared, it reads no body.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.heads: list[bytes] = []
        self.received: dict[str, bytearray] = {}
        self.closed: list[str] = []
        self.reads = asyncio.Event()
        self.reads.set()

    @contextlib.asynccontextmanager
    async def serving(self) -> AsyncIterator[EngineDouble]:
        """Serve while the block runs."""
        tasks: set[asyncio.Task[None]] = set()

        async def take(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.current_task()
            assert task is not None
            tasks.add(task)
            try:
                await self._answer(reader, writer)
            except OSError, asyncio.IncompleteReadError, asyncio.CancelledError:
                pass
            finally:
                tasks.discard(task)
                writer.close()

        server = await asyncio.start_unix_server(take, self.path, limit=1 << 20)
        try:
            yield self
        finally:
            server.close()
            for task in tasks:
                task.cancel()
            if tasks:
                await asyncio.wait(tasks)

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            head = await reader.readuntil(b"\r\n\r\n")
            self.heads.append(head)
            line, *lines = head.decode("latin-1").split("\r\n")
            method, uri, _ = line.split(" ")
            headers = {
                name.lower(): value.strip()
                for name, _, value in (line.partition(":") for line in lines if line)
            }
            path = uri.partition("?")[0]
            path = path if not path.startswith("/v1.") else "/" + path.split("/", 2)[2]
            body = self.received.setdefault(path, bytearray())
            await self.reads.wait()
            if "content-length" in headers:
                left = int(headers["content-length"])
                while left:
                    data = await reader.read(min(left, 65_536))
                    body += data
                    left -= len(data)
            elif headers.get("transfer-encoding") == "chunked":
                while size := int(await reader.readline(), 16):
                    body += (await reader.readexactly(size + 2))[:-2]
                await reader.readline()
            if not await self._reply(method, path, headers, reader, writer):
                return

    async def _reply(
        self,
        method: str,
        path: str,
        headers: dict[str, str],
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> bool:
        """Answer one request; return whether another one may come."""
        if path == "/_ping":
            version = f"Api-Version: {ENGINE_VERSION}\r\nOstype: linux\r\nSwarm: inactive\r\n"
            length = "Content-Length: 2\r\n\r\n"
            writer.write(f"HTTP/1.1 200 OK\r\n{version}{length}".encode())
            writer.write(b"" if method == "HEAD" else b"OK")
        elif path.endswith(("/attach", "/start")):  # it says back what it is told
            writer.write(UPGRADED if "upgrade" in headers else HIJACKED)
            while data := await reader.read(65_536):
                self.received[path] += data
                writer.write(data.upper())
            writer.write(b"BYE")
            return False
        elif path == "/events":
            writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
            data = json.dumps(EVENT).encode() + b"\n"
            writer.write(b"%x\r\n%s\r\n" % (len(data), data))
            if b"until=" in self.heads[-1]:
                writer.write(b"0\r\n\r\n")
            elif not await reader.read(1):
                self.closed.append(path)
            return False
        else:
            answer = ANSWERS.get(path, {"message": f"no such thing: {path}"})
            if path == "/networks" and b"label" in self.heads[-1].split(b"\r\n")[0]:
                answer = []
            text = json.dumps(answer).encode()
            status = b"200 OK" if path in ANSWERS else b"404 Not Found"
            writer.write(b"HTTP/1.1 %s\r\nContent-Type: application/json\r\n" % status)
            writer.write(b"Content-Length: %d\r\n\r\n%s" % (len(text), text))
        await writer.drain()
        return headers.get("connection") != "close"
