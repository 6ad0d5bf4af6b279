"""The data of one replica is restored without disturbing that of the others."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.errors import FailedPrecondition, InvalidRequest
from dray.model import NodeCondition
from dray.scheduler.features.volumes.core import restore_plan
from dray.scheduler.features.volumes.core.backups.volumes import (
    find_policy_volume,
    refuse_if_per_replica,
)
from dray.scheduler.features.volumes.core.moves import check_move
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from tests.support.builders import a_slot, a_snapshot, a_task, node_id
from tests.unit.dray.compose.loading import load_project
from tests.unit.scheduler.commands.backup_project import Shop

VOLUMES = """
services:
  db: {image: "db:1", volumes: ["data:/data", "wal:/wal"], deploy: {replicas: 2}}
  web: {image: "web:1"}
volumes:
  data: {name: "data-{{.Task.Slot}}", x-dray: {backup: {to: s3}}}
  wal: {name: "wal-{{.Task.Slot}}"}
"""
DIRECTORY = """
services:
  db:
    image: db:1
    volumes: [{type: bind, source: /srv/db, target: /data, x-dray: {backup: {to: s3}}}]
    deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}
"""
NODE_BY_VOLUME = {"data-1": 1, "wal-1": 1, "data-2": 2, "wal-2": 2}
NODE_BY_DIRECTORY = {"/srv/db": 1, "/srv/db//2": 2}


def deploy(text, node_by_volume):
    """Return a snapshot with db.1 on n1 and db.2 on n2; n3 has more tasks than either."""
    shop = Shop()
    shop.apply(load_project(text))
    tasks = {number: [a_task(number, a_slot(number, "db"))] for number in (1, 2)}
    placed = a_snapshot((), {**tasks, 3: [a_task(number, a_slot(number)) for number in (3, 4)]})
    pins = {
        VolumeKey("shop", name): VolumePin("shop", name, node_id(number), 5, True)
        for name, number in node_by_volume.items()
    }
    return replace(
        shop.snapshot, nodes=placed.nodes, assignments=placed.assignments, volume_pins=pins
    )


def observe(*down):
    """Return the leader's view of the nodes."""
    return {
        node_id(number): SimpleNamespace(
            condition=NodeCondition.DOWN if number in down else NodeCondition.READY,
            faults=(),
            unreadable_volumes=(),
            info=None,
        )
        for number in (1, 2, 3)
    }


def choose(snapshot, nodes, name, requested=""):
    """Return the name of the node on which a volume is restored."""
    volume = find_policy_volume(snapshot, "shop", name)
    return restore_plan.choose_restore_node(snapshot, nodes, volume, requested).name


@pytest.mark.parametrize(
    ("text", "pins", "names"),
    [
        (VOLUMES, NODE_BY_VOLUME, ("data-1", "data-2")),
        (DIRECTORY, NODE_BY_DIRECTORY, ("/srv/db", "/srv/db//2")),
    ],
    ids=["volume", "directory"],
)
@pytest.mark.parametrize("lost", [1, 2])
def test_restoring_is_allowed_for_a_lost_replica_but_not_a_running_one(text, pins, names, lost):
    """It gets a node without a replica. The data of the running one is still refused."""
    snapshot, nodes = deploy(text, pins), observe(lost)
    restore_plan.refuse_if_in_use(snapshot, nodes, VolumeKey("shop", names[lost - 1]))
    assert choose(snapshot, nodes, names[lost - 1]) == "n3"
    with pytest.raises(FailedPrecondition, match="shop/db uses the volume"):
        restore_plan.refuse_if_in_use(snapshot, nodes, VolumeKey("shop", names[2 - lost]))


def test_a_restored_volume_goes_to_the_node_of_its_replicas_other_volume():
    """That one was restored first."""
    snapshot = deploy(VOLUMES, {**NODE_BY_VOLUME, "wal-2": 3})
    assert choose(snapshot, observe(2), "data-2") == "n3"


def test_a_directory_is_not_restored_to_a_node_that_has_another_replicas_data():
    """Both have the same path."""
    snapshot = deploy(DIRECTORY, NODE_BY_DIRECTORY)
    with pytest.raises(FailedPrecondition, match="n1 has the data of another replica"):
        choose(snapshot, observe(2), "/srv/db//2", "n1")
    with pytest.raises(FailedPrecondition, match="no ready node"):
        choose(snapshot, observe(2, 3), "/srv/db//2")


def test_naming_a_per_replica_volume_by_its_key_is_refused_with_the_real_names():
    """It names no single volume."""
    snapshot = deploy(VOLUMES, NODE_BY_VOLUME)
    refuse_if_per_replica(snapshot, find_policy_volume(snapshot, "shop", "data-2"))
    with pytest.raises(InvalidRequest, match="name one of: shop/data-1, shop/data-2"):
        refuse_if_per_replica(snapshot, find_policy_volume(snapshot, "shop", "data"))


def test_a_per_replica_volume_may_move_once_its_task_has_stopped():
    """It exists, although the project declares only its template."""
    snapshot, key = deploy(VOLUMES, NODE_BY_VOLUME), VolumeKey("shop", "data-2")
    with pytest.raises(FailedPrecondition, match="uses the volume"):  # it has a second one
        check_move(snapshot, {}, key, node_id(3), may_stop_member=True)
    assert check_move(replace(snapshot, assignments={}), {}, key, node_id(3)).name == "data-2"
