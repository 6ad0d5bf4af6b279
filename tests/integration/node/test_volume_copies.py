"""Backups, restores and moves are exact, and a failure leaves the old data as it was."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import io
import os
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from dray.cli.workflows.storage import local_backups
from dray.daemon.log import get_logger
from dray.errors import DrayError, FailedPrecondition, PeerMisbehaved, Unavailable, UsageError
from dray.model import VolumeSpec
from dray.node.runtime.interface import VolumeRequest
from dray.node.volumes import staging
from dray.node.volumes.directories import new_staging_path, old_data_path, resolve_volume_directory
from dray.node.volumes.transfers import VolumeTransfers
from dray.node.volumes.tree import FileTree, write_chattr_flags
from dray.scheduler.features.volumes.steps.transfers import compare_copies
from dray.views import CopyOptions, TaskTarget, VolumeTarget
from tests.integration.node.volume_files import describe, fill, fill_deep
from tests.support.builders import CLUSTER_ID
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime

FIRST, SECOND = VolumeTarget("n1", "data", "shop"), VolumeTarget("n2", "data", "shop")


class NodesWithVolume:
    """A client of two nodes with real directories; the first one has the volume."""

    def __init__(self, top: Path) -> None:
        self.engines = {node: FakeEngine(lambda: 0.0) for node in ("n1", "n2")}
        self.runtimes = {node: FakeRuntime(engine) for node, engine in self.engines.items()}
        self.transfers = {
            node: VolumeTransfers(runtime, get_logger("test"))
            for node, runtime in self.runtimes.items()
        }
        self.first, self.second = top / "n1/_data", top / "n2/_data"
        for node, directory in (("n1", self.first), ("n2", self.second)):
            directory.mkdir(parents=True)
            self.engines[node].volume_directories["data"] = str(directory)
        request = VolumeRequest("data", labels=(("dray.project", "shop"),))
        asyncio.run(self.runtimes["n1"].ensure_volume(request))
        (self.first / "old").write_text("old")
        self.before_manifest = lambda: None
        self.alter = lambda archive: archive

    async def copy_from_task(self, options):
        """Yield an archive or a manifest."""
        if options.is_manifest:
            await asyncio.to_thread(self.before_manifest)
        transfers = self.transfers[options.volume.node]
        pieces = transfers.read(options.volume, is_manifest=options.is_manifest)
        async with contextlib.aclosing(pieces):
            async for piece in pieces:
                yield piece

    @contextlib.asynccontextmanager
    async def open(self, _node, request):
        """Give the leader a relay that reads from a node."""
        async with contextlib.aclosing(self.copy_from_task(request.copy_from)) as pieces:
            yield SimpleNamespace(output=lambda: pieces)

    async def copy_to_task(self, options, archive):
        """Replace a volume."""
        target = dataclasses.replace(options.volume, made=VolumeSpec("data", "data"))
        await self.transfers[target.node].replace(target, CLUSTER_ID, self.alter(archive))


@pytest.fixture
def cluster(tmp_path: Path) -> NodesWithVolume:
    """Two nodes."""
    return NodesWithVolume(tmp_path)


@contextlib.contextmanager
def mounted(directory: Path, *options: str) -> Iterator[None]:
    """Mount a file system in memory."""
    subprocess.run(["mount", *options, "none", directory], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", directory], check=True)


def _backup(cluster: NodesWithVolume, path: Path, *, is_in_use: bool = False) -> str:
    return asyncio.run(local_backups.back_up_volume(cluster, FIRST, path, is_in_use=is_in_use))[1]


def _restore(cluster: NodesWithVolume, path: Path) -> None:
    asyncio.run(local_backups.restore_volume(cluster, FIRST, path))


def _move(cluster: NodesWithVolume) -> None:
    """Copy and compare, as the leader's steps do."""

    async def move():
        reading = cluster.copy_from_task(CopyOptions(TaskTarget(), "/.", volume=FIRST))
        async with contextlib.aclosing(reading) as archive:
            await cluster.copy_to_task(CopyOptions(TaskTarget(), "/.", volume=SECOND), archive)
        await compare_copies(cluster, ("n1", FIRST), ("n2", SECOND))

    asyncio.run(move())


