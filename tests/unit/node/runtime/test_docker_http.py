"""HTTP answers and log streams, however their bytes arrive."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from dray.errors import PeerMisbehaved, Unavailable
from dray.node.runtime.docker.client import EngineClient
from dray.node.runtime.docker.http import CHUNK_BYTES_MAX, EngineSocket, EngineStream
from dray.node.runtime.docker.streams import filter_by_time, read_multiplexed_log, read_tty_log
from dray.node.runtime.failures import EngineFailed
from dray.node.runtime.interface import LogQuery, LogStream
from tests.unit.node.runtime.log_streams import NS, frame, stream

STAMPS = tuple(f"2024-01-01T00:00:00.00000000{n}Z ".encode() for n in range(1, 6))


async def body(found: EngineStream) -> bytes:
    """Return everything that is read."""
    parts = []
    while piece := await found.read():
        parts.append(piece)
    return b"".join(parts)


async def request_upgrade(monkeypatch: pytest.MonkeyPatch, response: bytes) -> tuple[int, bytes]:
    """Return the status and the body of a response that arrives at once, and then ends."""
    reader = asyncio.StreamReader()
    reader.feed_data(response)
    reader.feed_eof()
    writer = Mock(drain=AsyncMock(), wait_closed=AsyncMock())
    monkeypatch.setattr(EngineSocket, "_connect", AsyncMock(return_value=(reader, writer)))
    headers = {"Connection": "Upgrade", "Upgrade": "tcp"}
    async with EngineSocket(Path("engine.sock"), 60).stream("POST", "/", headers=headers) as found:
        return found.status, await body(found)


@pytest.mark.parametrize(
    ("head", "status"),
    [
        (b"HTTP/1.1 101 UPGRADED\r\nUpgrade: tcp\r\n\r\n", 101),
        (b"HTTP/1.1 200 OK\r\n\r\n", 200),
        (b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n\r\n", 200),
    ],
)
async def test_output_that_arrives_with_the_head_is_kept(monkeypatch, head, status) -> None:
    """The parser has read a part of it already."""
    output = bytes(range(256)) * 1_000
    assert await request_upgrade(monkeypatch, head + output) == (status, output)


@pytest.mark.parametrize(
    ("response", "error"),
    [(b"", Unavailable), (b"HTTP/1.1 200 O", Unavailable), (b"SSH-2.0\r\n\r\n", PeerMisbehaved)],
)
async def test_a_cut_head_is_an_outage_and_another_protocol_is_not(monkeypatch, response, error):
    """Callers wait for an engine that is restarting."""
    with pytest.raises(error):
        await request_upgrade(monkeypatch, response)


async def test_bodies_are_read_chunked_by_content_length_or_until_eof() -> None:
    """By chunks, by length, and with the connection."""
    chunked = {"transfer-encoding": "chunked"}
    assert await body(stream(b"3\r\nabc\r\n2;x=y\r\nde\r\n0\r\n\r\n", headers=chunked)) == b"abcde"
    assert await body(stream(b"abcde", headers={"content-length": "3"})) == b"abc"
    assert await body(stream(b"abcde")) == b"abcde"
    assert await body(stream(headers={"content-length": "0"})) == b""


@pytest.mark.parametrize("data", [b"", b"3\r\nab", b"3\r\nabc\r\n", b"3"])
async def test_a_truncated_chunked_body_is_an_error(data: bytes) -> None:
    """A chunked body without its last chunk is a broken connection, not an end."""
    with pytest.raises(Unavailable):
        await body(stream(data, headers={"transfer-encoding": "chunked"}))


async def test_a_chunk_without_a_size_is_a_protocol_error() -> None:
    """What is not HTTP is not guessed at."""
    with pytest.raises(PeerMisbehaved):
        await body(stream(b"x\r\n", headers={"transfer-encoding": "chunked"}))


async def test_lines_are_reassembled_across_chunks() -> None:
    """Lines come whole, however they were cut; the last one may lack its end."""
    chunked = {"transfer-encoding": "chunked"}
    found = stream(b"2\r\na\n\r\n3\r\nbb\n\r\n1\r\nc\r\n0\r\n\r\n", headers=chunked)
    assert [await found.read_line() for _ in range(4)] == [b"a\n", b"bb\n", b"c", b""]


async def test_an_overlong_line_is_a_protocol_error() -> None:
    """A line that never ends is given up."""
    with pytest.raises(PeerMisbehaved):
        await stream(b"x" * 5000).read_line(bytes_max=1000)


async def test_exact_reads_peeks_and_line_reads_share_one_buffer() -> None:
    """Parts, peeks and lines take from one buffer in order."""
    found = stream(b"abcdef\nrest")
    assert await found.read_exactly(2) == b"ab"
    assert await found.peek(3) == b"cde"
    assert await found.read_line_up_to(3) == b"cde"
    assert await found.read_line_up_to(30) == b"f\n"
    assert await found.read(2) == b"re"
    assert await found.read_exactly(10) == b"st"
    assert await found.read() == b""


async def test_multiplexed_frames_become_timestamped_stdout_and_stderr_lines() -> None:
    """Each frame is a line with its time; one without a newline is a part."""
    data = (
        frame(1, STAMPS[0] + b"out\n")
        + frame(2, STAMPS[1] + b"err\r\n")
        + frame(1, STAMPS[2] + b"part")
        + frame(1, STAMPS[3] + b"\n")
    )
    found = [line async for line in read_multiplexed_log(stream(data))]
    assert [(line.stream, line.unix_ns - NS, line.data, line.partial) for line in found] == [
        (LogStream.STDOUT, 1, b"out", False),
        (LogStream.STDERR, 2, b"err\r", False),
        (LogStream.STDOUT, 3, b"part", True),
        (LogStream.STDOUT, 4, b"", False),
    ]


async def test_a_log_message_over_64_kib_is_split_into_partial_lines() -> None:
    """No chunk is larger than 64 KiB, and nothing is lost."""
    message = b"x" * (CHUNK_BYTES_MAX * 2 + 5)
    found = [
        line async for line in read_multiplexed_log(stream(frame(1, STAMPS[0] + message + b"\n")))
    ]
    assert [line.partial for line in found] == [True, True, False]
    assert b"".join(line.data for line in found) == message


async def test_a_malformed_log_frame_is_a_protocol_error() -> None:
    """A frame of no known stream, or a line without a time, is not guessed at."""
    for data in (frame(7, STAMPS[0] + b"a\n"), frame(1, b"no time\n")):
        with pytest.raises(PeerMisbehaved):
            assert [line async for line in read_multiplexed_log(stream(data))]


async def test_tty_logs_are_split_into_lines_and_16_kib_partial_chunks() -> None:
    """Lines of a terminal lose both their end bytes; parts of 16 KiB are told from whole lines."""
    data = (
        STAMPS[0] + b"one\r\n"
        + STAMPS[1] + b"x" * 16384
        + STAMPS[2] + b"tail\r\n"
        + STAMPS[3] + b"\r\n"
        + STAMPS[4] + b"end"
    )  # fmt: skip
    found = [line async for line in read_tty_log(stream(data))]
    assert [(line.unix_ns - NS, line.data, line.partial) for line in found] == [
        (1, b"one", False),
        (2, b"x" * 16384, True),
        (3, b"tail", False),
        (4, b"", False),
        (5, b"end", True),
    ]


async def test_a_tty_line_over_16_kib_that_docker_did_not_split_stays_whole() -> None:
    """A log driver that does not cut at 16 KiB gets its line in one."""
    line = b"y" * 20000
    found = [each async for each in read_tty_log(stream(STAMPS[0] + line + b"\r\n"))]
    assert [each.data for each in found] == [line]


async def test_since_is_exclusive_and_until_inclusive() -> None:
    """The engine also sends the line at `since`; who resumes has it already."""
    data = b"".join(frame(1, stamp + b"a\n") for stamp in STAMPS)

    async def times(query: LogQuery) -> list[int]:
        lines = filter_by_time(read_multiplexed_log(stream(data)), query)
        return [line.unix_ns - NS async for line in lines]

    assert await times(LogQuery(since_unix_ns=NS + 3)) == [4, 5]
    assert await times(LogQuery(until_unix_ns=NS + 2)) == [1, 2]
    assert await times(LogQuery()) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize(("size", "is_taken"), [(20, True), (21, False)])
async def test_an_oversized_response_is_refused(
    monkeypatch: pytest.MonkeyPatch, size: int, *, is_taken: bool
) -> None:
    """A larger one is refused for its size, not read in part and taken for broken JSON."""
    monkeypatch.setattr("dray.node.runtime.docker.client.RESPONSE_BYTES_MAX", 20)

    @contextlib.asynccontextmanager
    async def answering(*_: object, **__: object) -> AsyncIterator[EngineStream]:
        text = b'"' + b"x" * (size - 2) + b'"'
        yield stream(text, headers={"content-type": "application/json"})

    client = EngineClient(Path("engine.sock"), answer_timeout_s=1.0)
    monkeypatch.setattr(EngineSocket, "stream", answering)
    if is_taken:
        assert len(await client._call("GET", "/_ping")) == 18
        return
    with pytest.raises(EngineFailed, match="larger than"):
        await client._call("GET", "/_ping")
