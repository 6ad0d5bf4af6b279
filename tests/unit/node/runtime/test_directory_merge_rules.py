"""Which files of a volume a new version of its local directory may remove, replace or adjust."""

from __future__ import annotations

import os

import pytest

from dray.cluster.directories import EMPTY_DIGEST, Entry, EntryFlag, EntryKind, Manifest
from dray.errors import FailedPrecondition
from dray.node.volumes.local import merge
from dray.node.volumes.local.core import MergePlan, Present, Right, plan_merge, select_overwritable
from tests.support.local_directories import Rig, read, write

ROOT = Entry("", EntryKind.DIRECTORY)
OTHER = Entry("other", EntryKind.FILE, "other", 5)  # so that no checkout is empty
FILE = Entry("x", EntryKind.FILE, "first", 5, 0o644)
EDITED = FILE._replace(content="second")
EMPTY = FILE._replace(content=EMPTY_DIGEST, size_bytes=0)
DATABASE = EDITED._replace(flags=EntryFlag.DATA)
DIRECTORY = Entry("x", EntryKind.DIRECTORY)
PLACEHOLDER = DIRECTORY._replace(flags=EntryFlag.PLACEHOLDER)
LINK = Entry("x", EntryKind.LINK, "target")


def version(entry=None, origin="own", **fields):
    """Return a version of a checkout that has this at the path x."""
    return Manifest((ROOT, OTHER, entry) if entry else (ROOT, OTHER), origin, **fields)


def written(entry, *names):
    """Return a volume's entry that is exactly as dray wrote it."""
    return Present(entry, Right.REMOVE, names)


def plan(new, shipped, present, *, interrupted=None, was_removed=False):
    """Return the changes to a volume that has `present` at the path x."""
    volume = {"": written(ROOT), "other": written(OTHER), "x": present}
    return plan_merge(new, shipped, interrupted, volume.get, lambda _: was_removed)


def test_overwriting_never_covers_a_database_or_a_stand_in():
    """Not even if the user names the whole directory."""
    entries = (FILE, EMPTY, DATABASE, PLACEHOLDER)
    assert list(select_overwritable(Manifest(entries), [""])) == [FILE]


@pytest.mark.parametrize(
    ("new", "old", "present", "expected"),
    [
        (version(), FILE, written(FILE), MergePlan(removals=[FILE])),
        (version(), FILE, None, MergePlan()),
        (version(), DATABASE, written(DATABASE), MergePlan()),
        (version(left_out=("x",)), FILE, written(FILE), MergePlan()),
        (version(PLACEHOLDER), FILE, written(FILE), MergePlan()),
        (version(), DIRECTORY, written(DIRECTORY, "upload"), MergePlan()),
        (version(DIRECTORY), FILE, written(DIRECTORY), MergePlan()),
        (version(DIRECTORY), FILE, Present(EDITED), MergePlan(conflicts=["x"])),
    ],
    ids=[
        "deleted locally",
        "gone already",
        "a database",
        "only not shipped",
        "missing locally, but mounted",
        "a container has filled it",
        "it has the new kind already",
        "a container has changed it",
    ],
)
def test_a_file_goes_only_if_the_user_has_deleted_it_and_nothing_is_lost(
    new, old, present, expected
):
    """The checkout had it at its last deployment."""
    assert plan(new, [version(old)], present) == expected


def test_a_file_that_was_restored_after_its_removal_stays():
    """A backup has brought it back."""
    assert plan(version(), [version(FILE)], written(FILE), was_removed=True).kept == ["x"]


@pytest.mark.parametrize(
    ("shipped", "interrupted", "is_removed"),
    [
        ([version()], version(FILE), True),
        ([version()], version(FILE, "colleague"), False),
        ([version(), version(FILE, "colleague")], version(), False),
    ],
    ids=["own attempt", "attempt of a colleague", "not part of the own attempt"],
)
def test_an_interrupted_update_counts_only_for_its_own_checkout(shipped, interrupted, is_removed):
    """Another checkout lacks whatever is not in version control."""
    changes = plan(version(), shipped, written(FILE), interrupted=interrupted)
    assert changes == (MergePlan(removals=[FILE]) if is_removed else MergePlan(kept=["x"]))


def test_an_unchanged_file_does_not_replace_what_a_colleague_has_made_of_it():
    """This checkout is merely behind."""
    shipped = [version(FILE), version(LINK, "colleague")]
    assert plan(version(FILE), shipped, written(LINK)) == MergePlan(differing=["x"])


