"""`dray volume move` refuses a node on which the volume's service could not start."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from dray.client import Client
from dray.errors import FailedPrecondition
from dray.model import (
    ConstraintOp,
    Epoch,
    Mount,
    MountKind,
    NodeCondition,
    Placement,
    PlacementConstraint,
    Taint,
    TaintEffect,
    VolumeSpec,
)
from dray.views import ResponseHeader, StorageAnswer, StoredVolume, TransferVolumeResponse
from tests.contract.client.commands import run_command
from tests.contract.client.rig import Cluster, cluster, project_of, running
from tests.contract.sync.rig import FENCE
from tests.support.builders import a_container, a_node, a_service, a_slot, a_task, node_id

ON_SSD = PlacementConstraint("node.labels.disk", ConstraintOp.EQUAL, "ssd")


@asynccontextmanager
async def database_cluster(constraint: PlacementConstraint = ON_SSD) -> AsyncIterator[Cluster]:
    """Deploy shop/db with a volume. n1 and n3 have an SSD, n2 has none, and n4 is tainted."""
    container = replace(a_container(), mounts=(Mount(MountKind.VOLUME, "data", "/data"),))
    database = a_service("db", container=container, placement=Placement((constraint,)))
    ssd, taint = {"disk": "ssd"}, Taint("gpu", effect=TaintEffect.NO_SCHEDULE)
    async with cluster() as made:
        await made.register(
            a_node(1, labels=ssd),
            a_node(2),
            a_node(3, labels=ssd),
            a_node(4, labels=ssd, taints=(taint,)),
        )
        made.lead()
        made.first.volumes.begin_term(FENCE, Epoch(1, 1))
        async with made.client() as client:
            volumes = (VolumeSpec("data", "shop_data"),)
            await client.apply_project(replace(project_of(database), volumes=volumes))
        yield made


async def test_a_bad_target_is_refused_before_the_hint_to_stop_the_service() -> None:
    """Otherwise a healthy database is stopped for a move that is refused."""
    async with database_cluster() as made:
        task = a_task(1, a_slot(1, "db"))
        await made.assign({1: [task]})
        made.report(running(task))
        made.lead()
        volume = StoredVolume("shop_data", project="shop", key="data", users=("shop/db.1",))
        for number in (1, 2, 3, 4):
            made.first.relays.scripts[node_id(number)] = [
                StorageAnswer(volumes=(volume,) if number == 1 else ())
            ]
        status, _, err = await run_command(made, "volume", "move", "shop/data", "n2")
        assert status == 1
        assert "n2 does not meet the constraint node.labels.disk == ssd" in err
        assert "dray stop" not in err
        status, _, err = await run_command(made, "volume", "move", "shop/data", "n3")
        assert (status, "dray stop shop/db" in err) == (1, True)


async def test_a_projects_move_does_not_succeed_without_the_data_of_a_silent_node() -> None:
    """The cluster's records say that it has a volume."""
    async with database_cluster() as made, made.client() as client:
        await client.move_volume("shop", "shop_data", "n1")
        nodes = {
            k: replace(v, condition=NodeCondition.DOWN) for k, v in made.observed.nodes.items()
        }
        made.observed = replace(made.observed, nodes=nodes)
        made.lead()
        status, out, err = await run_command(made, "volume", "move", "shop", "n3")
        assert (status, out, "shop/data stays on n1" in err) == (1, "", True)


async def test_a_projects_move_names_what_stays_and_moves_the_rest(monkeypatch) -> None:
    """It stops no service for a volume without a replica, and ignores stale and unused copies."""
    idle = StoredVolume("shop_idle", "", "shop", "idle", generation=1, mounted_by=("shop/job",))
    volumes = (
        replace(idle, name="shop_data", key="data", users=("shop/db.1",)),
        idle,
        replace(idle, name="shop_old", key="old", is_stale=True, mounted_by=()),
    )
    moved = []

    async def list_storage(_client, node, **_):
        return StorageAnswer(volumes=volumes if node == "n1" else ())

    async def transfer_volume(_client, _project, volume, node, **_):
        moved.append((volume, node))
        yield TransferVolumeResponse(ResponseHeader())

    monkeypatch.setattr(Client, "list_storage", list_storage)
    monkeypatch.setattr(Client, "transfer_volume", transfer_volume)
    async with database_cluster() as made:
        status, out, err = await run_command(made, "volume", "move", "shop", "n3")
        assert (status, moved) == (1, [("shop_idle", "n3")])
        assert "shop/data stays on n1" in err
        assert "all data" not in out
        status, _, err = await run_command(made, "volume", "move", "shop/idle", "n3")
        assert (status, "`dray volume move shop n3` moves the whole" in err) == (0, True)
        assert "all data of shop" in (await run_command(made, "volume", "move", "shop", "n1"))[1]


@pytest.mark.parametrize(
    ("constraint", "target", "reason"),
    [
        (ON_SSD, "n2", "does not meet the constraint node.labels.disk == ssd"),
        (ON_SSD, "n4", "has the taint gpu"),
        (
            PlacementConstraint("node.platform.arch", ConstraintOp.EQUAL, "s390x"),
            "n3",
            "does not meet the constraint node.platform.arch == s390x",
        ),
    ],
    ids=["label", "taint", "reported attribute"],
)
async def test_moving_a_volume_to_a_node_excluded_by_constraint_or_taint_is_refused(
    constraint: PlacementConstraint, target: str, reason: str
) -> None:
    """The error names the service, the node and what excludes it."""
    async with database_cluster(constraint) as made, made.client() as client:
        with pytest.raises(FailedPrecondition, match=f"shop/db .*: {target} {reason}"):
            await client.move_volume("shop", "shop_data", target)


async def test_without_a_leader_a_move_is_checked_against_the_stored_node_labels() -> None:
    """A scheduler without node reports still refuses n2, and accepts n3."""
    async with database_cluster() as made, made.client() as client:
        made.lead_nobody()
        with pytest.raises(FailedPrecondition, match="n2 does not meet"):
            await client.move_volume("shop", "shop_data", "n2")
        await client.move_volume("shop", "shop_data", "n3")


async def test_keep_data_refuses_to_remove_a_node_with_an_idle_volume() -> None:
    """The response then names the volume."""
    async with database_cluster() as made, made.client() as client:
        await client.move_volume("shop", "shop_data", "n3")
        with pytest.raises(FailedPrecondition, match="n3 has the data of shop/data"):
            await client.remove_node("n3", force=True, keep_data=True)
        assert (await client.remove_node("n2", force=True, keep_data=True)).is_data_checked
        warnings = (await client.remove_node("n3", force=True)).header.warnings
        assert any("shop/data" in warning for warning in warnings)
