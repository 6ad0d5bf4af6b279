"""A full pool drops only snapshots that nothing depends on, and stores only complete ones."""

from __future__ import annotations

import shutil

import pytest

from dray.clock import ManualClock
from dray.errors import FailedPrecondition
from dray.node.volumes.pool import btrfs, reclaim, snapshots
from dray.node.volumes.pool.pool import Shortage
from dray.node.volumes.pool.reclaim import Reclaimer
from tests.unit.node.pool.fake_pool import LABELS, NAME, run

OLD = "release-1"  # such a snapshot may go at once


@pytest.fixture
def drop(node, monkeypatch):
    """Return a function that has a full pool drop a snapshot, and lists those that are left."""
    node.pool.shortage = Shortage(0, 1024**3)

    def drop_next(while_measuring=lambda: None):
        async def measure_held(_root, groups, _others):
            while_measuring()
            return [1024**3] * len(groups)

        monkeypatch.setattr(reclaim, "measure_held", measure_held)
        run(Reclaimer(node.pool, ManualClock()).drop_next())
        return list(run(node.snapshots.read_records(NAME)))

    return drop_next


@pytest.mark.parametrize(
    ("snapshot_id", "is_short", "left"),
    [(OLD, True, []), (OLD, False, [OLD]), ("round", True, ["round"])],
    ids=["dropped", "space was freed meanwhile", "a round may replace it"],
)
def test_a_snapshot_goes_only_while_space_is_short(node, drop, snapshot_id, is_short, left):
    """The volume has superseded it."""
    node.add_volume("new")
    node.add_snapshot(snapshot_id, "old")
    if not is_short:
        node.pool.shortage = None
    assert drop() == left


def test_a_snapshot_stays_while_it_is_read_or_its_volume_is_changed(node, drop):
    """It is being sent, or may be about to be cloned."""
    node.add_volume("new")
    node.pool.readers[node.add_snapshot(OLD, "old")] = 1
    assert drop() == [OLD]
    node.pool.log.warning.assert_not_called()
    node.pool.readers.clear()
    run((lock := node.pool.get_volume_lock(NAME)).acquire())
    assert drop() == [OLD]
    lock.release()
    assert drop() == []


def test_a_snapshot_stays_if_its_volume_has_left_during_the_measurement(node, drop):
    """It is the node's replica now."""
    node.add_volume("new")
    node.add_snapshot(OLD, "old")
    assert drop(lambda: shutil.rmtree(node.pool.get_subvolume(NAME))) == [OLD]


def test_a_snapshot_that_is_being_removed_is_skipped(node, drop):
    """Only its record is left."""
    node.add_volume("new")
    shutil.rmtree(node.add_snapshot(OLD, "old"))
    assert drop() == [OLD]


@pytest.mark.parametrize(
    ("history", "left"),
    [
        (["received", "promoted"], []),
        (["promoted", "received"], [OLD]),
        (["received", "created"], [OLD]),
    ],
    ids=["before the promotion", "of a later copy", "beside an unrelated volume"],
)
def test_a_replica_goes_only_if_the_volume_was_promoted_after_it(node, drop, history, left):
    """Otherwise it may be the only copy of another node's data."""
    for event in history:
        if event == "received":
            node.add_snapshot(OLD, "replica", is_received=True)
        elif event == "created":
            node.add_volume("unrelated")
        else:
            source = node.add_snapshot("source", "replica", is_received=True)
            run(node.replacements.create(NAME, LABELS, snapshot=source))
            shutil.rmtree(source.parent)
    assert drop() == left


@pytest.mark.parametrize(
    "fault", ["", "second entry", "link", "incomplete", "no subvolume", "linked data", "no data"]
)
def test_a_received_stream_must_hold_one_complete_snapshot(node, tmp_path, fault):
    """A link would let a promotion give a container some other directory of the node."""
    staging = node.pool.root / "staging"
    path = staging / snapshots.SUBVOLUME
    if fault != "no subvolume":
        node.create_subvolume(path, is_received=fault != "incomplete")
    if fault == "linked data":
        (path / "data").symlink_to(tmp_path)
    elif fault != "no data":
        (path / "data").mkdir(parents=True)
    if fault == "second entry":
        btrfs.create_subvolume(staging / "other")
    elif fault == "link":
        path.symlink_to(path.rename(tmp_path / "elsewhere"))
    if not fault:
        snapshots._check_received(staging)
        return
    with pytest.raises(FailedPrecondition, match="one complete snapshot"):
        snapshots._check_received(staging)
