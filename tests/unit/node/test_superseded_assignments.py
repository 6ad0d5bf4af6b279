"""A node that is behind the leader's stream skips superseded assignments, and nothing else."""

import asyncio
import contextlib

import grpc
import pytest

from dray.api.v1.node_pb2 import SessionResponse
from dray.node.session.inbox import READ_AHEAD_MAX, Inbox
from dray.node.system.signals import cancel_and_discard

PING = SessionResponse(ping={"sequence": 1})


def build_push(revision, *specs):
    """Return a message with an assignment."""
    assignment = {"mod_revision": revision, "specs": specs}
    return SessionResponse(cluster_id=b"c", assignment={"assignment": assignment})


@contextlib.asynccontextmanager
async def open_inbox(*messages):
    """Yield an inbox, and its stream with these messages; an exception in it is raised."""
    stream = asyncio.Queue()
    for message in messages:
        stream.put_nowait(message)

    async def read():
        if isinstance(message := await stream.get(), Exception):
            raise message
        return message

    inbox = Inbox(read)
    yield inbox, stream
    await cancel_and_discard(inbox.read_task)


async def test_only_the_specs_of_a_superseded_assignment_are_kept():
    """The assignment before another kind of message stays."""
    spec = {"service_revision": 7}
    backlog = (build_push(1, spec), *map(build_push, range(2, 100)), PING, build_push(100))
    async with open_inbox(*backlog, grpc.aio.EOF) as (inbox, _):
        assert [await inbox.take() for _ in range(5)] == [
            SessionResponse(cluster_id=b"c", specs={"specs": [spec]}),
            build_push(99),
            PING,
            build_push(100),
            grpc.aio.EOF,
        ]


async def test_reading_ahead_is_limited_and_an_error_comes_last():
    """No message before it is lost."""
    count = 3 * READ_AHEAD_MAX
    async with open_inbox(*[PING] * count, OSError("reset")) as (inbox, stream):
        await inbox.wait()
        assert stream.qsize() == count + 1 - READ_AHEAD_MAX
        assert [await inbox.take() for _ in range(count)] == [PING] * count
        with pytest.raises(OSError, match="reset"):
            await inbox.take()


async def test_a_cancelled_take_leaves_the_inbox_usable():
    """A daemon that stops still waits for the response to its goodbye."""
    async with open_inbox() as (inbox, stream):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await inbox.take()
        stream.put_nowait(PING)
        assert await inbox.take() == PING
