"""Inspects the node's data on demand: for the leader, and before a container starts."""

from __future__ import annotations

import asyncio
import contextlib
import os
import posixpath
import weakref
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.cluster.anonymous_volumes import is_generated_name, parse_anonymous_key
from dray.data.databases import find_database_mounts, identify_engine, locate_database
from dray.errors import DrayError
from dray.model import Mount, MountKind, is_everywhere, is_in_engine
from dray.node.resources.core.mounts import parse_network_mounts
from dray.node.runtime.core.volumes import LABEL_VOLUME_PROJECT
from dray.node.runtime.interface import Runtime
from dray.node.runtime.setups import ContainerSetup
from dray.node.volumes.capture.mounts import is_within
from dray.node.volumes.inventory.core import DatabaseUse, describe_rival, find_rival
from dray.node.volumes.inventory.files import (
    Contents,
    PathReader,
    has_database_near_top,
    has_lasting_database,
    read_contents,
)
from dray.node.volumes.inventory.processes import (
    ServerProcess,
    read_directory_id,
    read_server_processes,
)
from dray.views import DataEntry, DataInventory, DataQuery, DataWriter, SecondServer

NAMES_MAX: Final = 1_000  # of one query
_WRITERS_MAX: Final = 10  # of one entry
_ORPHANS_MAX: Final = 10
_ORPHANS_TIMEOUT_S: Final = 1.0
_SECOND_SERVERS_MAX: Final = 100
_CONCURRENT_READS_MAX: Final = 16  # of one query
_SERVER_START_S: Final = 60.0  # for a container's script to start its server


