"""How the cluster forgets a volume that a user has removed with Docker."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.node_messages import KeptVolumeReport, NodeVolume
from dray.cluster.replication import PoolSnapshot, PoolVolume, ReplicaAction
from dray.scheduler.features.volumes.core.snapshots import plan_cleanup
from dray.scheduler.features.volumes.core.user_removals import forget_volumes, list_outdated_pins
from dray.scheduler.planning.reconcile import reconcile
from dray.scheduler.planning.replication.groups import list_groups
from dray.scheduler.store.core.volume_records import VolumeOperation
from dray.views import DataEntry, DataInventory
from tests.support.builders import CountingIds
from tests.unit.scheduler.features.volumes.builders import (
    DATA,
    LINEAGE,
    N1,
    N2,
    NOW_S,
    protected,
    with_node,
    with_store,
)

VOLUME = NodeVolume("shop", "data", "shop_data")
REMOVED, REPLACED = KeptVolumeReport(removed=(VOLUME,)), KeptVolumeReport(replaced=(VOLUME,))
NOTHING, NEW = DataInventory(), DataInventory((DataEntry("shop_data"),))


def report(view, kept=REMOVED, node=N1):
    """Let a node report the removal of shop/data."""
    fields = {"kept_volumes": kept, "volumes": frozenset(), "has_reported_all_volumes": True}
    return with_node(view, node, **fields)


def with_pin(view, pin):
    """Replace the pin of shop/data."""
    return with_store(view, volume_pins={**view.snapshot.volume_pins, DATA: pin})


def forget(view, inventory=NOTHING):
    """Return the cluster after the leader has acted on the report of n1."""
    pins, _ = forget_volumes(list(list_outdated_pins(view, N1)), inventory, view)
    return with_pin(view, pins[0]) if pins else view


def test_the_replica_and_the_files_of_a_forgotten_volume_become_volumes_of_their_own() -> None:
    """Nothing can fail over to them, and nothing is deleted before it has been set aside."""
    view = forget(report(protected()))
    assert view.snapshot.volume_pins[DATA].is_removed
    assert not list(list_outdated_pins(view, N1))
    assert DATA not in {v.key for group in list_groups(view.snapshot) for v in group.volumes}
    stored = PoolVolume("shop_data", "shop", "data", False, (PoolSnapshot("s1", LINEAGE),))
    for node, first in ((N1, ReplicaAction.DEMOTE), (N2, ReplicaAction.CLONE)):
        commands = plan_cleanup(view, node, stored, ())
        assert [command.action for command in commands] == [first, ReplicaAction.PRUNE]
    assert plan_cleanup(view, N1, replace(stored, is_writable=True), ()) == []
    busy = replace(view.snapshot.volume_pins[DATA], operation=VolumeOperation(step="restore"))
    assert not any(plan_cleanup(with_pin(view, busy), node, stored, ()) for node in (N1, N2))


@pytest.mark.parametrize("is_late", [False, True])
def test_a_volume_that_a_user_has_created_instead_pins_the_service(is_late) -> None:
    """Also if the old one was forgotten before."""
    view = forget(report(protected())) if is_late else protected()
    view = forget(report(view, REPLACED), NEW)
    pin = view.snapshot.volume_pins[DATA]
    assert (pin.node_id, pin.is_removed, pin.is_made, pin.replication) == (N1, False, False, None)
    assert not list(list_outdated_pins(view, N1))


def test_the_service_starts_on_the_node_where_its_volume_was_removed() -> None:
    """A script may have filled a new one there, which the node has not reported yet."""
    view = with_store(forget(report(protected())), assignments={})
    for node in view.snapshot.nodes:
        view = report(view, None, node)
    for node in (N1, N2):
        view = with_pin(view, replace(view.snapshot.volume_pins[DATA], node_id=node))
        [start] = reconcile(view.snapshot, view.observed, NOW_S, CountingIds()).actions
        assert start.pinned_to == node


@pytest.mark.parametrize(
    "inventory",
    [
        DataInventory(problem="no response"),
        DataInventory((DataEntry("shop_data", project="shop"),)),
    ],
)
def test_a_report_counts_only_if_the_node_confirms_it(inventory) -> None:
    """A restore may have brought the volume back since."""
    view = report(protected())
    assert forget(view, inventory) is view


def test_nothing_is_forgotten_without_evidence_about_the_current_copy() -> None:
    """Not for a missing volume, another node's copy, an operation, or a pin that has changed."""
    view = report(protected())
    pin = view.snapshot.volume_pins[DATA]
    assert not list(list_outdated_pins(report(view, KeptVolumeReport()), N1))
    assert not list(list_outdated_pins(report(view, node=N2), N2))
    busy = with_pin(view, replace(pin, operation=VolumeOperation(step="restore")))
    assert not list(list_outdated_pins(busy, N1))
    assert forget_volumes([pin], NOTHING, with_pin(view, replace(pin, node_id=N2))) == ([], [])
