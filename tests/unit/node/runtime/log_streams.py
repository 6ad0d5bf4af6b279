"""Builds the engine's log frames, and serves them from a fake engine."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

import h11

from dray.node.runtime.docker.http import CHUNK_BYTES_MAX, EngineStream
from dray.node.runtime.docker.streams import open_logs
from dray.node.runtime.interface import LogChunk, LogQuery

NS = 1_704_067_200_000_000_000


def stream(*pieces: bytes, headers: Mapping[str, str] | None = None) -> EngineStream:
    """Return a stream whose body has arrived in these pieces, and then ended."""
    reader = asyncio.StreamReader(limit=CHUNK_BYTES_MAX)
    for piece in pieces:
        reader.feed_data(piece)
    reader.feed_eof()
    return stream_from(reader, headers)


def stream_from(
    reader: asyncio.StreamReader, headers: Mapping[str, str] | None = None
) -> EngineStream:
    """Return a response with status 200 whose body comes from a reader."""
    parser = h11.Connection(h11.CLIENT)
    parser.send(h11.Request(method="GET", target="/", headers=[("Host", "docker")]))
    fields = "".join(f"{name}: {value}\r\n" for name, value in (headers or {}).items())
    parser.receive_data(f"HTTP/1.1 200 OK\r\n{fields}\r\n".encode())
    return EngineStream(parser.next_event(), parser, reader, writer=None)  # nothing is sent


def frame(number: int, payload: bytes) -> bytes:
    """Return one frame of Docker's multiplexed output."""
    return bytes([number, 0, 0, 0]) + len(payload).to_bytes(4, "big") + payload


def format_time(number: int) -> str:
    """Return the time of a numbered line."""
    return f"2024-01-01T00:00:00.{number:09d}Z"


def frames(*numbers: int, text: str = "{}\n") -> bytes:
    """Return numbered lines as the engine sends them."""
    return b"".join(frame(1, f"{format_time(n)} {text.format(n)}".encode()) for n in numbers)


def records(*numbers: int, text: str = "{}\n") -> bytes:
    """Return numbered lines as a file has them."""
    fields = ({"log": text.format(n), "stream": "stdout", "time": format_time(n)} for n in numbers)
    return "".join(json.dumps(item, separators=(",", ":")) + "\n" for item in fields).encode()


class Engine:
    """A client whose only container has a log in a directory."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / "c-json.log"
        self.response = b""
        self.is_tty = False
        self.status = 200

    async def call(self, *_: object) -> dict[str, object]:
        """Inspect the container."""
        config = {"LogConfig": {"Type": "json-file"}}
        return {"Config": {"Tty": self.is_tty}, "HostConfig": config, "LogPath": str(self.path)}

    @contextlib.asynccontextmanager
    async def stream(self, *_: object, **__: object) -> AsyncIterator[EngineStream]:
        """Send the prepared response."""
        response = stream(self.response)
        response.status = self.status
        yield response

    async def write(self, *newest_first: bytes) -> None:
        """Write the log's files."""
        for number, data in enumerate(newest_first):
            path = Path(f"{self.path}.{number}") if number else self.path
            await asyncio.to_thread(path.write_bytes, data)

    async def read(self, response: bytes, **fields: object) -> list[LogChunk]:
        """Return the lines of a query to which the engine gives this response."""
        self.response = response
        async with open_logs(self, "c", LogQuery(**fields)) as lines:
            return [line async for line in lines]

    async def numbers(self, response: bytes, **fields: object) -> list[int]:
        """Return the numbers of those lines."""
        return [int(line.data) for line in await self.read(response, **fields)]
