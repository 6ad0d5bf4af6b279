"""A database in an anonymous volume is reported, and keeps its service's volume from moving."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.node_messages import NodeVolume
from dray.errors import FailedPrecondition
from dray.model import NodeCondition
from dray.scheduler.features.volumes.core.inventory.findings import list_data_symptoms
from dray.scheduler.features.volumes.core.moves import check_move
from dray.scheduler.planning.reconcile.inputs.observed import NodeObservation
from dray.scheduler.store.core.snapshot import VolumeKey
from tests.support.builders import a_node, a_slot, a_snapshot, a_task, node_id
from tests.unit.scheduler.commands.cluster import store

HOME = "/var/lib/postgresql"


@pytest.mark.parametrize(
    ("target", "anonymous", "has_files", "is_missed"),
    [
        (HOME, f"{HOME}/data", False, True),
        (f"{HOME}/data", HOME, True, True),
        ("/app", "/app/db", True, True),
        (f"{HOME}/18/docker", HOME, False, False),
        ("/app", "/app/node_modules", False, False),
        (f"{HOME}/data", f"{HOME}/data", True, False),
    ],
)
def test_a_database_in_an_anonymous_volume_is_reported_and_blocks_a_move(
    target, anonymous, has_files, is_missed
):
    """Its path or its files identify it."""
    snapshot = store(db=f'image: postgres, volumes: ["data:{target}"]')
    snapshot = replace(snapshot, nodes={node_id(n): a_node(n) for n in (1, 2)})
    paths = frozenset({(a_slot(1, "db"), anonymous)})
    node = NodeObservation(NodeCondition.READY, 0.0, anonymous_data=paths)
    nodes = {node_id(1): replace(node, anonymous_databases=paths) if has_files else node}
    assert len(list(list_data_symptoms(snapshot, nodes))) == is_missed
    move = (snapshot, nodes, VolumeKey("shop", "shop_data"), node_id(2))
    if is_missed:
        with pytest.raises(FailedPrecondition, match=f"{anonymous}, which would stay behind"):
            check_move(*move)
    else:
        assert check_move(*move).name == "shop_data"


@pytest.mark.parametrize(
    ("extra", "holders", "is_reported"),
    [
        ("", (1, 2), True),
        ("", (1,), False),
        ("deploy: {replicas: 3}", (1, 2), False),
        ("x-dray: {volume_loss: accept}", (1, 2), False),
    ],
)
def test_a_database_that_a_failover_has_left_behind_is_reported(extra, holders, is_reported):
    """The problem lasts until one of the two volumes is removed."""
    snapshot = store(db=f"image: postgres, {extra}")
    snapshot = replace(snapshot, nodes={node_id(n): a_node(n) for n in (1, 2)})
    slot, path = a_slot(1, "db"), f"{HOME}/data"
    snapshot = replace(snapshot, assignments=a_snapshot([], {2: [a_task(1, slot)]}).assignments)
    volumes = {slot: {path: NodeVolume("shop", f"db.1.abcdef@{path}", "v", has_database=True)}}
    node = NodeObservation(NodeCondition.READY, 0.0, latest_anonymous_volumes=volumes)
    symptoms = list_data_symptoms(snapshot, dict.fromkeys(map(node_id, holders), node))
    assert ["data on n1" in s.problem.message for s in symptoms] == [True] * is_reported
