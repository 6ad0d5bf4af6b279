"""A storage pool and an engine in plain directories, whose daemon can crash at any step.

`tests/integration/runtime` runs the same code on btrfs and Docker.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import shutil
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

from dray.node.runtime.core.volumes import LABEL_VOLUME_KEY, LABEL_VOLUME_PROJECT
from dray.node.runtime.interface import RefusalKind, Refused, Volume
from dray.node.volumes.pool import blocking, btrfs, conversion, engine_volumes, records, replacement
from dray.node.volumes.pool.changes import lock_volumes
from dray.node.volumes.pool.conversion import Conversions
from dray.node.volumes.pool.engine_volumes import EngineVolumes
from dray.node.volumes.pool.pool import SNAPSHOT_RECORD, Pool
from dray.node.volumes.pool.replacement import Replacements
from dray.node.volumes.pool.snapshots import Snapshots

NAME = "shop_db"
LABELS = {LABEL_VOLUME_PROJECT: "shop", LABEL_VOLUME_KEY: "db"}
_IDENTITY = "identity"  # the file that makes a directory a subvolume


class Crash(Exception):
    """The daemon has died, so not even its clean-up changes anything."""


class Engine:
    """The volumes of a Docker Engine.

    Attributes:
        users: The containers that have a volume, running or not.
    """

    def __init__(self, root, take_step):
        self.root, self.volumes, self.users, self._take_step = root, {}, {}, take_step

    def locate(self, name):
        """Return the directory that containers get."""
        device = dict(self.volumes[name].options).get("device")
        return Path(device) if device else self.root / name / "_data"

    async def info(self):
        """Name the engine's directory."""
        return SimpleNamespace(data_root=str(self.root))

    async def find_volume(self, name):
        """Return a volume, or None."""
        return self.volumes.get(name)

    async def volume_exists(self, name):
        """Return whether there is such a volume."""
        return name in self.volumes

    async def find_volume_directory(self, name):
        """Return a volume's directory."""
        return str(self.locate(name))

    async def list_storage(self, *, with_sizes):
        """List the volumes with their containers."""
        names = self.volumes
        volumes = [SimpleNamespace(name=name, users=self.users.get(name, ())) for name in names]
        return SimpleNamespace(volumes=volumes)

    async def ensure_volume(self, request):
        """Create a volume."""
        self._take_step()
        (self.root / request.name / "_data").mkdir(parents=True)
        self.volumes[request.name] = Volume(
            request.name, labels=request.labels, options=request.driver_opts
        )

    async def make_way(self, name):
        """Do nothing: the fake has no replaced containers."""

    async def remove_engine_volume(self, name):
        """Remove a volume, with the data of a plain one."""
        self._take_step()
        if self.users.get(name):
            return Refused(RefusalKind.OTHER, "volume is in use")
        if self.volumes.pop(name, None):
            shutil.rmtree(self.root / name)
        return None


