"""`dray volume failover` states the loss before it gives up the only copy of a volume."""

from __future__ import annotations

import io

from dray.cli.base.exit_status import ExitCode
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import volume_key
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.interface import Put
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster, with_nodes
from tests.support.builders import node_id


async def test_without_a_terminal_the_refusal_says_what_yes_would_lose(monkeypatch):
    """The volume's node is no longer in the cluster."""
    monkeypatch.setattr("sys.stdin", io.StringIO())
    async with cluster() as made:
        await with_nodes(made, 1)
        pin = VolumePin("shop", "shop_pg", node_id(2), 1, True, node_name="n2")
        await made.write(Put(volume_key("shop", "shop_pg"), encode(pin)))
        made.lead()
        status, _, messages = await run_command(made, "volume", "failover", "shop/pg")
    assert status != ExitCode.CONVERGED
    assert "would start empty, without any of their data" in messages
    assert "not a terminal: Give up the data of shop/pg on n2" in messages