class DataInspector:
    """Reads the engine and the file system only when it is called."""

    def __init__(self, runtime: Runtime, clock: Clock, proc: str = "/proc") -> None:
        self._runtime = runtime
        self._clock = clock
        self._proc = proc
        self._paths = PathReader()
        self._locks = weakref.WeakValueDictionary[str, asyncio.Lock]()
        self._sharing: tuple[list[str], frozenset[ServerProcess]] = ([], frozenset())
        self._shared_uses: list[DatabaseUse] = []
        self._volume_directories: dict[tuple[str, float], str] = {}
        self.database_volumes: set[tuple[str, float]] = set()

    async def inspect(self, query: DataQuery) -> DataInventory:
        """Return the volumes and paths of a query that exist."""
        project = query.compose_project
        composed = await self._read_setups(
            await self._runtime.list_compose_containers(project) if project else ()
        )
        mounted = (mount.source for setup in composed for mount in _list_written(setup))
        orphans = await self._list_orphans(query) if query.with_orphans else ()
        names = list(dict.fromkeys((*query.names, *mounted, *orphans)))[:NAMES_MAX]
        mountinfo = await asyncio.to_thread(Path("/proc/self/mountinfo").read_bytes)
        exports = {m.path: m.export for m in parse_network_mounts(os.fsdecode(mountinfo))}
        entries: dict[str, tuple[str, DataEntry]] = {}
        unread: list[str] = []
        semaphore = asyncio.Semaphore(_CONCURRENT_READS_MAX)

        async def read(name: str, path: str, owner: str) -> None:
            above = max((top for top in exports if is_within(path, top)), key=len, default="")
            if not path or exports.get(above):
                entries[name] = ("", DataEntry(name, is_remote=True, project=owner))
                return
            async with semaphore:
                contents = await self._paths.call(read_contents, path)
            if contents is None:
                unread.append(name)
            elif contents.exists:
                entries[name] = (await self._resolve(path), _build_entry(name, owner, contents))

        located = [(name, *place) for name in names if (place := await self._locate(name))]
        await asyncio.gather(*(read(*place) for place in located))
        running = await self._list_users([path for path, _ in entries.values() if path])
        writers = await self._list_writers({s.name: s for s in (*running, *composed)}.values())
        return DataInventory(
            tuple(
                replace(entry, writers=tuple(writers.get(path, ())[:_WRITERS_MAX]))
                for _, (path, entry) in sorted(entries.items())
            ),
            problem=f"it cannot read {min(unread)}" if unread else "",
        )

    @contextlib.asynccontextmanager
    async def guard_start(
        self, container_id: str, *, is_job: bool, is_tenant: bool
    ) -> AsyncIterator[str]:
        """Give the reason why a created container must not start; empty: it may, in the block.

        No other task starts on the same database during the block.
        """
        setup = await self._runtime.read_setup(container_id)
        uses = await self._list_databases(setup) if setup and not setup.is_running else []
        async with contextlib.AsyncExitStack() as stack:
            for directory in sorted({use.directory for use in uses}):
                await stack.enter_async_context(self._locks.setdefault(directory, asyncio.Lock()))
            users = await self._list_users([use.directory for use in uses])
            running = [use for user in users for use in await self._list_databases(user)]
            if running:
                processes = await self._paths.call(read_server_processes, self._proc)
                now_s = self._clock.unix_s()
                running = [
                    replace(use, may_serve=processes is None or _is_starting(use, now_s))
                    for use in await self._mark_served(running, processes or ())
                ]
            reasons = (
                describe_rival(use, rival, is_tenant=is_tenant)
                for use in uses
                if (rival := find_rival(use, running, is_job=is_job))
            )
            yield next(reasons, "")

    async def list_second_servers(
        self, task_ids: Collection[str], tenant_ids: Collection[str]
    ) -> tuple[SecondServer, ...]:
        """Return those of some running tasks beside which another server has started.

        Files are read only when the containers that share a mount, or the servers, have changed.
        """
        containers = await self._runtime.list_mounts() if task_ids else ()
        counts = Counter(path for container in containers for path in container.writable_paths)
        ids = [c.container_id for c in containers if any(counts[p] > 1 for p in c.writable_paths)]
        seen = await self._paths.call(read_server_processes, self._proc) if ids else None
        if (sharing := (ids, seen or frozenset())) != self._sharing:
            setups = await self._read_setups(ids)
            uses = [use for setup in setups for use in await self._list_databases(setup)]
            self._shared_uses, self._sharing = await self._mark_served(uses, seen or ()), sharing
        return tuple(
            SecondServer(
                use.setup.project,
                use.setup.service,
                describe_rival(use, rival, is_tenant=use.setup.task_id in tenant_ids),
            )
            for use in self._shared_uses
            if use.setup.task_id in task_ids and (rival := find_rival(use, self._shared_uses))
        )[:_SECOND_SERVERS_MAX]

    async def find_database_volumes(self, volumes: Collection[tuple[str, float]]) -> None:
        """Update `database_volumes` from all volumes, each with the time of its creation.

        What an interrupted call has found is kept.
        """
        self.database_volumes.intersection_update(volumes)
        known = {key: path for key, path in self._volume_directories.items() if key in volumes}
        self._volume_directories = known
        for key in sorted(set(volumes) - self.database_volumes):
            if key not in known:
                place = await self._locate(key[0])
                known[key] = place[0] if place else ""
            if not known[key]:
                continue
            if await self._paths.call(has_database_near_top, known[key]):
                self.database_volumes.add(key)

    async def _mark_served(
        self, uses: Iterable[DatabaseUse], processes: Collection[ServerProcess]
    ) -> list[DatabaseUse]:
        """Return the uses with the servers that their containers run on them."""
        marked = []
        for use in uses:
            place = await self._paths.call(read_directory_id, use.directory) if processes else None
            is_served = any(p.serves(use.setup.container_id, use.files, place) for p in processes)
            marked.append(replace(use, served_engine=use.files if is_served else ""))
        return marked

    async def _list_orphans(self, query: DataQuery) -> list[str]:
        """Return unused volumes with a database that a project may have had before.

        They are anonymous, or Compose has made them for the same key under another project name.
        """
        project, names = query.compose_project, list[str]()
        suffixes = tuple(
            n.removeprefix(project) for n in query.names if n.startswith(f"{project}_")
        )
        # The rest of the inventory is still reported.
        with contextlib.suppress(DrayError, TimeoutError):
            async with asyncio.timeout(_ORPHANS_TIMEOUT_S):
                volumes = (await self._runtime.list_storage(with_sizes=False)).volumes
                root = f"{(await self._runtime.info()).data_root}/volumes"
                for volume in sorted(volumes, key=lambda volume: -volume.created_unix_s):
                    is_anonymous = parse_anonymous_key(volume.key) or is_generated_name(volume.name)
                    is_renamed = not volume.project and volume.name.endswith(suffixes)
                    if volume.users or not (
                        is_renamed or (is_anonymous and volume.project in ("", project))
                    ):
                        continue
                    if await self._paths.call(has_lasting_database, f"{root}/{volume.name}/_data"):
                        names.append(volume.name)
        return names[:_ORPHANS_MAX]

    async def _locate(self, name: str) -> tuple[str, str] | None:
        """Return a volume's or path's directory (empty: remote) and project; None: it is absent."""
        if name.startswith("/"):
            return name, ""
        if (volume := await self._runtime.find_volume(name)) is None:
            return None
        options, project = dict(volume.options), dict(volume.labels).get(LABEL_VOLUME_PROJECT, "")
        if is_in_engine(volume.driver, volume.options):
            return await self._runtime.find_volume_directory(name), project
        is_bind = not {"bind", "rbind"}.isdisjoint(options.get("o", "").split(","))
        return options.get("device", "") if is_bind else "", project

    async def _resolve(self, path: str) -> str:
        return await self._paths.call(os.path.realpath, path) or posixpath.normpath(path)

    async def _locate_mount(self, setup: ContainerSetup, mount: Mount) -> str:
        """Return the real path of a mount's volume or directory; empty: it has none."""
        place = await self._locate(mount.source)
        path = (place[0] if place else "") or setup.mount_points.get(mount.source, "")
        return await self._resolve(path) if path else ""

    async def _read_setups(self, container_ids: Iterable[str]) -> list[ContainerSetup]:
        return [setup for key in container_ids if (setup := await self._runtime.read_setup(key))]

    async def _list_users(self, directories: Collection[str]) -> list[ContainerSetup]:
        """Return the running containers that may write to one of these real directories."""
        if not directories:
            return []
        containers = await self._runtime.list_mounts()
        volumes_root = f"{(await self._runtime.info()).data_root}/volumes"
        real_root = await self._resolve(volumes_root)
        relevant = set()
        for path in {path for container in containers for path in container.writable_paths} - {"/"}:
            if is_within(path, volumes_root):  # most are, and need no thread each
                real = real_root + path.removeprefix(volumes_root)
            else:
                real = await self._resolve(path)
            if any(is_within(directory, real) for directory in directories):
                relevant.add(path)
        ids = (c.container_id for c in containers if not relevant.isdisjoint(c.writable_paths))
        return [setup for setup in await self._read_setups(ids) if setup.is_running]

    async def _list_writers(self, setups: Iterable[ContainerSetup]) -> dict[str, list[DataWriter]]:
        """Return database servers and foreign containers, by the real paths that they write to."""
        writers: dict[str, list[DataWriter]] = {}
        for setup in setups:
            served = find_database_mounts(setup.spec) if identify_engine(setup.spec) else ()
            for mount in served if setup.task_id else _list_written(setup):
                inner = locate_database(setup.spec, mount) if mount in served else ""
                writer = DataWriter(
                    setup.name,
                    setup.project,
                    setup.service,
                    mount.target,
                    setup.is_running,
                    inner,
                    bool(setup.task_id),
                )
                if path := await self._locate_mount(setup, mount):
                    writers.setdefault(path, []).append(writer)
        return writers

    async def _list_databases(self, setup: ContainerSetup) -> list[DatabaseUse]:
        """Return the databases of a container: by its configuration, or else by their files."""
        configured, engine = find_database_mounts(setup.spec), identify_engine(setup.spec)
        uses = []
        for mount in configured or _list_written(setup):
            if not (root := await self._locate_mount(setup, mount)):
                continue
            path = posixpath.normpath(f"{root}/{locate_database(setup.spec, mount)}")
            contents = await self._paths.call(read_contents, path) or Contents()
            is_nested = contents.database_directory != "."
            if configured:
                files = "" if is_nested else contents.database
                uses.append(DatabaseUse(setup, path, mount.source, files))
            elif contents.database and engine in ("", contents.database):
                path = posixpath.normpath(f"{path}/{contents.database_directory}")
                uses.append(DatabaseUse(setup, path, mount.source, contents.database, is_nested))
        return uses


def _is_starting(use: DatabaseUse, now_unix_s: float) -> bool:
    # A Redis dump is too common among other files to delay a start for it.
    return use.files != "Redis" and abs(now_unix_s - use.setup.started_unix_s) < _SERVER_START_S


def _list_written(setup: ContainerSetup) -> Sequence[Mount]:
    return [
        mount
        for mount in setup.spec.mounts
        if mount.kind in (MountKind.VOLUME, MountKind.BIND)
        and not (mount.read_only or is_everywhere(mount.source))
    ]


def _build_entry(name: str, project: str, contents: Contents) -> DataEntry:
    return DataEntry(
        name,
        contents.has_content,
        contents.database,
        contents.size_bytes,
        contents.is_partial,
        contents.modified_unix_s,
        project=project,
        database_directory=contents.database_directory if contents.database else "",
    )