class Node:
    """A pool with its engine. Each volume's data is one file."""

    def __init__(self, directory, monkeypatch):
        self.steps_left = None  # until the crash
        self.mounted = []  # the volumes of running containers
        self.engine = Engine(directory / "engine", self._take_step)
        self.pool = Pool(directory / "pool", None, None, Mock())
        self.pool.open = self.pool.create = self.pool.ensure_space = AsyncMock()
        self.volumes = EngineVolumes(self.pool, self.engine)
        self.snapshots = Snapshots(self.pool)
        self.replacements = Replacements(self.pool, self.engine)
        self.conversions = Conversions(self.pool, self.engine)
        self._numbers = itertools.count(256)
        for name in ("volumes", "snapshots", "incoming", "owners", "staging"):
            (self.pool.root / name).mkdir(parents=True)
        self._replace_system(monkeypatch)

    def _replace_system(self, monkeypatch):
        async def to_thread(function, *args, **kwargs):
            self._take_step()
            return function(*args, **kwargs)

        async def has_no_difference(_self, writable, snapshot):
            return read(writable / "data") == read(snapshot / "data")

        def list_mounts():
            return [
                SimpleNamespace(path="/mnt", root=f"/volumes/{name}/data") for name in self.mounted
            ]

        monkeypatch.setattr(asyncio, "to_thread", to_thread)
        for module in (blocking, conversion, replacement):
            monkeypatch.setattr(module, "run_to_end", _run_to_end)
        for name in ("sync", "sync_directory", "free_deleted"):
            monkeypatch.setattr(btrfs, name, lambda _: None)
        monkeypatch.setattr(btrfs, "create_subvolume", self.create_subvolume)
        monkeypatch.setattr(btrfs, "create_snapshot", self._create_snapshot)
        monkeypatch.setattr(btrfs, "read_subvolume", _read_subvolume)
        monkeypatch.setattr(btrfs, "may_be_unchanged", lambda _, snapshot: snapshot.exists())
        monkeypatch.setattr(records, "write_file", Path.write_bytes)
        monkeypatch.setattr(Replacements, "_has_no_difference", has_no_difference)
        monkeypatch.setattr(replacement, "read_mounts", list_mounts)
        monkeypatch.setattr(engine_volumes, "list_directory_users", AsyncMock(return_value=()))
        monkeypatch.setattr(Conversions, "check_space_in_engine", AsyncMock())
        monkeypatch.setattr(conversion, "measure_directory", AsyncMock(return_value=0))
        monkeypatch.setattr(conversion, "open_copy", self._open_copy)
        monkeypatch.setattr(conversion, "copy_directory", self._copy_directory)
        monkeypatch.setattr(conversion, "remove_directory", self._remove_directory)

    def _take_step(self):
        if self.steps_left == 0:
            raise Crash
        if self.steps_left is not None:
            self.steps_left -= 1

    def create_subvolume(self, path, parent_uuid="", *, is_received=False):
        """Make a directory a subvolume with the next number."""
        number = next(self._numbers)
        path.mkdir(parents=True, exist_ok=True)
        fields = [number, f"uuid-{number}", parent_uuid, is_received, 0, 0]
        (path / _IDENTITY).write_text(json.dumps(fields))

    def _create_snapshot(self, source, path, *, is_read_only):
        shutil.copytree(source, path)
        self.create_subvolume(path, _read_subvolume(source).uuid)

    @contextlib.asynccontextmanager
    async def _open_copy(self, pool, directory):
        async with pool.stage() as staging:
            self.create_subvolume(staging / "copy")

            async def run(_command):
                shutil.copytree(directory, staging / "copy/data")

            yield SimpleNamespace(subvolume=staging / "copy", run=run)

    async def _copy_directory(self, source, target):
        self._take_step()
        os.mkdir(target)
        self._take_step()
        shutil.copytree(source, target, dirs_exist_ok=True)

    async def _remove_directory(self, path):
        assert Path(path).is_absolute(), "it would remove something in the daemon's directory"
        await blocking.call(Path(path, "file").unlink, missing_ok=True)
        await blocking.call(shutil.rmtree, path, ignore_errors=True)

    def add_volume(self, text, *, is_pooled=True):
        """Create the volume with some data."""
        if is_pooled:
            run(self.replacements.create(NAME, LABELS))
        else:
            run(self.volumes.ensure(NAME, LABELS, is_pooled=False))
        write(self.engine.locate(NAME), text)

    def add_snapshot(self, snapshot_id, text, *, is_received=False):
        """Store a snapshot of the volume, and return its path."""
        path = self.snapshots.get_subvolume(NAME, snapshot_id)
        self.create_subvolume(path, is_received=is_received)
        write(path / "data", text)
        record = {"project": "shop", "key": "db", "lineage": "", "boot_id": ""}
        times = {"boottime_s": 0, "unix_s": 0}
        (path.parent / SNAPSHOT_RECORD).write_text(json.dumps(record | times))
        return path

    def crash_during(self, work, steps):
        """Let work take that many steps; return whether they were too few."""
        self.steps_left = steps
        try:
            run(work)
        except Crash:
            return True
        finally:
            self.steps_left = None
        return False

    def recover(self):
        """Do what the next daemon does before it uses the volume."""

        async def lock():
            async with lock_volumes(self.pool, self.engine, [NAME]):
                pass

        run(lock())
        assert not records.list_changes(self.pool)
        assert not list((self.pool.root / "incoming").iterdir())

    def read_volumes(self):
        """Return the data of the engine's volumes, by name."""
        return {name: read(self.engine.locate(name)) for name in self.engine.volumes}

    def is_pooled(self):
        """Return whether the engine's volume is in the pool."""
        return self.volumes.is_pooled(self.engine.volumes.get(NAME))

    def list_subvolumes(self):
        """Return the names of the pool's writable copies."""
        return {path.name for path in (self.pool.root / "volumes").iterdir()}


def run(work):
    """Run a coroutine without an event loop: here nothing waits, and every call blocks."""
    try:
        work.send(None)
    except StopIteration as end:
        return end.value
    work.close()
    raise AssertionError("it waits for something")


async def _run_to_end(work):
    return await work


def read(directory):
    """Return a volume's data; empty if it has none, and None if its directory is missing."""
    if not directory.is_dir():
        return None
    return (directory / "file").read_text() if (directory / "file").exists() else ""


def write(directory, text):
    """Store a volume's data."""
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "file").write_text(text)


def _read_subvolume(path):
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        return btrfs.Subvolume(*json.loads((path / _IDENTITY).read_text()))
    return None
