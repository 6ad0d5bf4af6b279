"""Inspects the node's data on demand: for the leader, and before a container starts."""

from __future__ import annotations

import asyncio
import contextlib
import os
import posixpath
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from dray.clock import Clock
from dray.cluster.anonymous_volumes import is_generated_name, parse_anonymous_key
from dray.data.catalogue import STORE_BY_NAME
from dray.data.databases import find_database_mounts, identify_engine, locate_database
from dray.data.kinds import DataKind, classify_driver, writes_named_data
from dray.errors import DrayError
from dray.model import Mount
from dray.node.resources.core.mounts import parse_network_mounts
from dray.node.runtime.core.volumes import LABEL_VOLUME_PROJECT
from dray.node.runtime.interface import Runtime
from dray.node.runtime.setups import ContainerSetup
from dray.node.volumes.capture.mounts import is_within, read_mountinfo
from dray.node.volumes.inventory.core import (
    ANY_ENGINE,
    DatabaseUse,
    Location,
    describe_predecessor,
    describe_rival,
    find_possible_rival,
    find_rival,
    may_share_files,
)
from dray.node.volumes.inventory.files import (
    Contents,
    PathReader,
    Unknown,
    has_database_near_top,
    has_lasting_database,
    read_contents,
    read_contents_without_timeout,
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
_NO_SERVERS: Final = frozenset[ServerProcess]()
_SERVER_START_S: Final = 60.0  # for a container's script to start its server


class DataInspector:
    """Reads the engine and the file system only when it is called."""

    def __init__(self, runtime: Runtime, clock: Clock, proc: str = "/proc") -> None:
        self._runtime = runtime
        self._clock = clock
        self._proc = proc
        self._paths = PathReader()
        self._starting: dict[asyncio.Event, Sequence[DatabaseUse]] = {}
        self._sharing: tuple[list[str], frozenset[ServerProcess] | Unknown] | None = None
        self._shared_uses: list[DatabaseUse] = []
        self._beside_compose: list[tuple[ContainerSetup, ContainerSetup]] = []
        self._volume_directories: dict[tuple[str, float], str] = {}
        self.database_volumes: set[tuple[str, float]] = set()

    async def inspect(self, query: DataQuery) -> DataInventory:
        """Return the volumes and paths of a query that exist."""
        project = query.compose_project
        labelled = await self._runtime.list_compose_containers(project) if project else ()
        composed = [setup for setup in await self._read_setups(labelled) if not setup.task_id]
        mounted = (mount.source for setup in composed for mount in _list_written(setup))
        orphans = await self._list_orphans(query) if query.with_orphans else ()
        names = list(dict.fromkeys((*query.names, *mounted, *orphans)))[:NAMES_MAX]
        exports = await asyncio.to_thread(_read_exports)
        entries: dict[str, tuple[str, DataEntry]] = {}
        unread: list[str] = []
        semaphore = asyncio.Semaphore(_CONCURRENT_READS_MAX)

        async def read(name: str, path: str, owner: str) -> None:
            if not path or _find_export(exports, path):
                writers = tuple(_list_writers_by_name(composed, name))[:_WRITERS_MAX]
                volume = None if path else await self._runtime.find_volume(name)
                # A plugin's files cannot be read, so it counts as having some.
                is_here = volume is not None and volume.is_local_plugin
                entries[name] = (
                    "",
                    DataEntry(name, is_here, is_remote=not is_here, writers=writers, project=owner),
                )
                return
            async with semaphore:
                contents, real_path = await asyncio.gather(
                    self._paths.call(read_contents, path), self._paths.call(os.path.realpath, path)
                )
            if isinstance(contents, Unknown) or isinstance(real_path, Unknown):
                unread.append(name)
            elif contents.exists:
                entries[name] = (real_path, _build_entry(name, owner, contents))

        located = [(name, *place) for name in names if (place := await self._locate(name))]
        await asyncio.gather(*(read(*place) for place in located))
        paths = [path for path, _ in entries.values() if path]
        running = await self._list_users(paths)
        writers = await self._list_writers({s.name: s for s in (*running, *composed)}.values())
        return DataInventory(
            tuple(
                replace(entry, writers=tuple(writers.get(path, entry.writers)[:_WRITERS_MAX]))
                for _, (path, entry) in sorted(entries.items())
            ),
            problem=f"it cannot read {min(unread)}" if unread else "",
        )

    @contextlib.asynccontextmanager
    async def guard_start(
        self, container_id: str, *, is_job: bool, is_tenant: bool, accepts_unknown: bool = False
    ) -> AsyncIterator[str]:
        """Give the reason why a created container must not start; empty: it may, in the block.

        It must not while Compose's container of its service writes to its files. Nor must it while
        another server uses its database, or while that is unknown. No other task starts on the same
        database during the block.
        """
        setup = await self._runtime.read_setup(container_id)
        if setup is None or setup.is_running:
            yield ""
            return
        if predecessor := await self._find_compose_predecessor(setup):
            yield describe_predecessor(predecessor, is_tenant=is_tenant)
            return
        uses = await self._list_databases(setup)
        async with self._lock(uses):
            running = await self._list_neighbors(uses)
            checks = (find_rival,) if accepts_unknown else (find_rival, find_possible_rival)
            reasons = (
                describe_rival(use, rival, is_tenant=is_tenant)
                for check in checks
                for use in uses
                if (rival := check(use, running, is_job=is_job))
            )
            yield next(reasons, "")

    async def _find_compose_predecessor(self, setup: ContainerSetup) -> ContainerSetup | None:
        """Return the running container of Compose that has the same service and files."""
        container_ids = await self._runtime.list_compose_containers(setup.project)
        for other in await self._read_setups(container_ids):
            if other.is_running and not other.task_id and other.service == setup.service:
                own, others = [await self._list_written_places(item) for item in (setup, other)]
                if any(is_within(a, b) or is_within(b, a) for a in own for b in others):
                    return other
        return None

    async def _list_written_places(self, setup: ContainerSetup) -> set[str]:
        """Return the volumes and paths that a container may write to, also by their real paths."""
        places = set()
        for mount in _list_written(setup):
            places.add(mount.source)
            if path := await self._locate_mount(setup, mount):
                real_path = await self._resolve(path)
                places.add(path if isinstance(real_path, Unknown) else real_path)
        return places

    @contextlib.asynccontextmanager
    async def _lock(self, uses: Sequence[DatabaseUse]) -> AsyncIterator[None]:
        """Wait for the starts of possible rivals, and make later ones wait for the block."""

        def is_conflict(first: DatabaseUse, second: DatabaseUse) -> bool:
            if not (first.unread or second.unread):
                return first.directory == second.directory
            started = replace(second, may_serve=True)
            return find_possible_rival(first, [started], is_job=False) is not None

        earlier = [
            event
            for event, others in self._starting.items()
            if any(is_conflict(use, other) for use in uses for other in others)
        ]
        done = asyncio.Event()
        self._starting[done] = uses
        try:
            for event in earlier:
                await event.wait()
            yield
        finally:
            del self._starting[done]
            done.set()

    async def _list_neighbors(self, uses: Sequence[DatabaseUse]) -> list[DatabaseUse]:
        """Return how running containers use, or may use, the same databases."""
        users = await self._list_users(
            [use.directory for use in uses],
            below=[
                "/" if use.location is Location.ANYWHERE else use.directory
                for use in uses
                if use.location is not Location.EXACT
            ],
        )
        running = [
            replace(other, may_serve=_is_starting(other, self._clock.unix_s()))
            for user in users
            for other in await self._list_databases(user)
            if any(may_share_files(use, other) for use in uses)
        ]
        if not running:
            return []
        processes = await self._paths.call(read_server_processes, self._proc)
        return [await self._mark_served(use, processes) for use in running]

    async def list_second_servers(
        self, task_ids: Collection[str], tenant_ids: Collection[str]
    ) -> tuple[SecondServer, ...]:
        """Return those of some running tasks beside which another server has started.

        That is a database server, or Compose's container of the same service.

        Files are read only when the containers that share a mount, or the servers, have changed.
        """
        containers = await self._runtime.list_mounts() if task_ids else ()
        counts = Counter(path for container in containers for path in container.writable_paths)
        ids = [c.container_id for c in containers if any(counts[p] > 1 for p in c.writable_paths)]
        seen = await self._paths.call(read_server_processes, self._proc) if ids else _NO_SERVERS
        if (ids, seen) != self._sharing:
            setups = await self._read_setups(ids)
            self._beside_compose = [
                (setup, other)
                for setup in setups
                if setup.task_id and (other := await self._find_compose_predecessor(setup))
            ]
            uses = [
                await self._mark_served(use, seen)
                for setup in setups
                for use in await self._list_databases(setup)
            ]
            # A container that cannot be read keeps its last result, and is read again next time.
            unread = {use.setup.container_id for use in uses if use.unread}
            kept = [use for use in self._shared_uses if use.setup.container_id in unread]
            known = (use for use in (*kept, *uses) if not use.unread)
            self._shared_uses = list({(u.setup.name, u.directory): u for u in known}.values())
            self._sharing = None if unread else (ids, seen)
        servers = tuple(
            SecondServer(
                use.setup.project,
                use.setup.service,
                describe_rival(use, rival, is_tenant=use.setup.task_id in tenant_ids),
            )
            for use in self._shared_uses
            if use.setup.task_id in task_ids and (rival := find_rival(use, self._shared_uses))
        )
        reported = {(server.project, server.service) for server in servers}
        servers += tuple(
            SecondServer(
                setup.project,
                setup.service,
                describe_predecessor(other, is_tenant=setup.task_id in tenant_ids),
            )
            for setup, other in self._beside_compose
            if setup.task_id in task_ids and (setup.project, setup.service) not in reported
        )
        return servers[:_SECOND_SERVERS_MAX]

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
            if await self._paths.call(has_database_near_top, known[key]) is True:
                self.database_volumes.add(key)

    async def _mark_served(
        self, use: DatabaseUse, processes: Collection[ServerProcess] | Unknown
    ) -> DatabaseUse:
        """Return a use with the server that its container runs on it."""
        if identify_engine(use.setup.spec) or not use.files:
            return use
        if isinstance(processes, Unknown):
            unread = use.unread or f"the list of processes ({processes.cause})"
            return replace(use, served_engine=use.files, unread=unread)
        served = replace(use, served_engine=use.files)
        for process in processes:
            is_same_engine = use.files in (process.engine, ANY_ENGINE)
            if not (is_same_engine and process.is_in(use.setup.container_id)):
                continue
            if use.unread or not process.directory_link:
                return served
            paths = (use.directory, process.directory_link)
            first, second = [await self._paths.call(read_directory_id, path) for path in paths]
            for result in (first, second):
                if isinstance(result, Unknown):
                    return replace(served, unread=f"a server's directory ({result.cause})")
            if first == second:
                return served
        return use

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
                    directory = f"{root}/{volume.name}/_data"
                    if await self._paths.call(has_lasting_database, directory) is True:
                        names.append(volume.name)
        return names[:_ORPHANS_MAX]

    async def _locate(self, name: str) -> tuple[str, str] | None:
        """Return a volume's or path's directory (empty: remote) and project; None: it is absent."""
        if name.startswith("/"):
            return name, ""
        if (volume := await self._runtime.find_volume(name)) is None:
            return None
        options, project = dict(volume.options), dict(volume.labels).get(LABEL_VOLUME_PROJECT, "")
        kind = classify_driver(volume.driver, volume.options)
        if kind.is_managed:
            return await self._runtime.find_volume_directory(name), project
        return options.get("device", "") if kind is DataKind.BOUND_VOLUME else "", project

    async def _resolve(self, path: str) -> str | Unknown:
        """Return a path without links."""
        real_path = await self._paths.call(os.path.realpath, path)
        if isinstance(real_path, Unknown):
            # A file server that hangs must not hold back the tasks whose data is elsewhere.
            exports = await asyncio.to_thread(_read_exports)
            return posixpath.normpath(path) if _find_export(exports, path) else real_path
        return real_path

    async def _locate_mount(self, setup: ContainerSetup, mount: Mount) -> str:
        """Return the path of a mount's volume or directory; empty: it has none."""
        place = await self._locate(mount.source)
        return (place[0] if place else "") or setup.mount_points.get(mount.source, "")

    async def _read_setups(self, container_ids: Iterable[str]) -> list[ContainerSetup]:
        return [setup for key in container_ids if (setup := await self._runtime.read_setup(key))]

    async def _list_users(
        self, directories: Collection[str], below: Collection[str] = ()
    ) -> list[ContainerSetup]:
        """Return the running containers that may write to some real directories or below others."""
        if not directories:
            return []
        containers = await self._runtime.list_mounts()
        volumes_root = f"{(await self._runtime.info()).data_root}/volumes"
        real_root = await self._resolve(volumes_root)
        relevant = set()
        for path in {path for container in containers for path in container.writable_paths} - {"/"}:
            # Most paths are volumes, which need no thread each.
            if isinstance(real_root, str) and is_within(path, volumes_root):
                real: str | Unknown = real_root + path.removeprefix(volumes_root)
            else:
                real = await self._resolve(path)
            if (
                isinstance(real, Unknown)
                or any(is_within(directory, real) for directory in directories)
                or any(is_within(real, directory) for directory in below)
            ):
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
                    real = await self._resolve(path)
                    writers.setdefault(path if isinstance(real, Unknown) else real, []).append(
                        writer
                    )
        return writers

    async def _list_databases(self, setup: ContainerSetup) -> list[DatabaseUse]:
        """Return the databases of a container: by its configuration, or else by their files."""
        configured = find_database_mounts(setup.spec)
        return [
            use
            for mount in configured or _list_written(setup)
            if (use := await self._find_database(setup, mount, is_configured=bool(configured)))
        ]

    async def _find_database(
        self, setup: ContainerSetup, mount: Mount, *, is_configured: bool
    ) -> DatabaseUse | None:
        """Return the database that a mount has or may have; None: it is known to have none."""
        if not (source := await self._locate_mount(setup, mount)):
            return None
        engine, root = identify_engine(setup.spec), await self._resolve(source)
        use = DatabaseUse(setup, source, mount.source, engine or ANY_ENGINE)
        if isinstance(root, Unknown):
            return replace(use, unread=f"a mount's path ({root.cause})", location=Location.ANYWHERE)
        path = posixpath.normpath(f"{root}/{locate_database(setup.spec, mount)}")
        use = replace(use, directory=path)
        if is_configured and engine:  # the files would add nothing
            return use
        contents = await self._paths.call(read_contents, path)
        if isinstance(contents, Contents) and contents.is_partial:
            is_at_top = bool(contents.database) and contents.database_directory == "."
            if not (is_at_top or is_configured):
                contents = await self._paths.call(read_contents_without_timeout, path)
        if isinstance(contents, Unknown):
            return replace(
                use,
                is_nested=contents.is_top_readable and not is_configured,
                unread=f"the files ({contents.cause})",
                location=Location.EXACT if is_configured else Location.AT_OR_BELOW,
            )
        is_nested = contents.database_directory != "."
        if is_configured:
            return replace(use, files="" if is_nested else contents.database)
        if not contents.database or engine not in ("", contents.database):
            return None
        path = posixpath.normpath(f"{path}/{contents.database_directory}")
        return DatabaseUse(setup, path, mount.source, contents.database, is_nested)


def _read_exports() -> dict[str, str]:
    return {mount.path: mount.export for mount in parse_network_mounts(read_mountinfo())}


def _find_export(exports: dict[str, str], path: str) -> str:
    """Return the network file system that has a path; empty: it is local."""
    above = max((top for top in exports if is_within(path, top)), key=len, default="")
    return exports.get(above, "")


def _is_starting(use: DatabaseUse, now_unix_s: float) -> bool:
    # A Redis dump is too common among other files to delay a start for it.
    # Nor does waiting help for a store whose server cannot be recognized.
    store = STORE_BY_NAME.get(use.files)
    if store is not None and (store.is_cache or not store.programs):
        return False
    return abs(now_unix_s - use.setup.started_unix_s) < _SERVER_START_S


def _list_written(setup: ContainerSetup) -> Sequence[Mount]:
    return [mount for mount in setup.spec.mounts if writes_named_data(mount)]


def _list_writers_by_name(setups: Iterable[ContainerSetup], name: str) -> Iterator[DataWriter]:
    """Yield the foreign containers that write to a volume or a path, without reading any file."""
    for setup in setups:
        for mount in _list_written(setup):
            if mount.source == name and not setup.task_id:
                yield DataWriter(
                    setup.name, setup.project, setup.service, mount.target, setup.is_running
                )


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
        is_file=contents.is_file,
    )
