"""A reader that pauses, such as a pager, gets the whole response and delays nobody else."""

import asyncio

import pytest

from dray.cluster.relay_messages import OpenRelay
from dray.errors import Unavailable
from dray.node.session import relays
from dray.views import StorageQuery
from tests.integration.node.transfer_cluster import cluster
from tests.support.builders import node_id

PIECES = [b"first", b"last"]
PAUSE_S = 20


async def test_a_node_keeps_a_finished_relay_open_until_the_leader_has_read_it(monkeypatch):
    """The end of a response waits in the leader's buffers, and is lost if the node hangs up."""
    loop, has_sent = asyncio.get_running_loop(), asyncio.Event()
    read_time, request = loop.time, OpenRelay(storage=StorageQuery())

    async def read_response():
        async with rig.relays.open(node_id(1), request) as other:
            return [piece async for piece in other.output()]

    async def send(relay, _):
        for piece in PIECES:
            await relay.send_bytes(piece)
        has_sent.set()

    async with cluster(monkeypatch) as rig:
        rig.servers[node_id(1)].handlers["storage"] = send
        async with rig.relays.open(node_id(1), request) as relay:
            await has_sent.wait()
            assert await read_response() == PIECES  # by now the node waits for the first reader
            monkeypatch.setattr(loop, "time", lambda: read_time() + PAUSE_S)
            assert await read_response() == PIECES  # by now it would have hung up
            assert [piece async for piece in relay.output()] == PIECES


async def test_a_node_at_its_limit_refuses_at_once_but_counts_no_finished_relay(monkeypatch):
    """Otherwise its user would wait for a timeout, and pagers could use up the limit."""
    monkeypatch.setattr(relays, "CONCURRENT_RELAYS_MAX", 1)
    has_begun, may_finish, has_finished = asyncio.Event(), asyncio.Event(), asyncio.Event()
    request = OpenRelay(storage=StorageQuery())

    async def read_response():
        async with rig.relays.open(node_id(1), request) as other:
            return [piece async for piece in other.output()]

    async def send(relay, _):
        has_begun.set()
        await may_finish.wait()
        await relay.send_bytes(b"all")
        has_finished.set()

    async with cluster(monkeypatch) as rig:
        rig.servers[node_id(1)].handlers["storage"] = send
        async with rig.relays.open(node_id(1), request):  # its response is never read
            await has_begun.wait()
            with pytest.raises(Unavailable, match="already serves 1 logs"):
                await read_response()
            may_finish.set()
            await has_finished.wait()
            assert await read_response() == [b"all"]
