"""A server's directory shows its volume's current data or is visibly retired, with real mounts."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from dray.clock import SystemClock
from dray.cluster.directories import RETIRED_NOTE
from dray.daemon.log import get_logger
from dray.errors import FailedPrecondition
from dray.host.core.units import render_seals_unit
from dray.model import LocalDirectory, VolumeSpec
from dray.node.runtime.core.volumes import build_in_place_request
from dray.node.runtime.docker.core.moved_volumes import build_marker_request
from dray.node.runtime.interface import VolumeRequest
from dray.node.settings import NodeSettings
from dray.node.system.files import lock_directory
from dray.node.volumes.pool.boot_seals import record_engine_volumes, restore_seals
from dray.node.volumes.pool.host_files import UNMOUNTED_NOTE
from dray.node.volumes.pool.host_paths import HostPaths
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime

NAME = "shop_data-0123abcd"
run = asyncio.run


def mount(*arguments) -> None:
    """Run `mount`, which creates the mount point."""
    subprocess.run(["mount", "--mkdir", *arguments], check=True)


def read(directory: Path) -> dict[str, str]:
    """Return all files below a directory."""
    files = (path for path in directory.rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): path.read_text() for path in files}


class Server:
    """A node whose directory `path` is a volume; `convert` copies that to `pooled`."""

    def __init__(self, root: Path) -> None:
        self.root, self.path, self.pooled = root, root / "srv/data", root / f"volumes/{NAME}/data"
        self.path.mkdir(parents=True)
        (self.path / "file").write_text("old")
        self.engine = FakeEngine(SystemClock().unix_s)
        self.runtime = FakeRuntime(self.engine)
        self.volume = VolumeSpec("./data", NAME, local=LocalDirectory())
        run(self.runtime.ensure_volume(VolumeRequest(NAME)))
        self.engine.volume_directories[NAME] = str(self.path)
        self.paths = HostPaths(self.runtime, root / "directories", get_logger("test"))

    def restart(self) -> None:
        """Start another daemon."""
        self.paths = HostPaths(self.runtime, self.root / "directories", get_logger("test"))
        run(self.paths.protect_disks())
        restore_seals(self.root, get_logger("test"))
        run(self.paths.sync_all())

    def copy(self, text: str = "new") -> None:
        """Give the volume another directory."""
        shutil.rmtree(self.pooled, ignore_errors=True)
        self.pooled.mkdir(parents=True)
        (self.pooled / "file").write_text(text)
        self.engine.volume_directories[NAME] = str(self.pooled)

    async def replace(self, text: str = "new") -> None:
        """Do what a conversion, a restore or a revert does."""
        async with self.paths.replacing(NAME):
            await asyncio.to_thread(self.copy, text)

    async def remove(self) -> None:
        """Remove the volume with its data."""
        async with self.paths.removing(NAME):
            await self.runtime.remove_volume(NAME)
            await asyncio.to_thread(shutil.rmtree, self.pooled)

    def convert(self, key: str = "./data") -> None:
        """Adopt the directory, and move its data elsewhere."""
        self.volume = VolumeSpec(key, NAME, local=LocalDirectory())
        run(self.paths.add("shop", self.volume, str(self.path)))
        run(self.replace())

    def write_legacy_marker(self, suffix: str) -> Path:
        """Store what earlier releases did."""
        name = hashlib.sha256(f"{NAME} {self.path}".encode()).hexdigest()
        marker = self.root / f"directories/shop/adopted/{name}{suffix}"
        marker.parent.mkdir(parents=True)
        marker.write_text(NAME)
        return marker

    def is_live(self) -> bool:
        """Return what `dray up` is told."""
        report = run(self.paths.locate("shop", self.volume, str(self.path)))
        assert report.is_in_place != bool(report.left_unix_s)
        return report.is_in_place

    def find_problem(self) -> str:
        """Return what the leader is told."""
        run(self.paths.sync_all())
        return self.paths.list_reports()[0].problem

    def read_old(self) -> list[dict[str, str]]:
        """Return the files that were set aside."""
        return [read(path) for path in self.root.glob("srv.dray-old-*/data")]


@pytest.fixture
def server(tmp_path: Path):
    """Give a server on a file system with shared mounts."""
    root = tmp_path / "host"
    mount("-t", "tmpfs", "--make-shared", "host", root)
    yield Server(root)
    subprocess.run(["umount", "--lazy", root], check=True)


def test_the_path_follows_the_data_through_a_restore_and_a_reboot(server):
    """A file that is written before the daemon starts is kept, and reported."""
    server.convert()
    (server.path / "job").write_text("dump")
    assert read(server.pooled) == {"file": "new", "job": "dump"}
    assert (server.read_old(), server.find_problem()) == ([{"file": "old"}], "")
    run(server.replace("restored"))
    assert read(server.path) == {"file": "restored"}
    subprocess.run(["umount", server.path], check=True)
    assert list(read(server.path)) == [UNMOUNTED_NOTE]
    with (server.path / "early").open("w"):
        server.restart()
    assert (read(server.path), server.is_live()) == ({"file": "restored"}, True)
    assert {"early": ""} in server.read_old()
    assert "srv.dray-old-" in server.find_problem()
    run(server.paths.retire(NAME))
    assert all(text in server.find_problem() for text in ("srv.dray-old-", RETIRED_NOTE))


def test_a_retired_path_stays_so_until_the_data_returns(server):
    """The node still has its stale copy meanwhile."""
    server.convert()
    run(server.paths.retire(NAME))
    server.restart()
    assert (os.access(server.path, os.R_OK), server.is_live()) == (False, False)
    note = server.path.with_name(f"data.{RETIRED_NOTE}")
    assert f"remove {note}" in server.find_problem()
    note.unlink()
    assert (server.find_problem(), server.is_live()) == ("", False)
    server.restart()
    assert os.listdir(server.path) == []
    run(server.paths.resume(NAME))
    assert (read(server.path), server.is_live()) == ({"file": "new"}, True)


@pytest.mark.parametrize("ending", ["resume", "release", "hand_back"])
def test_no_job_copies_a_retired_path_or_its_parent_successfully(server, ending):
    """After a reboot, the seal returns before the engine does. It leaves nothing behind."""
    server.convert()
    run(server.paths.retire(NAME))
    subprocess.run(["umount", server.path], check=True)
    restore_seals(server.root, get_logger("test"))
    for directory in (server.path, server.path.parent):
        job = subprocess.run(["tar", "-cC", directory, "."], capture_output=True, check=False)
        assert (job.returncode, b"Permission denied" in job.stderr) == (2, True)
    if ending == "release":
        run(server.runtime.remove_volume(NAME))
    run(getattr(server.paths, ending)(NAME))
    assert os.listdir(server.path.parent) == ["data"]
    assert os.listdir(server.path) == ["file" if ending == "resume" else RETIRED_NOTE]


def test_a_directory_stays_readable_while_it_is_a_copy_that_users_may_recover(server):
    """The service has started elsewhere without its data, or a move has not finished."""
    run(server.runtime.remove_volume(NAME))
    run(server.runtime.ensure_volume(build_in_place_request(NAME, (), str(server.path))))
    run(server.paths.add("shop", server.volume, str(server.path)))
    run(server.paths.retire(NAME))
    assert read(server.path)["file"] == "old"
    run(server.runtime.remove_volume(NAME))
    run(server.paths.sync_all())
    assert not os.access(server.path, os.R_OK)


@pytest.mark.parametrize("has_open_file", [False, True])
def test_a_process_in_an_unmounted_directory_cannot_write_unnoticed(server, has_open_file):
    """Its writes fail, or else the node keeps the data that they go to."""
    server.convert()
    with contextlib.ExitStack() as stack:
        directory = os.open(server.path, os.O_PATH)  # like a shell's working directory
        stack.callback(os.close, directory)
        if has_open_file:
            stack.enter_context((server.path / "log").open("a"))
        run(server.paths.retire(NAME))
        assert server.paths.may_be_written(NAME) == has_open_file
        if not has_open_file:
            with pytest.raises(OSError, match="Read-only"):
                os.mkdir("late", dir_fd=directory)
    (server.pooled / "file").write_text("the volume itself stays writable")


def test_edits_that_reach_the_volume_later_make_the_project_directory_live(server):
    """The data has returned before `dray up` sent them."""
    server.convert("./")
    run(server.paths.retire(NAME))
    left_unix_s = run(server.paths.list_records())[0].left_unix_s
    while (server.path / "file").stat().st_ctime <= left_unix_s:  # the kernel's clock is coarse
        (server.path / "file").write_text("edited")
    run(server.paths.resume(NAME))
    assert f"such as {server.path / 'file'}" in server.find_problem()
    (server.pooled / "file").write_text("edited")
    assert (server.find_problem(), server.is_live()) == ("", True)


def test_a_retired_project_directory_keeps_its_latest_files_and_later_edits(server):
    """Users go on deploying from it."""
    server.convert("./")
    run(server.paths.retire(NAME))
    assert (read(server.path)["file"], server.is_live()) == ("new", False)
    left_unix_s = run(server.paths.list_records())[0].left_unix_s
    while (server.path / "file").stat().st_ctime <= left_unix_s:  # the kernel's clock is coarse
        (server.path / "file").write_text("edited")
    run(server.paths.resume(NAME))
    assert (read(server.path)["file"], bool(server.find_problem())) == ("edited", True)
    server.path.rename(server.root / "mine")
    assert (server.find_problem(), read(server.path)) == ("", {"file": "new"})


@pytest.mark.parametrize("is_own_disk", [False, True])
def test_removing_the_volume_leaves_its_data_at_the_path(server, is_own_disk):
    """A new volume of that name does not take the path over."""
    if is_own_disk:
        mount("-t", "tmpfs", "disk", server.path)
        (server.path / "file").write_text("old")
    server.convert()
    run(server.remove())
    run(server.runtime.ensure_volume(VolumeRequest(NAME)))
    run(server.replace("unrelated"))
    assert (read(server.path)["file"], os.path.ismount(server.path)) == ("new", is_own_disk)
    kept = [text for name, text in read(server.root).items() if name.endswith("data/file")]
    assert sorted(kept) == ["new", "old", "unrelated"]


@pytest.mark.parametrize(
    ("key", "repository", "is_mounted", "pattern"),
    [
        ("./data", "elsewhere", False, "srv/shop.dray-old-*"),
        ("./data", "srv", False, "srv.dray-old-*"),
        ("../data", "srv/shop", False, "srv/shop.dray-old-*"),
        ("./data", "srv/shop", True, "srv/shop/data.dray-old-*"),
    ],
)
def test_the_old_files_are_out_of_reach_of_commits(server, key, repository, is_mounted, pattern):
    """They leave the checkout unless that is a mount point, and stay as private as they were."""
    server.path = server.root / "srv/shop/data"
    if is_mounted:
        mount("-t", "tmpfs", "disk", server.path.parent)
    server.path.mkdir(parents=True)
    (server.path / "passport").write_text("private")
    server.engine.volume_directories[NAME] = str(server.path)
    subprocess.run(["git", "init", "-q", server.root / repository], check=True)
    server.convert(key)
    (old,) = server.root.glob(pattern)
    assert (read(old / "data"), old.stat().st_mode & 0o777) == ({"passport": "private"}, 0o700)
    added = subprocess.check_output(["git", "-C", server.root / repository, "add", "-An", "."])
    assert b"passport" not in added


def test_the_old_files_leave_a_build_context_around_the_project(server):
    """The project is built with `context: ..`, and is in no repository."""
    server.path = server.root / "srv/shop/data"
    server.path.mkdir(parents=True)
    (server.path / "passport").write_text("private")
    (server.root / "srv/.dockerignore").write_text("shop/data\n")
    server.engine.volume_directories[NAME] = str(server.path)
    server.convert("./data")
    assert [path.parent for path in server.root.rglob("*.dray-old-*")] == [server.root]


def test_a_disk_below_a_mounted_volume_is_neither_hidden_nor_unmounted(server):
    """At boot, the disk is mounted before the volume."""
    mount("-t", "tmpfs", "disk", server.path / "a/media")
    (server.path / "a/media/photo").write_text("photo")
    server.convert()
    for change in (server.replace, server.remove):
        with pytest.raises(FailedPrecondition):
            run(change())
    assert read(server.path) == {"file": "new", "a/media/photo": "photo"}
    assert run(server.paths.find_path_with_disks(NAME)) == str(server.path)
    assert "a/media" in server.find_problem()


def test_the_mount_options_of_a_new_volume_show_a_disk_and_leave_it_mounted(server):
    """The next container binds the directory itself."""
    request, engine_mount = (
        build_in_place_request(NAME, (), str(server.path)),
        server.root / "_data",
    )
    run(server.runtime.remove_volume(NAME))
    run(server.runtime.ensure_volume(request))
    mount("-o", dict(request.driver_opts)["o"], server.path, engine_mount)
    assert not run(server.paths.find_path_with_disks(NAME))
    mount("-t", "tmpfs", "disk", server.path / "media")
    assert os.path.ismount(engine_mount / "media")
    subprocess.run(["umount", "--lazy", engine_mount], check=True)
    assert run(server.paths.find_path_with_disks(NAME)) == str(server.path)


def test_the_engines_mount_of_an_older_volume_no_longer_takes_disks_along(server):
    """Its container was started before the upgrade."""
    engine_mount = server.root / f"docker/volumes/{NAME}/_data"
    mount("-t", "tmpfs", "disk", server.path / "media")
    mount("--rbind", server.path, engine_mount)
    server.write_legacy_marker(".in-place")
    server.restart()
    subprocess.run(["umount", "--lazy", engine_mount], check=True)
    assert os.path.ismount(server.path / "media")


@pytest.mark.parametrize("is_edited", [False, True])
def test_a_directory_that_an_earlier_release_froze_becomes_live_unless_edited(server, is_edited):
    """An edited one is marked instead."""
    server.copy()
    marker = server.write_legacy_marker(".left")
    if is_edited:
        os.utime(marker, (1, 1))
    assert server.is_live() != is_edited
    assert read(server.path)["file"] == ("old" if is_edited else "new")
    assert bool(server.find_problem()) == (RETIRED_NOTE in read(server.path)) == is_edited


def test_a_hard_linked_file_follows_its_volume(server):
    """A conversion or a restore ends the link."""
    server.copy("")
    (file := server.root / "srv/file").hardlink_to(server.pooled / "file")
    volume = VolumeSpec("./file", NAME, local=LocalDirectory(is_file=True))
    run(server.paths.add("shop", volume, str(file)))
    run(server.replace())
    assert file.samefile(server.pooled / "file")
    server.copy()  # as `dray volume cp` does, while the file is mounted
    assert (server.find_problem(), file.samefile(server.pooled / "file")) == ("", True)
    run(server.paths.retire(NAME))
    with pytest.raises(PermissionError):
        file.read_text()
    run(server.paths.resume(NAME))
    assert (server.find_problem(), file.samefile(server.pooled / "file")) == ("", True)
    run(server.remove())
    assert (file.read_text(), file.stat().st_nlink) == ("new", 1)


def test_a_path_that_has_become_a_link_is_not_followed(server):
    """Its target is another directory, which must keep its files."""
    server.convert()
    subprocess.run(["umount", server.path], check=True)
    other = server.path.rename(server.root / "other")
    (other / "mine").write_text("mine")
    server.path.symlink_to(other)
    assert server.find_problem()
    assert server.read_old() == [{"file": "old"}]
    assert "mine" in read(other)


@pytest.mark.parametrize("inner", [".", "db"])
def test_the_data_of_another_volume_is_not_set_aside(server, inner):
    """Its containers are stopped, and would start on the wrong files."""
    (path := server.path / inner).mkdir(exist_ok=True)
    (path / "rows").write_text("current")
    run(server.paths.add("blog", VolumeSpec("./db", "z_db", local=LocalDirectory()), str(path)))
    server.convert()
    assert "blog/./db" in server.find_problem()
    run(server.remove())
    assert (read(path)["rows"], server.read_old()) == ("current", [])


def test_a_boot_seals_nothing_whose_data_has_returned_or_may_be_returning(server):
    """Neither a note that is left over nor a run beside the daemon covers the data."""
    server.convert()
    run(server.paths.retire(NAME))
    subprocess.run(["umount", server.path], check=True)
    lock = lock_directory(server.root)
    restore_seals(server.root, get_logger("test"))
    os.close(lock)
    assert os.listdir(server.path) == [RETIRED_NOTE]
    run(server.paths.resume(NAME))
    server.path.with_name(f"data.{RETIRED_NOTE}").touch()
    restore_seals(server.root, get_logger("test"))
    assert read(server.path) == {"file": "new"}


def test_the_boot_unit_seals_paths_and_markers_without_a_daemon(server):
    """A volume with files, or without the marker's options, is data."""
    server.convert()
    run(server.paths.retire(NAME))
    subprocess.run(["umount", server.path], check=True)
    volumes = server.root / "docker/volumes"
    marker = dict(build_marker_request("moved", "shop", "db").driver_opts)["device"]
    for name, device in {"moved": marker, "filled": marker, "other": "/srv"}.items():
        (volumes / name / "_data").mkdir(parents=True)
        (volumes / name / "opts.json").write_text(json.dumps({"MountDevice": device}))
    (volumes / "filled/_data/rows").touch()
    (volumes / "broken/opts.json").mkdir(parents=True)
    record_engine_volumes(server.root, f"{volumes}/moved/_data")
    command = re.findall("ExecStart=-(.*)", render_seals_unit(sys.executable))[0]
    (settings := server.root / "node.toml").write_text(
        f'data_dir = "{server.root}"\nname = "a"\nadvertise = "127.0.0.1"\n'
        'scheduler = ["127.0.0.1:7400"]\ninsecure = true\n'
    )
    assert NodeSettings.load([], {}, default_file=settings).data_dir == server.root
    environment = {**os.environ, "DRAY_NODE_CONFIG": str(settings)}
    subprocess.run(shlex.split(command), env=environment, check=True)
    paths = (server.path, *(volumes / name / "_data" for name in ("moved", "filled", "other")))
    assert [os.access(path, os.R_OK) for path in paths] == [False, False, True, True]
