"""The data of a pooled volume goes only if it was removed, or a snapshot has all of it."""

from __future__ import annotations

import itertools
import shutil

import pytest

from dray.errors import FailedPrecondition
from dray.node.runtime.core.volumes import LABEL_VOLUME_KEY, LABEL_VOLUME_PROJECT
from dray.node.volumes.pool import records
from tests.unit.node.pool.fake_pool import LABELS, NAME, read, run

KEPT = f"{NAME}.old"


def promote(node):
    """Return the work that makes a replica the volume."""
    replica = node.add_snapshot("replica", "new", is_received=True)
    return node.replacements.create(NAME, LABELS, snapshot=replica, suffix="old")


def retire(node):
    """Return the work that sets the volume aside."""
    return node.replacements.retire(NAME, LABELS, "old")


def remove(node):
    """Return the work that removes the volume."""
    return node.replacements.remove(NAME)


@pytest.mark.parametrize(
    ("change", "before", "after"),
    [
        pytest.param(promote, {}, {NAME: "new"}, id="first copy"),
        pytest.param(promote, {NAME: "old"}, {NAME: "new", KEPT: "old"}, id="other data"),
        pytest.param(promote, {NAME: "new"}, {NAME: "new"}, id="same data as a snapshot"),
        pytest.param(retire, {NAME: "old"}, {KEPT: "old"}, id="retired"),
        pytest.param(remove, {NAME: "old"}, {}, id="removed"),
    ],
)
def test_a_crash_at_any_step_leaves_the_state_before_or_after(make_node, change, before, after):
    """Once a crash has led to the new state, every later one does."""
    states = []
    for steps in itertools.count():
        node = make_node()
        if before:
            node.add_volume(before[NAME])
        has_crashed = node.crash_during(change(node), steps)
        node.recover()
        states.append(node.read_volumes())
        assert node.list_subvolumes() == states[-1].keys()
        if not has_crashed:
            break
    expected = [before] if before == after else [before, after]
    assert [state for state, _ in itertools.groupby(states)] == expected


@pytest.mark.parametrize("change", [promote, retire, remove])
def test_a_crash_changes_nothing_until_the_engine_has_removed_the_volume(make_node, change):
    """A container may have been started on the old data since."""
    for steps in itertools.count():
        node = make_node()
        node.add_volume("old")
        volume = node.engine.volumes[NAME]
        node.crash_during(change(node), steps)
        if node.engine.volumes.get(NAME) is not volume:
            break
        node.recover()
        assert node.read_volumes() == {NAME: "old"}
    assert steps > 1


def test_an_orphan_stays_in_place_if_its_successor_never_arrived(node):
    """Its Docker volume is missing because a user has removed it, and not as the commit."""
    node.add_volume("old")
    run(node.volumes.remove(NAME))
    change = records.Change(records.ChangeKind.REPLACE, NAME, LABELS)
    records.write_change(node.pool, run(node.replacements.plan_keeping(change, LABELS, "old", ())))
    node.recover()
    assert (node.read_volumes(), read(node.pool.get_data_directory(NAME))) == ({}, "old")


@pytest.mark.parametrize(("change", "snapshots"), [(retire, ["a"]), (remove, [])])
def test_only_a_removal_takes_the_snapshots(node, change, snapshots):
    """A retired copy's snapshots are the node's replica."""
    node.add_volume("old")
    node.add_snapshot("a", "older")
    run(change(node))
    assert list(run(node.snapshots.read_records(NAME))) == snapshots


def test_a_stopped_container_does_not_prevent_a_promotion(make_node):
    """It keeps its Docker volume, which has the old or the new data after any crash."""
    for steps in itertools.count():
        node = make_node()
        node.add_volume("old")
        node.engine.users[NAME] = ["stopped"]
        if not node.crash_during(promote(node), steps):
            break
        node.recover()
        assert node.read_volumes() in ({NAME: "old"}, {NAME: "new", KEPT: "old"})
    assert node.read_volumes() == {NAME: "new", KEPT: "old"}


@pytest.mark.parametrize(("change", "mounted"), [(promote, [NAME]), (retire, []), (remove, [])])
def test_a_volume_that_a_container_needs_is_left_alone(node, change, mounted):
    """Even a stopped container must find a volume when it starts."""
    node.add_volume("old")
    node.engine.users[NAME], node.mounted = ["web"], mounted
    with pytest.raises(FailedPrecondition):
        run(change(node))
    assert not records.list_changes(node.pool)
    assert node.read_volumes() == {NAME: "old"}


def test_a_container_is_not_given_data_in_place_of_a_subvolume_that_has_gone(node):
    """Only the replacement of existing data may ignore a stopped container."""
    node.add_volume("old")
    shutil.rmtree(node.pool.get_subvolume(NAME))
    node.engine.users[NAME] = ["stopped"]
    with pytest.raises(FailedPrecondition):
        run(promote(node))


@pytest.mark.parametrize("has_owner", [True, False])
def test_an_orphan_is_kept_for_its_project_even_if_a_snapshot_equals_it(node, has_owner):
    """A user has removed its Docker volume, and another project now asks for that name."""
    node.add_volume("old")
    node.add_snapshot("a", "old")
    run(node.volumes.remove(NAME))
    if not has_owner:
        records.remove_owner(node.pool, NAME)
    run(node.replacements.create(NAME, {LABEL_VOLUME_PROJECT: "other", LABEL_VOLUME_KEY: "db"}))
    assert node.read_volumes() == {NAME: "", f"{NAME}.orphaned": "old"}
    labels = dict(node.engine.volumes[f"{NAME}.orphaned"].labels)
    assert labels[LABEL_VOLUME_PROJECT] == ("shop" if has_owner else "other")


def test_an_orphan_is_kept_although_a_plain_volume_has_its_name(node):
    """That volume says nothing about the data in the pool."""
    node.add_volume("old")
    node.add_snapshot("a", "old")
    run(node.volumes.remove(NAME))
    node.add_volume("plain", is_pooled=False)
    run(node.replacements.retire(NAME, LABELS, "old", ["a"]))
    assert node.read_volumes() == {NAME: "plain", KEPT: "old"}


def test_a_directory_that_is_no_subvolume_is_never_replaced(node):
    """A user may have put files there."""
    node.pool.get_subvolume(NAME).mkdir()
    with pytest.raises(FailedPrecondition, match="in the way"):
        run(promote(node))