def _assert_refused(cluster: NodesWithVolume, path: Path, cause: str) -> None:
    """A restore fails, and leaves the data and nothing beside it."""
    before = describe(cluster.first)
    with pytest.raises(DrayError, match=cause):
        _restore(cluster, path)
    assert describe(cluster.first) == before
    assert os.listdir(cluster.first.parent) == ["_data"]


def _tar(path: Path, *entries: tuple[str, bytes, str], size_bytes: int = 0) -> Path:
    with tarfile.open(path, mode="w") as archive:
        for name, kind, link in entries:
            entry = tarfile.TarInfo(name)
            entry.type, entry.linkname = kind, link
            entry.size = size_bytes if entry.isfile() else 0
            archive.addfile(entry, io.BytesIO(b"x" * entry.size))
    return path


def test_content_and_metadata_survive_backup_restore_and_move(
    cluster: NodesWithVolume, tmp_path: Path
) -> None:
    """Also a file of a terabyte with holes, and a path that no system call takes."""
    fill(cluster.first)
    fill_deep(cluster.first)
    original = describe(cluster.first)
    assert _backup(cluster, tmp_path / "backup") == ""
    (cluster.first / "ledger").write_text("changed")
    (cluster.first / "newer").touch()
    _restore(cluster, tmp_path / "backup")
    assert describe(cluster.first) == original
    assert os.listdir(cluster.first.parent) == ["_data"]
    _move(cluster)
    assert describe(cluster.second) == original


def test_gnu_tar_extracts_a_backup_and_its_archive_can_be_restored(
    cluster: NodesWithVolume, tmp_path: Path
) -> None:
    """The data never depends on dray. Sockets and linked FIFOs are beyond tar."""
    fill(cluster.first)
    (cluster.first / "socket").unlink()
    (cluster.first / "fifo").unlink()
    os.removexattr(cluster.first, "system.posix_acl_default")  # tar would let files inherit it
    os.removexattr(cluster.first / "shared", "system.posix_acl_default")
    (cluster.first / "empty").touch()  # and reads times before 1970 in its own way
    original = describe(cluster.first)
    _backup(cluster, tmp_path / "backup")
    tar = ["tar", "--xattrs", "--xattrs-include=*", "--numeric-owner", "-C", cluster.second]
    subprocess.run([*tar, "-xpf", tmp_path / "backup"], check=True)
    assert describe(cluster.second) == original
    subprocess.run([*tar, "--format=posix", "-cSf", tmp_path / "by-tar", "."], check=True)
    _restore(cluster, tmp_path / "by-tar")
    assert describe(cluster.first) == original


@pytest.mark.parametrize("tar_format", [tarfile.PAX_FORMAT, tarfile.GNU_FORMAT])
def test_a_backup_of_an_earlier_release_is_restored(cluster, tmp_path, tar_format) -> None:
    """It has no checksum, and its root directory has an owner."""
    (cluster.second / ("ü" * 100)).write_text("42")
    (cluster.second / "link").symlink_to("../etc/hostname")
    os.chown(cluster.second, 999, 999)
    with tarfile.open(tmp_path / "backup", mode="w", format=tar_format) as archive:
        archive.add(cluster.second, ".")
    assert not local_backups.verify_backup_file(tmp_path / "backup").has_checksum
    _restore(cluster, tmp_path / "backup")
    assert sorted(os.listdir(cluster.first)) == ["link", "ü" * 100]
    assert (cluster.first / ("ü" * 100)).read_text() == "42"
    assert cluster.first.stat().st_uid == 999


def test_any_damage_to_a_backup_is_detected(cluster: NodesWithVolume, tmp_path: Path) -> None:
    """A changed byte or a cut anywhere; by the command, and again by the node."""
    _backup(cluster, tmp_path / "backup")
    data, damaged = (tmp_path / "backup").read_bytes(), tmp_path / "damaged"
    flips = (data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in range(0, len(data), 7))
    cuts = (data[:at] for at in range(0, len(data), 128))
    for variant in (*flips, *cuts, data + b"more", bytes(len(data))):
        damaged.write_bytes(variant)
        with pytest.raises(UsageError, match="not a complete archive"):
            local_backups.verify_backup_file(damaged)
    damaged.write_bytes(data.replace(b"\0old\0", b"\0odd\0"))
    _assert_refused(cluster, damaged, "checksum does not match")


