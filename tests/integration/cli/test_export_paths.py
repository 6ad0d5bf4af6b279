"""A volume's files return to their path, and nothing that was there is lost."""

from __future__ import annotations

import asyncio
import os

import pytest

from dray.cluster.directories import make_directory_volume_name
from dray.errors import DrayError
from dray.host.export.core import LeftVolume
from dray.host.export.paths import export_path


def write_tree(directory, names, text):
    """Create files with one content."""
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def read_tree(directory):
    """Return the content of all files by relative path."""
    files = (path for path in directory.rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): path.read_text() for path in files}


def export(tmp_path, place, kept=(), *, is_file=False):
    """Export the directory `volume`."""
    key = f"./{place.name}"
    name = make_directory_volume_name("shop", key, is_file=is_file)
    return asyncio.run(
        export_path(LeftVolume(name, "shop", key, str(tmp_path / "volume")), place, kept)
    )


@pytest.mark.parametrize("is_mount_point", [False, True])
def test_a_directory_with_kept_files_is_replaced_around_them(tmp_path, is_mount_point):
    """It keeps its inode, because the user's shell is in it."""
    place = tmp_path / "shop"
    write_tree(place, ["conf/password", "conf/app", "deleted"], "local")
    write_tree(tmp_path / "volume", ["conf/password", "conf/app", "upload"], "volume")
    os.chown(tmp_path / "volume/conf", 70, 71)
    inode, kept = place.stat().st_ino, [place / "conf/password", *[place] * is_mount_point]
    aside = export(tmp_path, place, kept)
    assert aside.is_relative_to(place) == is_mount_point
    assert read_tree(aside.rename(tmp_path / "old")) == {"conf/app": "local", "deleted": "local"}
    assert read_tree(place) == {"conf/password": "local", "conf/app": "volume", "upload": "volume"}
    assert (place.stat().st_ino, (place / "conf").stat().st_uid) == (inode, 70)


def test_a_file_does_not_overwrite_what_an_earlier_export_set_aside(tmp_path):
    """A failed copy changes nothing."""
    place, before = tmp_path / "shop/db", {"db": "local", "db.before-export": "local"}
    write_tree(place.parent, before, "local")
    with pytest.raises(DrayError):
        export(tmp_path, place, is_file=True)
    assert read_tree(place.parent) == before
    write_tree(tmp_path / "volume", ["db"], "volume")
    export(tmp_path, place, is_file=True)
    assert read_tree(place.parent) == before | {"db": "volume", "db.before-export-2": "local"}
