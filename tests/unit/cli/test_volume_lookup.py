"""A volume command says that a volume does not exist only if every node was asked."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dray.cli.commands import volume
from dray.cli.core.storage_pruning import (
    find_volumes_by_name,
    list_node_volumes,
)
from dray.cli.views.storage import VolumesView
from dray.errors import Unavailable
from dray.model import NodeCondition
from dray.views import Node, ProtectedVolume, StorageAnswer, StoredVolume
from tests.support.builders import a_node


@pytest.mark.parametrize(
    ("condition", "reason"),
    [
        (NodeCondition.UNKNOWN, "no leader is connected to it"),
        (NodeCondition.AGENT_DOWN, "its dray daemon is not running"),
    ],
)
async def test_a_lookup_raises_unavailable_when_a_node_is_not_connected(condition, reason):
    """That is a failure of the cluster, not a wrong command line."""

    async def list_nodes():
        return SimpleNamespace(nodes=[Node(a_node(1), condition)])

    client = SimpleNamespace(list_nodes=list_nodes)
    with pytest.raises(Unavailable, match=f"did not respond: n1 is skipped: {reason}"):
        await volume._find_volumes(client, None, ["shop/pgdata"], ())


def test_per_replica_volumes_are_listed_and_found_by_their_slot_names():
    """All replicas' volumes have the same key, but each has its own backups."""
    one, two = (StoredVolume(f"data-{slot}", project="shop", key="data") for slot in (1, 2))
    nodes = {"n1": StorageAnswer(volumes=(one, two))}
    protected = [ProtectedVolume("shop", v.name, v.name, "n1", "s3", "never") for v in (one, two)]
    rows = VolumesView(list_node_volumes(nodes, protected=protected), 0.0).table().rows
    assert [row[0] for row in rows] == ["shop/data-1", "shop/data-2"]
    assert find_volumes_by_name("shop/data-2", nodes) == [("n1", two)]