def test_a_truncated_legacy_backup_is_detected(tmp_path: Path) -> None:
    """Also between two entries, which `tarfile` takes for the end."""
    path = _tar(tmp_path / "backup", ("a", tarfile.REGTYPE, ""), ("b", tarfile.REGTYPE, ""))
    data = path.read_bytes()
    for variant in (data[:512], data[:1024], data[:512] + b"?" + data[513:], bytes(1024) + data):
        path.write_bytes(variant)
        with pytest.raises(UsageError, match="not a complete archive"):
            local_backups.verify_backup_file(path)


def test_archive_paths_and_links_that_escape_the_volume_are_refused(
    cluster: NodesWithVolume, tmp_path: Path
) -> None:
    """No name and no link leads elsewhere."""
    (cluster.second / "file").write_text("other")
    outside = describe(cluster.second)
    link = ("link", tarfile.SYMTYPE, str(cluster.second))
    for entries, cause in (
        ([("../file", tarfile.REGTYPE, "")], "outside of the volume"),
        ([link, ("link/new", tarfile.REGTYPE, "")], "cannot write /link/new"),
        ([link, ("link", tarfile.DIRTYPE, "")], "cannot write /link"),
        ([link, ("hard", tarfile.LNKTYPE, "link/file")], "cannot write /hard"),
    ):
        _assert_refused(cluster, _tar(tmp_path / "backup", *entries), cause)
    assert describe(cluster.second) == outside


def test_a_restore_that_fills_the_disk_fails_and_keeps_the_old_data(
    cluster: NodesWithVolume, tmp_path: Path
) -> None:
    """And the space is free again."""
    backup = _tar(tmp_path / "backup", ("large", tarfile.REGTYPE, ""), size_bytes=3_000_000)
    with mounted(cluster.first.parent, "-t", "tmpfs", "-o", "size=1m"):
        cluster.first.mkdir()
        (cluster.first / "old").write_text("old")
        _assert_refused(cluster, backup, "cannot write /large: No space left")


def test_an_interrupted_restore_or_move_keeps_the_old_data_and_leaves_no_volume(
    cluster: NodesWithVolume, tmp_path: Path
) -> None:
    """Even after the last byte. What a crash has left goes, and a move leaves no empty volume."""

    async def interrupted(archive):
        async for piece in archive:
            yield piece
        raise Unavailable("the connection was lost")

    cluster.alter = interrupted
    Path(new_staging_path(str(cluster.first)), "left").mkdir(parents=True)
    # More than a pipe holds, so the worker has begun to unpack before the interruption.
    backup = _tar(tmp_path / "backup", ("a", tarfile.REGTYPE, ""), size_bytes=3_000_000)
    _assert_refused(cluster, backup, "was lost")
    with pytest.raises(Unavailable):
        _move(cluster)
    assert not cluster.engines["n2"].volumes


@pytest.mark.parametrize("checks_before", [1, 2])
def test_a_container_starting_during_a_restore_fails_it_and_old_data_is_kept(
    cluster, tmp_path, checks_before
) -> None:
    """Before the swap the restore is refused; right after it the old files are not removed."""
    answers = iter([()] * checks_before)

    async def users(_name):
        return next(answers, ("shop/db.1",))

    cluster.transfers["n1"]._list_mounting_containers = users
    with pytest.raises(FailedPrecondition, match=r"shop/db\.1"):
        _restore(cluster, _tar(tmp_path / "backup", ("a", tarfile.REGTYPE, "")))
    (old,) = cluster.first.parent.glob("*/old")
    assert (old.parent == cluster.first) == (checks_before == 1)


def test_a_crash_midway_through_a_swap_by_renames_restores_the_old_directory(
    cluster: NodesWithVolume,
) -> None:
    """On a file system that cannot exchange two directories."""
    staging._swap_by_renames(str(cluster.first), str(cluster.second))
    assert (os.listdir(cluster.first), os.listdir(cluster.second)) == ([], ["old"])
    cluster.second.rename(old_data_path(str(cluster.second)))
    assert os.listdir(resolve_volume_directory("data", str(cluster.second))) == ["old"]


