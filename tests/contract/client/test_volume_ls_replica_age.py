"""`dray volume ls` tells a replica of unknown age from one that has no data yet."""

from __future__ import annotations

from dataclasses import replace

from dray.client import Client
from dray.views import Replica, ReplicatedVolume
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster


async def test_volume_ls_shows_replica_age_unknown_without_a_leader_and_pending_with_one(
    monkeypatch,
):
    """The response's header is the scheduler's; its volume is made up."""
    volume = ReplicatedVolume("shop", "data", "shop_data", "n1", 2, (Replica("n2", None),))
    list_volumes = Client.list_replicated_volumes

    async def list_one_volume(client, project):
        return replace(await list_volumes(client, project), volumes=(volume,))

    monkeypatch.setattr(Client, "list_replicated_volumes", list_one_volume)
    async with cluster(leads=False) as made:
        _, out, err = await run_command(made, "volume", "ls")
        assert "n2 age unknown" in out
        assert "there is no leader, so the age of replicas is unknown" in err
        made.lead()
        _, out, err = await run_command(made, "volume", "ls")
        assert "n2 pending" in out
        assert not err
