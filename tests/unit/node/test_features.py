"""The features together serve what the leader may ask of a node."""

from __future__ import annotations

from unittest import mock

from dray.api.v1 import node_pb2
from dray.cluster.node_messages import IngressConfig, Rejoin
from dray.cluster.upgrades import UpgradeOrder
from dray.node import server


async def declare_features(directory):
    """Return the features that the server runs."""
    node = mock.Mock(run=mock.AsyncMock())
    node.settings.data_dir = node.settings.run_dir = node.agent.data_directory = directory
    await server._run_features(node)
    return node.run.call_args.args[0]


async def test_every_relay_has_one_handler(tmp_path) -> None:
    """A misspelt purpose would be refused as if the node were too old."""
    served = [name for feature in await declare_features(tmp_path) for name in feature.relays]
    purposes = node_pb2.OpenRelay.DESCRIPTOR.oneofs_by_name["purpose"].fields
    assert sorted(served) == sorted(field.name for field in purposes)


async def test_the_messages_that_the_session_passes_on_have_handlers(tmp_path) -> None:
    """Others are dropped without an error."""
    handled = {kind for feature in await declare_features(tmp_path) for kind in feature.messages}
    assert handled == {IngressConfig, Rejoin, UpgradeOrder}
