"""A request waits for a busy node, but not for one that has failed."""

import asyncio
from types import SimpleNamespace

import pytest

from dray.clock import ManualClock
from dray.cluster.relay_messages import OpenRelay
from dray.errors import Unavailable
from dray.model import NodeCondition
from dray.scheduler.nodes.relays import NodeRelay, NodeRelayBroker
from tests.simulation.scheduler.virtual_time_loop import run_virtual
from tests.support.builders import node_id


async def open_relay(monkeypatch, condition, delay_s):
    """Open a relay to a node that takes this long, and return the node's name."""
    opened = asyncio.Event()
    asyncio.get_running_loop().call_later(delay_s, opened.set)
    monkeypatch.setattr(NodeRelay, "wait_until_open", lambda _: opened.wait())
    streams = SimpleNamespace(
        node_name_of=lambda _: "n1",
        open_relay=lambda *_: None,
        observations=SimpleNamespace(condition_of=lambda _: condition),
    )
    broker = NodeRelayBroker(lambda: streams, random_bits=lambda _: 1, clock=ManualClock())
    async with broker.open(node_id(1), OpenRelay()) as relay:
        return relay.node_name


def test_a_ready_node_may_take_long_to_open_a_relay(monkeypatch):
    """A restore or a copy must not fail because its node is short of CPU time."""
    assert run_virtual(lambda _: open_relay(monkeypatch, NodeCondition.READY, 29)) == "n1"


@pytest.mark.parametrize(
    ("condition", "waited_s"), [(NodeCondition.READY, 30), (NodeCondition.DOWN, 5)]
)
def test_the_wait_ends_at_the_timeout_or_when_the_node_has_failed(monkeypatch, condition, waited_s):
    """The error says how long it was."""
    with pytest.raises(Unavailable, match=f"n1 did not open the relay within {waited_s} s"):
        run_virtual(lambda _: open_relay(monkeypatch, condition, 31))
