"""Containers in which the real SQLite writes to a file that is mounted by itself.

A container is a directory with a hard link to the file, so its journals are in that directory.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import sqlite3
import subprocess
import sys
import tarfile
import time
from dataclasses import replace

from dray.errors import NotFound
from dray.model import ContainerSpec, ImageOptions, Mount, MountKind
from dray.node.runtime.failures import EngineFailures
from dray.node.runtime.interface import Container, ContainerState
from dray.node.runtime.setups import ContainerSetup

CREATE_TABLE = "pragma journal_mode=wal; create table t(n); pragma wal_checkpoint(truncate);"
_CRASH = (
    "import os, sqlite3, sys\n"
    "(db := sqlite3.connect(sys.argv[1])).executescript(sys.argv[2]); os._exit(0)"
)


def insert(count, size_bytes=8):
    """Return the statements that add some rows."""
    return f"insert into t values (randomblob({size_bytes}));" * count  # noqa: S608


def run_and_crash(path, script):
    """Run SQL in a process that never closes the database."""
    subprocess.run([sys.executable, "-IS", "-c", _CRASH, path, script], check=True, timeout=60)


def count_rows(path):
    """Return the number of rows of an intact database."""
    with contextlib.closing(sqlite3.connect(path)) as database:
        assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
        return database.execute("select count(*) from t").fetchone()[0]


class SqliteRuntime:
    """The calls of `Runtime` that reach journals."""

    def __init__(self, root):
        self.root, self.database = root, root / "volume/app.db"
        self.containers, self.archive_error, self.failures = {}, None, EngineFailures()
        self.database.parent.mkdir(parents=True, exist_ok=True)
        if not self.database.exists():
            self.database.touch(0o644)

    def locate(self, name):
        """Return the database as a container sees it."""
        return self.root / name / "app.db"

    def create(self, name):
        """Add a container."""
        self.locate(name).parent.mkdir()
        self.locate(name).hardlink_to(self.database)
        self.containers[name] = Container(name, name, None, ContainerState.CREATED)

    def set_running(self, name, is_running):
        """Start or end a container."""
        self.containers[name] = replace(
            self.containers[name],
            state=ContainerState.RUNNING if is_running else ContainerState.EXITED,
            pid=os.getpid() if is_running else 0,
            finished_unix_s=time.time(),
        )

    async def inspect(self, name):
        """Return a container."""
        return self.containers.get(name)

    async def read_setup(self, name):
        """Return its mount."""
        mount = Mount(MountKind.BIND, str(self.database), str(self.locate(name)))
        spec = ContainerSpec(ImageOptions("app"), mounts=(mount,))
        return ContainerSetup(name, spec) if name in self.containers else None

    @contextlib.asynccontextmanager
    async def read_archive(self, _, path):
        """Give a file, with its time in whole seconds as the engine does."""

        def pack():
            if self.archive_error or not os.path.exists(path):
                raise self.archive_error or NotFound(f"there is no {path} in the container")
            buffer = io.BytesIO()
            with tarfile.open(fileobj=buffer, mode="w", format=tarfile.GNU_FORMAT) as archive:
                archive.add(path, os.path.basename(path))
            return buffer.getvalue()

        async def generate(data):
            yield data

        yield generate(await asyncio.to_thread(pack))

    async def write_archive(self, _, path, chunks):
        """Unpack files."""

        def unpack(data):
            with tarfile.open(fileobj=io.BytesIO(data)) as archive:
                for member in archive:
                    (self.root / path / member.name).write_bytes(archive.extractfile(member).read())

        await asyncio.to_thread(unpack, b"".join([chunk async for chunk in chunks]))
