"""Which nodes may send snapshots to each other without the leader."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import Dependency
from dray.scheduler.features.volumes.core.grants import build_standing_grants
from dray.scheduler.planning.replication.groups import list_groups
from dray.scheduler.store.core.volume_records import VolumeOperation, VolumeReplication
from tests.unit.scheduler.features.volumes.builders import (
    DATA,
    N1,
    N2,
    N3,
    cluster,
    protected,
    remove,
    service,
    with_state,
    with_store,
)


def build_grants(view):
    """Return the grants of each node."""
    return build_standing_grants(view.snapshot, list_groups(view.snapshot), b"key")


def hold(view):
    """Give shop/data to an operation."""
    operation = VolumeOperation("1", "restore", "copying", is_holding=True)
    pin = replace(view.snapshot.volume_pins[DATA], operation=operation)
    return with_store(view, volume_pins={DATA: pin})


def test_only_the_volumes_node_and_its_holder_get_the_grant():
    """Both get the same one."""
    grants = build_grants(protected())
    assert grants.keys() == {N1, N2}
    assert grants[N1] == grants[N2]


@pytest.mark.parametrize(
    "view",
    [hold(protected()), remove(protected(), N1), with_state(protected(), is_pooled=False)],
    ids=["an operation holds it", "its node has left", "not converted yet"],
)
def test_nothing_is_sent_of_a_volume_that_is_not_in_normal_use(view):
    """Such a snapshot could replace the replica by data that is half restored, or given up."""
    assert build_grants(view) == {}


def test_a_database_waits_only_for_the_files_that_go_to_the_same_holder():
    """It would wait for ever for the others."""
    view = cluster(service(), replace(service("web", ("wal",)), depends_on=(Dependency("db"),)))
    pins = {
        key: replace(
            pin,
            replication=VolumeReplication(
                is_pooled=True, holders=(N2, N3) if key == DATA else (N2,)
            ),
        )
        for key, pin in view.snapshot.volume_pins.items()
    }
    grants = build_grants(with_store(view, volume_pins=pins))
    assert [grants[node][0].file_volumes for node in (N2, N3)] == [("shop_wal",), ()]
