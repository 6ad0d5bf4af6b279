"""Tells a user's `docker volume rm` from the loss of a volume.

A missing volume counts as removed only with all of this evidence:

- It was released and intact when this node last saw it, so no service had it.
- dray has not asked the engine to remove it.
- Its directory is gone, or is another one.
- The engine still uses the same database of volumes, beside that directory. A wiped engine,
  another data root and an unmounted disk all lack it.

The evidence is in the file system, so it outlives restarts of dray, of the engine and of the host.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Collection, Iterable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.cluster.node_messages import NodeVolume
from dray.names import ClusterId
from dray.node.runtime.core.volumes import (
    LABEL_VOLUME_CLUSTER,
    LABEL_VOLUME_KEY,
    LABEL_VOLUME_PROJECT,
)
from dray.node.runtime.interface import Runtime
from dray.node.system.file_identity import read_identity
from dray.utils.atomic_files import write_file

WATCHED_MAX: Final = 2_000  # the oldest ones are dropped
_FILE_NAME: Final = "released-volumes.json"
_ENGINE_DATABASE: Final = "metadata.db"


@dataclass(frozen=True, slots=True)
class _Trace:
    """The identities of the engine's database and of a volume's directory; see `read_identity`."""

    database: str | None
    directory: str | None


@dataclass(frozen=True, slots=True)
class _Watched:
    """A released volume as it was last seen."""

    project: str
    key: str
    database: str
    directory: str


class UserRemovals:
    """The released volumes of this node, and which of them users have removed.

    Attributes:
        removed: The volumes that are gone, as of the last `update`.
        replaced: Those whose name a user has given to a new volume.
    """

    def __init__(self, runtime: Runtime, directory: Path) -> None:
        """Start without knowing any volume; the state is stored in `directory`."""
        self.removed: tuple[NodeVolume, ...] = ()
        self.replaced: tuple[NodeVolume, ...] = ()
        self._runtime = runtime
        self._path = directory / _FILE_NAME
        self._lock = asyncio.Lock()
        self._watched: dict[str, _Watched] | None = None
        self._own_removals: dict[str, str | None] = {}  # the directory that dray removes, by name
        self._root = ""
        self._traces: dict[str, _Trace] = {}

    async def is_watching(self, names: Collection[str]) -> bool:
        """Return whether one of some volumes is released, or was when it went."""
        async with self._lock:
            return not (await self._load()).keys().isdisjoint(names)

    async def has_changed(self) -> bool:
        """Return whether `update` is due, without asking the engine."""
        return bool(self._traces) and await self._read_traces(self._traces) != self._traces

    async def update(self, cluster_id: ClusterId, released: Collection[str]) -> None:
        """Watch the released volumes, and find out what has become of those that were.

        Raises:
            DrayError: The engine does not respond.
        """
        async with self._lock:
            watched = dict(await self._load())
            if not (names := {*watched, *released}):
                return
            self._root = f"{(await self._runtime.info()).data_root}/volumes"
            before = await self._read_traces(names)
            listed = await self._runtime.list_volumes((LABEL_VOLUME_CLUSTER, cluster_id))
            traces = await self._read_traces(names)
            for volume in (volume for volume in listed if volume.name in names):
                name, trace, labels = volume.name, traces[volume.name], dict(volume.labels)
                if trace != before[name] or trace.directory is None:  # it is just being removed
                    continue
                project, key = (labels.get(n, "") for n in (LABEL_VOLUME_PROJECT, LABEL_VOLUME_KEY))
                # Other rules decide what becomes of a missing anonymous volume.
                is_wanted = name in released and not parse_anonymous_key(key)
                is_leaving = self._own_removals.get(name) == trace.directory
                if is_wanted and not is_leaving and trace.database and trace.directory:
                    watched[name] = _Watched(project, key, trace.database, trace.directory)
                else:
                    watched.pop(name, None)
            intact = [(n, w) for n, w in watched.items() if traces[n].database == w.database]
            watched = dict(intact[-WATCHED_MAX:])
            await self._store(watched)
            self._traces = {name: before[name] for name in watched}
            gone = [
                NodeVolume(item.project, item.key, name)
                for name in sorted(watched.keys() - {volume.name for volume in listed})
                if traces[name].directory not in ("", (item := watched[name]).directory)
            ]
            self.removed = tuple(v for v in gone if traces[v.name].directory is None)
            self.replaced = tuple(v for v in gone if traces[v.name].directory is not None)

    async def stop_watching(self, names: Collection[str]) -> None:
        """Forget volumes that a task is about to use."""
        async with self._lock:
            for name in names:
                self._own_removals.pop(name, None)
            await self._forget(names)

    @contextlib.asynccontextmanager
    async def removing(self, name: str) -> AsyncIterator[None]:
        """Surround dray's own removal. After an error, the engine may still execute it."""
        async with self._lock:
            self._root = f"{(await self._runtime.info()).data_root}/volumes"
            own = self._own_removals | {name: (await self._read_traces([name]))[name].directory}
            self._own_removals = dict(list(own.items())[-WATCHED_MAX:])
            await self._forget([name])
        yield
        async with self._lock:  # if the engine has refused, a user may remove it later
            self._own_removals.pop(name, None)

    async def _forget(self, names: Collection[str]) -> None:
        watched = await self._load()
        await self._store({n: item for n, item in watched.items() if n not in names})
        self._traces = {n: trace for n, trace in self._traces.items() if n not in names}
        self.removed = tuple(v for v in self.removed if v.name not in names)
        self.replaced = tuple(v for v in self.replaced if v.name not in names)

    async def _read_traces(self, names: Iterable[str]) -> dict[str, _Trace]:
        def read(root: str, names: list[str]) -> dict[str, _Trace]:
            directories = [read_identity(f"{root}/{name}") for name in names]
            database = read_identity(f"{root}/{_ENGINE_DATABASE}")  # last: its disk may just go
            return {n: _Trace(database, d) for n, d in zip(names, directories, strict=True)}

        return await asyncio.to_thread(read, self._root, list(names))

    async def _load(self) -> dict[str, _Watched]:
        if self._watched is None:
            watched = {}
            # Without the state there is no evidence, so nothing is forgotten.
            with contextlib.suppress(OSError, ValueError, TypeError, AttributeError):
                stored = json.loads(await asyncio.to_thread(self._path.read_bytes))
                watched = {name: _Watched(**fields) for name, fields in stored.items()}
            self._watched = watched
        return self._watched

    async def _store(self, watched: dict[str, _Watched]) -> None:
        if watched == self._watched:
            return
        content = json.dumps({name: asdict(item) for name, item in watched.items()}).encode()
        try:
            await asyncio.to_thread(write_file, self._path, content)
        except OSError:  # on a full disk: no evidence is better than outdated evidence
            with contextlib.suppress(OSError):  # it must not keep a task from starting
                await asyncio.to_thread(self._path.unlink)
        self._watched = watched
