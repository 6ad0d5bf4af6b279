"""A capture is exact, notices every change, and never leaves a cgroup frozen."""

from __future__ import annotations

import asyncio
import contextlib
import json
import mmap
import os
import random
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from dray.clock import SystemClock
from dray.errors import DrayError, ErrorCode
from dray.model import Mount, MountKind
from dray.node.volumes.capture import (
    CaptureSource,
    PauseRegistry,
    capture_directories,
    changes,
    guard,
    list_directory_users,
)
from dray.node.volumes.capture.mirror import ConcurrentChangeError, Mirror
from dray.node.volumes.capture.mounts import read_mounts
from tests.contract.runtime.rig import FakeRig, running
from tests.integration.node.volume_files import change_randomly, describe, fill, fill_deep


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """An empty directory; its copy is `copy` beside it."""
    (tmp_path / "data").mkdir()
    return tmp_path / "data"


def make_mirror(data: Path) -> Mirror:
    """Return a mirror whose copy is beside the directory."""
    return Mirror(str(data), str(data.with_name("copy")), lambda _: None)


def run_pass(mirror: Mirror, *, is_final: bool = False) -> None:
    """Run one pass."""
    mirror.run_pass(changes.begin_pass(is_final=is_final))


def run_settled_pass(mirror: Mirror) -> None:
    """Run a live pass as if all files were old, so that the next one may skip them."""
    tick = changes.begin_pass(is_final=True)
    mirror.run_pass(replace(changes.begin_pass(is_final=False), unix_ns=tick.unix_ns + 10**10))


async def capture(rig: FakeRig, data: Path, timeout_s: float = 10.0):
    """Capture one directory, with the containers of a fake engine."""
    clock = SystemClock()
    async with rig.runtime() as runtime:
        return await capture_directories(
            [CaptureSource(str(data), str(data.with_name("copy")))],
            runtime=runtime,
            pauses=PauseRegistry(data.with_name("pauses"), clock),
            clock=clock,
            pause_timeout_s=timeout_s,
            on_progress=lambda *_: None,
        )


def test_every_kind_of_file_is_copied_with_its_metadata(data: Path) -> None:
    """Without a writer nothing is paused, and holes do not count as data."""
    fill(data)
    fill_deep(data)
    result = asyncio.run(capture(FakeRig(), data))
    assert result.paused_s == 0
    assert 160_000 < result.size_bytes < 400_000
    assert describe(data.with_name("copy")) == describe(data)


@pytest.mark.parametrize("seed", range(4))
def test_the_copy_follows_random_changes(data: Path, seed: int) -> None:
    """After each pass it is exact: renames, links, truncations and changes of type."""
    rng, mirror = random.Random(seed), make_mirror(data)
    for _ in range(25):
        for _ in range(20):
            change_randomly(data, rng)
        run_settled_pass(mirror)
        assert describe(data.with_name("copy")) == describe(data)


def test_a_write_through_mmap_is_copied(data: Path) -> None:
    """The second write to a dirty page changes no timestamp."""
    (data / "db").write_bytes(bytes(4096))
    mirror = make_mirror(data)
    with (data / "db").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
        mapping[:3] = b"old"
        run_settled_pass(mirror)
        mapping[:3] = b"new"
    run_pass(mirror, is_final=True)
    assert (data.with_name("copy") / "db").read_bytes()[:3] == b"new"


def test_a_write_during_the_final_pass_raises_concurrent_change_error(data: Path) -> None:
    """A writer that was not paused cannot cause a false success."""
    (data / "db").write_text("old")
    mirror = make_mirror(data)
    run_settled_pass(mirror)
    start = changes.begin_pass(is_final=True)
    (data / "db").write_text("new")
    with pytest.raises(ConcurrentChangeError):
        mirror.run_pass(start)


@contextlib.contextmanager
def mount_tmpfs(path: Path, size: str) -> Iterator[None]:
    """Mount a small file system during a block."""
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", path], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", path], check=True)


def test_a_mount_point_inside_the_directory_fails_the_capture(data: Path) -> None:
    """A mount inside the directory is neither copied nor skipped silently."""
    with mount_tmpfs(data / "inner", "1m"), pytest.raises(DrayError, match="is mounted in"):
        asyncio.run(capture(FakeRig(), data))


def test_a_copy_that_would_leave_too_little_disk_space_is_refused(tmp_path: Path) -> None:
    """Both before it begins, and when the files grow afterwards."""
    data = tmp_path / "disk/data"
    with mount_tmpfs(data.parent, "90m"):
        data.mkdir()
        (data / "db").write_bytes(b"x" * 16 * 2**20)
        with pytest.raises(DrayError) as raised:
            asyncio.run(capture(FakeRig(), data))
        assert raised.value.code is ErrorCode.RESOURCE_EXHAUSTED
        data.with_name("copy").rmdir()
        with pytest.raises(DrayError, match="not enough space"):
            run_pass(make_mirror(data))


