"""What the leader tells a copy of a node, and a node that has missed a recovery."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial

from dray.addresses import HostPort
from dray.api.v1 import node_pb2, node_pb2_grpc, state_pb2
from dray.convert import to_proto
from dray.model import ClusterRecord, NodeCondition
from dray.node.session.channels import query_original_host
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.features.cluster.core.nodes import remove_node
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.interface import Put
from dray.tls import client_channel
from dray.wire_versions import WIRE_MINOR
from tests.integration.node.node_stream_server import Node, leading, listening, term
from tests.support.builders import CLUSTER_ID, an_id, an_info, node_id


def _info(boot_id: str, life: int) -> state_pb2.NodeInfo:
    return to_proto(replace(an_info(1, life=life), boot_id=boot_id), state_pb2.NodeInfo)


async def _pong(node: Node) -> None:
    ping = await node.read_kind("ping")
    await node.send(pong=node_pb2.Pong(sequence=ping.sequence))


async def test_a_cloned_host_is_refused_while_the_original_node_responds() -> None:
    """Although its life is the later one, whether it asks first or not."""
    async with listening() as (cluster, address), client_channel(address, None) as channel:
        ask = partial(
            query_original_host,
            (address, HostPort("127.0.0.77", address.port)),  # nothing listens at the second
            None,
            insecure=False,
            cluster_id=CLUSTER_ID,
            node_id=node_id(1),
        )
        assert await ask(boot_id="copy") is None
        async with term(cluster):
            stub = node_pb2_grpc.NodeServiceStub(channel)
            original = Node(stub, 1)
            await original.hello(node=_info("original", 1))
            assert await ask(boot_id="original") == ""
            found, _ = await asyncio.gather(ask(boot_id="copy"), _pong(original))
            assert found == an_info(1).advertise_address
            hello = Node(stub, 1).hello(node=_info("copy", 2))
            response, _ = await asyncio.gather(hello, _pong(original))
            assert response.refused.reason == node_pb2.REFUSED_REASON_CLONE
            assert cluster.streams.observations.incarnation_of(node_id(1)) == 1


async def test_after_a_restore_a_removed_node_is_refused_as_removed_not_as_unregistered() -> None:
    """It stops its containers then; one that a restored backup only lacks keeps them."""
    async with leading() as (cluster, stub):
        await Node(stub, 1).hello()
        await cluster.write(Put(keys.CLUSTER_KEY, encode(ClusterRecord(CLUSTER_ID, generation=2))))
        call = WriteContext(request_id=an_id(1), now_unix_s=1.0)
        draft = remove_node(cluster.mirror.snapshot, "n1", NodeCondition.DOWN, call, force=True)
        await cluster.write(*draft.operations)
        expected = {1: node_pb2.REFUSED_REASON_REMOVED, 2: node_pb2.REFUSED_REASON_NOT_REGISTERED}
        for number, reason in expected.items():
            node = Node(stub, number)
            info = to_proto(an_info(number), state_pb2.NodeInfo)
            await node.send(hello=node_pb2.Hello(node=info, wire_minor=WIRE_MINOR, generation=1))
            assert (await node.read_kind("refused")).reason == reason