def test_a_file_returns_when_an_interrupted_update_is_taken_back():
    """That update had put a directory in its place."""
    changes = plan(
        version(FILE), [version(FILE)], written(DIRECTORY), interrupted=version(DIRECTORY)
    )
    assert changes == MergePlan(removals=[DIRECTORY], writes=[FILE])


@pytest.mark.parametrize(("entry", "differing"), [(FILE, ["x"]), (DIRECTORY, [])])
def test_what_a_container_has_removed_stays_away(entry, differing):
    """An empty directory is not worth a note."""
    assert plan(version(entry), [version(entry)], None) == MergePlan(differing=differing)


@pytest.mark.parametrize(
    ("new", "old", "present", "is_written"),
    [
        (EMPTY, FILE, written(FILE), True),
        (EMPTY, None, Present(FILE, Right.REPLACE), False),
        (DATABASE, EMPTY, written(EMPTY), True),
        (DATABASE, FILE, written(FILE), False),
    ],
    ids=["emptied by the user", "a new stand-in", "a database for a stand-in", "for content"],
)
def test_stand_ins_and_databases_replace_no_content(new, old, present, is_written):
    """Even where dray has the right to replace the file."""
    assert plan(version(new), [version(old)], present).writes == ([new] if is_written else [])


CHMODDED, CHOWNED = FILE._replace(mode=0o600), FILE._replace(uid=7, flags=EntryFlag.OWNER_CHOSEN)


@pytest.mark.parametrize(
    ("new", "present", "is_adjusted"),
    [
        (CHOWNED, written(FILE), True),
        (CHOWNED, written(FILE._replace(uid=999)), False),
        (CHMODDED, written(FILE._replace(mode=0o640)), False),
        (CHMODDED, Present(FILE), False),
    ],
    ids=["as shipped", "a container's owner", "a container's mode", "a container's file"],
)
def test_a_users_owner_or_mode_replaces_only_the_shipped_one(new, present, is_adjusted):
    """A server may refuse to start with another."""
    changes = plan(version(new), [version(FILE)], present)
    assert (len(changes.adjustments), changes.differing) == ((1, []) if is_adjusted else (0, ["x"]))


# ---- containers that write between the plan and its execution


@pytest.fixture
def rig(tmp_path):
    """Return a checkout and a volume with a file, a directory and a link."""
    rig = Rig(tmp_path)
    write(rig.local, {"file": "1", "other": "1"})
    (rig.local / "spool").mkdir()
    (rig.local / "link").symlink_to("file")
    rig.up()
    return rig


def update_while(rig, monkeypatch, container):
    """Update the volume; the container acts after the plan is made."""
    monkeypatch.setattr(merge, "check_space", lambda *_: container())
    rig.up()


def test_only_replaced_and_removed_entries_are_saved(rig):
    """A link is saved as a link."""
    assert not rig.store.locate_replaced("volume").exists()
    (rig.local / "link").unlink()
    rig.up()
    assert [os.readlink(p) for p in rig.store.locate_replaced("volume").glob("*/*")] == ["file"]


@pytest.mark.parametrize("is_edited", [True, False], ids=["edited", "deleted"])
def test_a_file_that_a_container_has_just_written_stays(rig, monkeypatch, is_edited):
    """The update fails, and the next one finds the conflict."""
    (rig.local / "file").unlink()
    write(rig.local, {"file": "2"} if is_edited else {})
    with pytest.raises(FailedPrecondition, match="just changed"):
        update_while(rig, monkeypatch, lambda: write(rig.volume, {"file": "container"}))
    assert read(rig.volume)["file"] == "container"


def test_a_file_that_has_just_become_something_else_is_not_read(rig, monkeypatch):
    """It might be a pipe, or a device of the node."""

    def container():
        (rig.volume / "file").unlink()
        (rig.volume / "file").mkdir()

    write(rig.local, {"file": "2"})
    with pytest.raises(FailedPrecondition, match="just changed"):
        update_while(rig, monkeypatch, container)


def test_a_directory_that_a_container_has_just_filled_stays(rig, monkeypatch):
    """The rest of the update goes on."""
    (rig.local / "spool").rmdir()
    update_while(rig, monkeypatch, lambda: write(rig.volume, {"spool/mail": "container"}))
    assert read(rig.volume)["spool/mail"] == "container"