@pytest.mark.parametrize(
    ("source", "directory", "is_user"),
    [
        ("/srv/app", "/srv/app", True),
        ("/srv/app/db", "/srv/app", True),
        ("/srv", "/srv/app", True),
        ("/srv/app2", "/srv/app", False),
        ("/", "/srv/app", False),
        ("/var/lib/fake/volumes", "/var/lib/fake/volumes/db/_data", False),
    ],
)
async def test_users_of_a_directory_are_found_by_overlapping_mounts(
    source: str, directory: str, is_user: bool
) -> None:
    """Mounts of it, of a part and of an ancestor count, but not system-wide ones."""
    rig = FakeRig()
    async with rig.runtime() as runtime:
        mount = Mount(MountKind.BIND, source, "/data", read_only=True)
        await running(runtime, rig.request(mounts=(mount,)))
        assert bool(await list_directory_users(runtime, directory, writers_only=False)) is is_user
        assert not await list_directory_users(runtime, directory, writers_only=True)


class Writer:
    """A container of the fake engine, whose process is real and writes in a real cgroup."""

    def __init__(self, hierarchy: str, data: Path) -> None:
        self.rig = FakeRig()
        request = self.rig.request(mounts=(Mount(MountKind.BIND, str(data), "/data"),))
        container_id = asyncio.run(running(self.rig.connect(), request))
        self.cgroup = Path(
            hierarchy, f"dray-test-{os.getpid()}-{secrets.token_hex(4)}-{container_id}"
        )
        self.cgroup.mkdir()
        script = 'while :; do echo x >> "$0/first"; echo x >> "$0/second"; done'
        self.process = subprocess.Popen(["nice", "sh", "-c", script, data])
        (self.cgroup / "cgroup.procs").write_text(str(self.process.pid))
        self.rig.engine.containers[container_id].pid = self.process.pid
        self.freezer = guard._Freezer(str(self.cgroup))
        deadline_at_s = time.monotonic() + 10
        while not (data / "second").exists():
            assert time.monotonic() < deadline_at_s

    def close(self) -> None:
        """End the process and remove its cgroup."""
        self.process.kill()
        self.freezer.request(is_frozen=False)
        self.process.wait()
        self.cgroup.rmdir()


HIERARCHIES = {
    mount.fs_type: mount.path
    for mount in read_mounts()
    if mount.path.startswith("/sys/fs/cgroup")
    and (mount.fs_type == "cgroup2" or "freezer" in mount.options)
}


@pytest.fixture(params=HIERARCHIES)
def writer(request: pytest.FixtureRequest, data: Path) -> Iterator[Writer]:
    """A writer in each version of cgroups that the kernel has mounted."""
    with contextlib.closing(Writer(HIERARCHIES[request.param], data)) as started:
        yield started


@pytest.mark.parametrize("is_paused_by_user", [False, True])
def test_a_capture_is_consistent_and_restores_the_writers_pause_state(
    writer: Writer, data: Path, is_paused_by_user: bool
) -> None:
    """The copy shows one instant, and a user's pause stays."""
    writer.freezer.request(is_frozen=is_paused_by_user)
    result = asyncio.run(capture(writer.rig, data))
    assert (result.paused_s == 0) is is_paused_by_user
    assert writer.freezer.is_requested() is is_paused_by_user
    first, second = (data.with_name("copy") / name for name in ("first", "second"))
    assert first.stat().st_size - second.stat().st_size in (0, 2)


def test_a_pause_that_is_too_long_fails_the_capture(writer: Writer, data: Path) -> None:
    """The writer runs again, and the hint names the setting."""
    with pytest.raises(DrayError) as raised:
        asyncio.run(capture(writer.rig, data, timeout_s=0.000_001))
    assert "x-dray.backup.pause" in raised.value.hint
    assert not writer.freezer.is_requested()


@pytest.mark.parametrize("fault", ["daemon killed", "daemon stopped", "thawed", "both killed"])
def test_a_paused_writer_is_thawed_even_if_the_daemon_or_guard_dies(
    writer: Writer, tmp_path: Path, fault: str
) -> None:
    """The test is the daemon: a killed one closes the pipe, a stopped one does nothing."""
    timeout_s = "0.5" if fault == "daemon stopped" else "30"
    command = [sys.executable, "-I", "-S", guard.__file__, tmp_path / "record", timeout_s]
    pause = {"container_ids": [], "projects": [], "started_unix_s": 0}
    with subprocess.Popen(command, stdin=-1, stdout=-1, text=True) as process:
        print(json.dumps({**pause, "cgroups": {"db": str(writer.cgroup)}}), file=process.stdin)
        process.stdin.flush()
        assert [json.loads(process.stdout.readline()) for _ in range(2)] == ["ready", "frozen"]
        if fault == "both killed":
            process.send_signal(signal.SIGKILL)
            process.wait()
            assert writer.freezer.is_complete()
            asyncio.run(PauseRegistry(tmp_path, SystemClock()).recover())
        else:
            if fault == "daemon killed":
                process.stdin.close()
            elif fault == "thawed":
                writer.freezer.request(is_frozen=False)
            outcome = {"daemon killed": "released", "daemon stopped": "timeout"}.get(fault, fault)
            assert json.loads(process.stdout.readline())["outcome"] == outcome
    assert not writer.freezer.is_requested()
