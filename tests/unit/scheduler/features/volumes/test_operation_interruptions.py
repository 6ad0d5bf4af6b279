"""When an operation may take a volume from another one, or from a node that has lost its files."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import FailedPrecondition
from dray.scheduler.features.volumes.core.operations import STEPS, Kind, VolumeBusy, begin
from dray.scheduler.features.volumes.core.recovery import recover_volume
from dray.scheduler.store.core.records import VolumeCopy
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import VolumeOperation
from tests.unit.scheduler.commands.cluster import call_as
from tests.unit.scheduler.features.volumes.builders import DATA, N1, N2, protected, with_node
from tests.unit.scheduler.features.volumes.operation_builders import SINGLE, with_pin


def begin_during(running_kind, kind, *, is_holding=False, is_urgent=False):
    """Return the operation that shop/data has after the second one has begun."""
    running = VolumeOperation("old", running_kind, STEPS[running_kind][0], is_holding=is_holding)
    snapshot = with_pin(protected(), operation=running).snapshot
    [pin] = begin(snapshot, [DATA], VolumeOperation("new", kind), is_urgent=is_urgent)
    return pin.operation.operation_id


def test_an_urgent_move_interrupts_a_backup_but_never_a_change():
    """A backup can be repeated, while half of a restore is no data to move."""
    assert begin_during(Kind.BACKUP, Kind.MOVE, is_urgent=True) == "new"
    for running_kind, is_urgent in ((Kind.BACKUP, False), (Kind.RESTORE, True)):
        with pytest.raises(VolumeBusy):
            begin_during(running_kind, Kind.MOVE, is_urgent=is_urgent)


def test_a_user_can_interrupt_a_failover_that_holds_the_volume():
    """Only a hold without an operation refuses everything."""
    assert begin_during(Kind.FAILOVER, Kind.RECOVER, is_holding=True) == "new"


@pytest.mark.parametrize(("label", "key"), [("db.1.a1@/data", "db.1.a1@/data"), ("shop/new", "")])
def test_the_placeholder_of_an_anonymous_volume_has_its_key(label, key):
    """Its slot then finds the restored data, and does not start on an empty volume."""
    restore = VolumeOperation("1", Kind.RESTORE, node_id=N2, label=label)
    [pin] = begin(SINGLE.snapshot, [VolumeKey("shop", "shop_new")], restore)
    assert pin.anonymous_key == key


def recover(view, node=""):
    """Return the pin of shop/data after a recovery."""
    draft = recover_volume(view.snapshot, view.observed.nodes, "shop", "data", node, call_as(""))
    return draft.snapshot_after.volume_pins[DATA]


def test_a_volume_whose_disk_may_return_is_not_given_up():
    """The refusal says what has happened, and does not claim that all is well."""
    view = with_node(protected(), N1, unreadable_volumes={"shop_data"})
    with pytest.raises(FailedPrecondition, match="lacks the files"):
        recover(view)


def test_a_stale_copy_on_a_node_that_has_not_reported_counts_as_existing():
    """Otherwise the service could start there on an empty volume."""
    view = with_pin(SINGLE, generation=2, stale_copies=(VolumeCopy(N2, "n2", 1, True),))
    nodes = {node: seen for node, seen in view.observed.nodes.items() if node != N2}
    pin = recover(replace(view, observed=replace(view.observed, nodes=nodes)), "n2")
    assert (pin.node_id, pin.is_made) == (N2, True)
