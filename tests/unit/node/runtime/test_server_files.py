"""A server's file replaces that of its volume only if no write of a container is lost unsaved."""

from __future__ import annotations

import os
from unittest.mock import Mock

import pytest

from dray.node.volumes.local import server_files
from dray.node.volumes.local.server_files import FileState, ServerFile
from dray.node.volumes.local.store import VersionStore


class Files:
    """A server's file, and the volume's link to it or copy of it."""

    def __init__(self, root, *, is_linked=True):
        self.source, self.target = root / "app.conf", root / "volume/app.conf"
        self.target.parent.mkdir()
        self.source.write_text("first")
        if is_linked:
            os.link(self.source, self.target)
        else:
            self.target.write_text("first")
        self.store = VersionStore(root / "store", "shop")
        self.file = ServerFile(self.store, "volume", str(self.target))
        self.file.record_origin(str(self.source))

    def edit(self, text):
        """Put a new file at the server's path, as editors do."""
        (new := self.source.with_suffix(".new")).write_text(text)
        new.rename(self.source)

    def list_saved(self):
        """Return the texts that a user can recover."""
        return [path.read_text() for path in self.store.locate_replaced("volume").glob("*/*")]


@pytest.mark.parametrize("was_written_later", [False, True])
def test_an_edit_replaces_the_linked_file_after_that_is_saved(tmp_path, was_written_later):
    """A container may have written to the old file after the edit; that gives a warning."""
    files = Files(tmp_path)
    files.edit("second")
    os.utime(files.target, (0, files.source.stat().st_mtime + (10 if was_written_later else -10)))
    assert ("later writes" in files.file.follow()) == was_written_later
    assert (files.target.read_text(), files.list_saved()) == ("second", ["first"])


def test_a_copy_that_a_container_has_changed_is_never_replaced(tmp_path):
    """The warning comes only when there is an edit that it misses."""
    files = Files(tmp_path, is_linked=False)
    files.target.write_text("container")
    assert files.file.follow() == ""
    files.edit("second")
    assert "without the edits" in files.file.follow()
    assert (files.target.read_text(), files.list_saved()) == ("container", [])


@pytest.mark.parametrize("text", ["", "SQLite format 3\0"], ids=["stand-in", "database"])
def test_an_empty_file_or_a_database_replaces_nothing(tmp_path, text):
    """Not even an equal database: the journal would stay with the old file."""
    files = Files(tmp_path)
    files.target.write_text(text or "first")
    files.edit(text)
    assert files.file.follow() == ""
    assert not files.target.samefile(files.source)


def test_an_equal_file_is_linked_again_once(tmp_path, monkeypatch):
    """Git rewrites files without changing them, and later writes must reach the server's path."""
    files = Files(tmp_path)
    files.edit("first")
    monkeypatch.setattr(server_files, "put_file", Mock(wraps=server_files.put_file))
    assert [files.file.follow(), files.file.follow()] == ["", ""]
    assert files.target.samefile(files.source)
    assert (server_files.put_file.call_count, files.list_saved()) == (1, [])


def test_a_new_volume_of_the_same_name_has_no_origin(tmp_path):
    """It must not follow the file of its predecessor."""
    files = Files(tmp_path)
    files.target.unlink()
    assert [files.file.follow(), files.file.follow()] == ["", ""]
    assert not files.file.has_origin()


def test_an_untouched_copy_follows_an_edit(tmp_path):
    """No container has written to it."""
    files = Files(tmp_path, is_linked=False)
    files.edit("second")
    files.file.follow()
    assert files.target.read_text() == "second"


@pytest.mark.parametrize("path", ["source", "target"])
def test_a_database_on_either_side_is_not_followed(tmp_path, path):
    """A linked one is still current."""
    files = Files(tmp_path)
    files.target.write_text("SQLite format 3\0")
    assert files.file.read_state(str(files.source)) is FileState.CURRENT
    files.edit("SQLite format 3\0" if path == "source" else "second")
    if path == "source":
        files.target.write_text("first")
    assert files.file.read_state(str(files.source)) is FileState.UNRELATED


@pytest.mark.parametrize("case", ["no record", "another path", "no source", "no target", "a link"])
def test_files_that_cannot_be_compared_are_unrelated(tmp_path, case):
    """A link that a container has planted must not be followed on the node."""
    files = Files(tmp_path)
    file, source = files.file, files.source
    if case == "no record":
        file = ServerFile(files.store, "other", str(files.target))
    elif case == "another path":
        os.link(files.source, source := tmp_path / "other.conf")
    else:
        (files.source if case == "no source" else files.target).unlink()
    if case == "a link":
        files.target.symlink_to(files.source)
    assert file.read_state(str(source)) is FileState.UNRELATED