def test_a_move_to_a_file_system_without_xattrs_fails_and_names_the_file(
    cluster: NodesWithVolume,
) -> None:
    """The error names the file and the cause."""
    os.setxattr(cluster.first / "old", "user.note", b"kept")
    with mounted(cluster.second.parent, "-t", "ramfs"):
        cluster.second.mkdir()
        with pytest.raises(DrayError, match="extended attributes of /old: Operation not supported"):
            _move(cluster)
    assert not cluster.engines["n2"].volumes


@pytest.mark.parametrize(
    ("is_new", "has_arrived", "stays"),
    [(True, False, False), (True, True, True), (False, False, True)],
)
def test_crash_cleanup_removes_only_new_volumes_whose_data_never_arrived(
    cluster, is_new, has_arrived, stays
) -> None:
    """A volume that existed before stays, however empty it is."""
    _move(cluster)
    Path(new_staging_path(str(cluster.second), is_new_volume=is_new)).mkdir()
    if not has_arrived:
        (cluster.second / "old").unlink()
    asyncio.run(cluster.transfers["n2"].remove_unfinished(CLUSTER_ID))
    assert bool(cluster.engines["n2"].volumes) == stays


def test_a_move_fails_if_the_copy_differs_from_the_source(cluster: NodesWithVolume) -> None:
    """A difference that no archive has seen refuses it."""
    cluster.before_manifest = lambda: [os.utime(path) for path in cluster.second.iterdir()]
    with pytest.raises(FailedPrecondition, match="/old differs in modification time"):
        _move(cluster)


def test_a_copy_onto_an_existing_volume_is_refused(cluster: NodesWithVolume) -> None:
    """A client of `CopyVolume` is about to remove the original."""
    _move(cluster)
    options = CopyOptions(TaskTarget(), "/.", volume=dataclasses.replace(SECOND, is_new=True))
    with pytest.raises(FailedPrecondition, match="has a volume data already"):
        asyncio.run(cluster.copy_to_task(options, None))
    assert os.listdir(cluster.second) == ["old"]


def test_an_immutable_file_is_restored_but_not_moved(
    cluster: NodesWithVolume, tmp_path: Path
) -> None:
    """The engine could remove only a part of the original."""
    try:
        with FileTree(str(cluster.first)) as tree, tree.open("old") as (_, _, descriptor):
            write_chattr_flags(descriptor, ["schg"])
        _backup(cluster, tmp_path / "backup")
        _restore(cluster, tmp_path / "backup")
        assert os.listdir(cluster.first.parent) == ["_data"]
        with pytest.raises(FailedPrecondition, match="/old is immutable"):
            _move(cluster)
    finally:
        for path in tmp_path.glob("n?/*/old"):
            with path.open() as file:
                write_chattr_flags(file.fileno(), [])


def test_a_failed_backup_leaves_no_file_and_replaces_none(
    cluster: NodesWithVolume, tmp_path: Path
) -> None:
    """A volume that is in use may change, which is a warning."""
    backups = tmp_path / "backups"
    backups.mkdir()
    cluster.before_manifest = lambda: (cluster.first / "old").write_bytes(os.urandom(8))
    with pytest.raises(FailedPrecondition, match="/old differs in size, content"):
        _backup(cluster, backups / "backup")
    assert not os.listdir(backups)
    assert "changed during the backup: /old" in _backup(cluster, backups / "live", is_in_use=True)
    cluster.before_manifest = lambda: (backups / "backup").write_text("another")
    with pytest.raises(FailedPrecondition, match="is not replaced"):
        _backup(cluster, backups / "backup")
    assert sorted(os.listdir(backups)) == ["backup", "live"]
    assert (backups / "backup").read_text() == "another"


def test_an_older_nodes_volume_can_be_backed_up_but_not_compared(
    cluster: NodesWithVolume, tmp_path: Path
) -> None:
    """It answers every request with the engine's archive."""
    data = _tar(tmp_path / "engine", ("a", tarfile.REGTYPE, "")).read_bytes()

    async def copy_from_task(_options):
        yield data

    cluster.copy_from_task = copy_from_task
    assert "only through Docker" in _backup(cluster, tmp_path / "backup")
    assert local_backups.verify_backup_file(tmp_path / "backup").has_checksum
    with pytest.raises(PeerMisbehaved, match="manifest"):
        asyncio.run(compare_copies(cluster, ("n1", FIRST), ("n2", SECOND)))
