"""A mirror follows a server's directory through every change of a path's type."""

from __future__ import annotations

import itertools
import shutil

import pytest

from dray.node.volumes.local.mirror_files import MirrorFiles
from dray.node.volumes.local.store import VersionStore

KINDS = ("missing", "file", "directory", "link")


@pytest.mark.parametrize("kinds", list(itertools.permutations(KINDS, 2)))
def test_a_mirror_equals_its_source_and_follows_no_link(tmp_path, kinds):
    """It keeps its own inode, which containers have mounted, and only the latest version."""
    source, outside = tmp_path / "source", tmp_path / "outside"
    outside.mkdir()
    (outside / "file").write_text("private")
    stores = [VersionStore(tmp_path / name, "mirror") for name in ("server", "other")]
    server, mirror = map(MirrorFiles, stores)
    inodes = set()
    for sequence, kind in enumerate(kinds, 1):
        shutil.rmtree(source, ignore_errors=True)
        source.mkdir()
        if kind == "file":
            (source / "a").write_text("text")
            (source / "a").chmod(0o600)
        elif kind == "directory":
            (source / "a").mkdir(0o750)
            (source / "a/file").write_text("inner")
        elif kind == "link":
            (source / "a").symlink_to(outside)
        state = server.capture(str(source), 0)
        assert (state.sequence, server.capture(str(source), sequence)) == (sequence, state)
        for name in ("manifests", "contents"):
            shutil.copytree(*(store.create(name) for store in stores), dirs_exist_ok=True)
        mirror.update(state)
        inodes.add(mirror.path.stat().st_ino)
        assert server.capture(str(mirror.path), 0) == state == mirror.read_state()
        assert len(list(stores[1].create("contents").iterdir())) == (kind in ("file", "directory"))
    assert (len(inodes), (outside / "file").read_text()) == (1, "private")


def test_a_servers_own_mirror_follows_its_directory(tmp_path):
    """A container that started while the directory was missing still has the mirror."""
    (source := tmp_path / "source").mkdir()
    server = MirrorFiles(VersionStore(tmp_path / "server", "mirror"))
    state = server.capture(str(source), 0)
    assert not server.has_files()
    server.update(state)
    (source / "pem").write_text("renewed")
    server.capture(str(source), 0)
    assert (server.path / "pem").read_text() == "renewed"


def test_the_mirror_of_a_file_follows_a_link_and_keeps_the_inode_that_containers_have(tmp_path):
    """A renewal points the link at a new certificate."""
    stores = [VersionStore(tmp_path / name, "mirror") for name in ("server", "other")]
    server, mirror = map(MirrorFiles, stores)
    link, inodes = tmp_path / "live.pem", set()
    for number, text in enumerate(("a long first one", "short", "")):
        (file := tmp_path / f"{number}.pem").write_text(text)
        file.chmod(0o600 + number)
        link.unlink(missing_ok=True)
        link.symlink_to(file)
        state = server.capture(str(link), 0)
        for name in ("manifests", "contents"):
            shutil.copytree(*(store.create(name) for store in stores), dirs_exist_ok=True)
        mirror.update(state)
        mounted = mirror.locate_mount_source()
        assert (mounted.read_text(), mounted.stat().st_mode) == (text, file.stat().st_mode)
        inodes.add(mounted.stat().st_ino)
    assert len(inodes) == 1
