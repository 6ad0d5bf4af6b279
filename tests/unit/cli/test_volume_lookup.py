"""A volume command says that a volume does not exist only if every node was asked."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dray.cli.commands import volume
from dray.errors import Unavailable
from dray.model import NodeCondition
from dray.views import Node
from tests.builders import a_node


@pytest.mark.parametrize(
    ("condition", "reason"),
    [
        (NodeCondition.UNKNOWN, "it is unknown"),
        (NodeCondition.AGENT_DOWN, "its dray daemon is not running"),
    ],
)
async def test_a_volume_may_be_on_a_node_that_was_not_asked(condition, reason):
    """That is a failure of the cluster, not a wrong command line."""

    async def list_nodes():
        return SimpleNamespace(nodes=[Node(a_node(1), condition)])

    client = SimpleNamespace(list_nodes=list_nodes)
    with pytest.raises(Unavailable, match=f"did not respond: n1 is skipped: {reason}"):
        await volume._find_volumes(client, None, ["shop/pgdata"], ())
