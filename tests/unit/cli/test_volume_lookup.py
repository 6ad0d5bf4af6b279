"""A volume command says that a volume does not exist only if every node was asked."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dray.cli.commands import volume
from dray.errors import Unavailable
from dray.model import NodeCondition
from dray.views import Node
from tests.builders import a_node


async def test_a_volume_may_be_on_a_node_that_was_not_asked():
    """That is a failure of the cluster, not a wrong command line."""

    async def list_nodes():
        return SimpleNamespace(nodes=[Node(a_node(1), NodeCondition.UNKNOWN)])

    client = SimpleNamespace(list_nodes=list_nodes)
    with pytest.raises(Unavailable, match="did not respond: n1"):
        await volume._find_volumes(client, None, ["shop/pgdata"], ())
