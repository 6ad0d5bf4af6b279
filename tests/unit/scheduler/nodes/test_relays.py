"""A user who waits for a node's relay gets an error when the scheduler no longer leads."""

from __future__ import annotations

import asyncio

import pytest

from dray.errors import Unavailable
from dray.scheduler.nodes.relays import NodeRelay
from tests.support.builders import node_id


async def test_a_relay_closed_before_it_opens_fails_its_caller() -> None:
    """It fails as one that is lost; a cancellation would leave logs and commands hanging."""
    relay = NodeRelay(node_id(1), "n1")
    opening = asyncio.create_task(relay.wait_until_open())
    await asyncio.sleep(0)
    relay.close()
    with pytest.raises(Unavailable, match="node n1, or the connection to it, was lost"):
        await opening
    with pytest.raises(Unavailable, match="node n1, or the connection to it, was lost"):
        await relay.end_input()
    relay.close()
