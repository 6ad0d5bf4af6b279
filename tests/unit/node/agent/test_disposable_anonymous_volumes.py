"""A node reports which anonymous volumes a service would not miss."""

from __future__ import annotations

import asyncio
import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dray.cluster.node_messages import NodeVolume
from dray.errors import Unavailable
from dray.model import AttemptState
from dray.node.agent.core.task import TaskState
from dray.node.runtime.interface import MountedVolume
from dray.node.session import reports
from dray.node.session.reports import AnonymousVolumeInspector
from dray.node.volumes.inventory import written_files
from dray.node.volumes.inventory.written_files import ENTRIES_MAX, has_files
from tests.support.builders import a_slot, task_id

VOLUMES = (NodeVolume("shop", "db.1.abcdef@/data", "old"), NodeVolume("shop", "data", "named"))


def build_inspector(directory, state=AttemptState.RUNNING, mounted="old"):
    """Return an inspector of a node whose one task mounts a volume; None: its engine is away."""

    async def find_volume_directory(_):
        if directory is None:
            raise Unavailable("the engine does not respond")
        return str(directory)

    async def inspect(*_, **__):
        return SimpleNamespace(volumes=(MountedVolume(name=mounted, target="/data"),))

    runtime = SimpleNamespace(find_volume_directory=find_volume_directory, inspect=inspect)
    task = TaskState(task_id(1), a_slot(1, "db"), state=state, container_id="c")
    return AnonymousVolumeInspector(runtime, lambda _: [task])


def test_has_files_counts_regular_files_but_not_directories_pipes_or_symlinks(tmp_path) -> None:
    """Mount points and pipes are not, and links are not followed."""
    (tmp_path / "a/b").mkdir(parents=True)
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "link").symlink_to("/etc")
    assert not has_files(str(tmp_path))
    (tmp_path / "a/b/table").touch()
    assert has_files(str(tmp_path))


def test_files_from_the_image_do_not_count_until_they_are_written(tmp_path) -> None:
    """A file with an old date counts if it arrives after the container's start."""
    (volume := tmp_path / "_data").mkdir()
    (file := volume / "index.html").touch()
    os.utime(file, (1, 1))
    copied_unix_s = file.stat().st_ctime
    assert not has_files(str(volume), copied_unix_s + 1)
    assert has_files(str(volume), copied_unix_s - 1)
    file.write_text("edited")
    assert has_files(str(volume), copied_unix_s + 3_600)


def test_a_missing_or_too_large_directory_counts_as_having_files(tmp_path) -> None:
    """A directory that cannot be read, or a tree that is too large."""
    assert has_files(str(tmp_path / "missing"))
    for number in range(ENTRIES_MAX + 1):
        (tmp_path / str(number)).mkdir()
    assert has_files(str(tmp_path))


async def test_an_empty_volume_is_dispensable_until_it_gets_a_file(tmp_path) -> None:
    """Then it is no longer polled."""
    inspector = build_inspector(tmp_path)
    assert await inspector.list_dispensable(VOLUMES) == {"old"}
    assert not await inspector.has_new_files()
    (tmp_path / "table").touch()
    assert await inspector.has_new_files()
    assert (await inspector.list_dispensable(VOLUMES), inspector.empty) == (set(), {})


@pytest.mark.parametrize("directory", [None, ""])
async def test_a_volume_without_a_known_directory_is_not_dispensable(directory) -> None:
    """The engine is away, or another driver stores it."""
    assert await build_inspector(directory).list_dispensable(VOLUMES) == set()


@pytest.mark.parametrize(
    ("state", "names"), [(AttemptState.RUNNING, {"old"}), (AttemptState.PENDING, set())]
)
async def test_a_volume_that_the_slots_running_task_does_not_mount_is_dispensable(
    tmp_path, state, names
) -> None:
    """The new image has no such VOLUME."""
    (tmp_path / "table").touch()
    inspector = build_inspector(tmp_path, state, "new")
    assert await inspector.list_dispensable(VOLUMES) == inspector.unused == names


@pytest.mark.parametrize(("name", "polls"), [("upload", 1), ("7", 3)])
def test_a_poll_checks_new_files_and_a_few_of_the_image(tmp_path, monkeypatch, name, polls):
    """An edit is noticed when the file's turn comes."""
    (volume := tmp_path / "_data").mkdir()
    for number in range(3 * reports.FILES_PER_POLL):
        (volume / str(number)).touch()
        os.utime(volume / str(number), (1, 1))
    inspector = build_inspector(volume)
    assert asyncio.run(inspector.list_dispensable(VOLUMES)) == {"old"}
    check = Mock(wraps=written_files._are_from_image)
    monkeypatch.setattr(written_files, "_are_from_image", check)
    assert not asyncio.run(inspector.has_new_files())
    assert len(check.call_args.args[0]) == reports.FILES_PER_POLL
    (volume / name).write_text("written")
    assert True in [asyncio.run(inspector.has_new_files()) for _ in range(polls)]
