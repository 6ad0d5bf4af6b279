"""A tenant's open logs and commands leave relays for everybody else."""

import contextlib
import itertools
from types import SimpleNamespace

import pytest

from dray.clock import ManualClock
from dray.cluster.relay_messages import OpenRelay
from dray.errors import ResourceExhausted
from dray.scheduler.nodes.relays import (
    RELAY_TENANT,
    TENANT_RELAYS_PER_NODE_MAX,
    NodeRelay,
    NodeRelayBroker,
)
from tests.support.builders import node_id


async def test_a_tenant_is_limited_to_32_open_relays_per_node(monkeypatch):
    """It can still reach another node, and other callers that one."""

    async def open_at_once(_):
        return

    monkeypatch.setattr(NodeRelay, "wait_until_open", open_at_once)
    streams = SimpleNamespace(node_name_of=lambda _: "n1", open_relay=lambda *_: None)
    ids = itertools.count()
    broker = NodeRelayBroker(lambda: streams, random_bits=lambda _: next(ids), clock=ManualClock())
    async with contextlib.AsyncExitStack() as stack:

        async def open_relay(tenant, node):
            RELAY_TENANT.set(tenant)
            await stack.enter_async_context(broker.open(node_id(node), OpenRelay()))

        for _ in range(TENANT_RELAYS_PER_NODE_MAX):
            await open_relay("ann", 1)
        with pytest.raises(ResourceExhausted, match="ann already has 32"):
            await open_relay("ann", 1)
        for tenant, node in (("ann", 2), ("bob", 1), ("", 1)):
            await open_relay(tenant, node)
