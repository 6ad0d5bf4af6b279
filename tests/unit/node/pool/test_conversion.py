"""A conversion removes the old data only when its complete copy is in place."""

from __future__ import annotations

import itertools
import shutil
from unittest.mock import Mock

import pytest

from dray.errors import FailedPrecondition
from dray.node.runtime.core.volumes import LABEL_VOLUME_IN_PLACE
from dray.node.runtime.interface import VolumeRequest
from dray.node.volumes.pool import records
from dray.node.volumes.pool.conversion import Conversions
from dray.node.volumes.pool.records import ChangeKind
from tests.unit.node.pool.fake_pool import LABELS, NAME, read, run, write


def convert(node):
    """Return the work that moves the volume into the pool, or out of it."""
    move = node.conversions.move_out if node.is_pooled() else node.conversions.move_in
    return move(node.engine.volumes[NAME])


def crash_at_each_step(make_node, *, is_pooled, is_empty=False):
    """Yield a node after each step of a conversion, the last one included."""
    for steps in itertools.count():
        node = make_node()
        node.add_volume("data", is_pooled=is_pooled)
        if is_empty:
            (node.engine.locate(NAME) / "file").unlink()
        has_crashed = node.crash_during(convert(node), steps)
        yield node
        if not has_crashed:
            return


def crash_without_volume(make_node, *, is_pooled):
    """Return a node that has crashed between the removal of the old volume and the new one."""
    nodes = crash_at_each_step(make_node, is_pooled=is_pooled)
    return next(node for node in nodes if NAME not in node.engine.volumes)


def count_copies(node):
    """Return how many copies of the data are on the node, outside of the pool's staging area."""
    roots = (node.engine.root, node.pool.root / "volumes")
    return sum(1 for root in roots for _ in root.rglob("file"))


@pytest.mark.parametrize("is_pooled", [False, True], ids=["into the pool", "out of the pool"])
def test_a_crash_at_any_step_leaves_one_complete_copy(make_node, is_pooled):
    """Once a crash has led to the converted volume, every later one does."""
    kinds = []
    for node in crash_at_each_step(make_node, is_pooled=is_pooled):
        change = records.read_change(node.pool, NAME)
        is_committed = NAME not in node.engine.volumes or node.is_pooled() != is_pooled
        is_committed |= change is not None and change.kind is ChangeKind.MOVE_IN
        if node.is_pooled() and not is_pooled:
            node.engine.users[NAME] = ["web"]  # a finished volume must not be created again
        node.recover()
        assert (node.read_volumes(), count_copies(node)) == ({NAME: "data"}, 1)
        assert node.is_pooled() == (is_pooled != is_committed)
        kinds.append(node.is_pooled())
    assert [kind for kind, _ in itertools.groupby(kinds)] == [is_pooled, not is_pooled]


def test_an_empty_volume_survives_a_crash_on_its_way_out_of_the_pool(make_node):
    """Its copy looks like a pruned one, but the pool may have nothing to return to."""
    for node in crash_at_each_step(make_node, is_pooled=True, is_empty=True):
        node.recover()
        assert node.read_volumes() == {NAME: ""}


def test_a_directory_of_the_user_keeps_its_files_after_any_crash(make_node, tmp_path, monkeypatch):
    """The pool gets a copy of it. No directory is recorded, which must not mean the current one."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / ".dray-moved").mkdir()
    write(own := tmp_path / "own", "data")
    labels = (*LABELS.items(), (LABEL_VOLUME_IN_PLACE, str(own)))
    request = VolumeRequest(NAME, driver_opts=(("device", str(own)),), labels=labels)
    for steps in itertools.count():
        node = make_node()
        run(node.engine.ensure_volume(request))
        has_crashed = node.crash_during(convert(node), steps)
        node.recover()
        assert (node.read_volumes(), read(own)) == ({NAME: "data"}, "data")
        if not has_crashed:
            break
    assert node.is_pooled()


def test_the_replaced_files_are_deleted_later_if_containers_wait(node):
    """That keeps the pause short."""
    node.add_volume("data", is_pooled=False)
    node.conversions = Conversions(node.pool, node.engine, Mock(find=lambda *_: None))
    run(convert(node))
    assert count_copies(node) == 2
    run(node.conversions.remove_replaced_data())
    assert (node.read_volumes(), count_copies(node)) == ({NAME: "data"}, 1)


@pytest.mark.parametrize("is_pooled", [False, True])
def test_a_volume_that_was_created_and_written_after_the_crash_is_not_replaced(
    make_node, is_pooled
):
    """`docker run` creates a missing volume. Both copies stay until a user decides."""
    node = crash_without_volume(make_node, is_pooled=is_pooled)
    node.add_volume("newer", is_pooled=False)
    with pytest.raises(FailedPrecondition, match="while its data was being moved"):
        node.recover()
    assert node.read_volumes()[NAME] == "newer"
    assert read(node.pool.get_data_directory(NAME)) == "data"


def test_the_pool_keeps_the_data_if_the_plain_copy_was_pruned(make_node):
    """`docker volume prune` takes the temporary volume."""
    node = crash_without_volume(make_node, is_pooled=True)
    shutil.rmtree(records.read_change(node.pool, NAME).plain_directory)
    node.recover()
    assert (node.read_volumes(), node.is_pooled()) == ({NAME: "data"}, True)


@pytest.mark.parametrize("text", ["", "newer"])
def test_the_pool_keeps_the_data_if_the_plain_copy_was_lost_after_its_rename(make_node, text):
    """An emptied directory is not the copy, nor is another one with files."""
    nodes = crash_at_each_step(make_node, is_pooled=True)
    node = next(n for n in nodes if not n.is_pooled() and n.read_volumes().get(NAME) == "data")
    directory = node.engine.locate(NAME)
    if text:
        directory.rename(node.engine.root / "elsewhere")
        write(directory, text)
        with pytest.raises(FailedPrecondition):
            node.recover()
        assert read(directory) == text
    else:
        (directory / "file").unlink()
        node.recover()
    assert read(node.pool.get_data_directory(NAME)) == "data"


def test_an_incomplete_plain_copy_is_never_used(make_node):
    """The pooled volume is missing because a user has removed it, and not as the commit."""
    nodes = crash_at_each_step(make_node, is_pooled=True)
    node = next(node for node in nodes if len(list(node.engine.root.glob("*/*"))) == 3)
    assert count_copies(node) == 1
    run(node.volumes.remove(NAME))
    node.recover()
    assert (node.read_volumes(), node.is_pooled()) == ({NAME: "data"}, True)


@pytest.mark.parametrize("is_pooled", [False, True])
def test_only_the_containers_of_the_volume_itself_prevent_its_conversion(node, is_pooled):
    """A stopped one counts, too."""
    node.add_volume("data", is_pooled=is_pooled)
    run(node.volumes.ensure("other", {}, is_pooled=False))
    node.engine.users = {NAME: ["stopped"], "other": ["web"]}
    with pytest.raises(FailedPrecondition, match="stopped uses volume"):
        run(convert(node))
    del node.engine.users[NAME]
    run(convert(node))
    assert node.is_pooled() != is_pooled
