"""Keeps the stopped containers that a failover or a move has replaced, if they have changed files.

Such a container belongs to no task: it has no address, no port and no name of Compose, and it is
killed if a user starts it. It stays while the leader lists its slot, which is until the service's
next deployment.

A container that cannot stay is *archived*: its changed files go into a tar file, and only then is
it removed. The engine removes no volume while a container has it, so that is what lets a volume be
moved, converted or replaced by a replica.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import posixpath
import tarfile
import tempfile
from collections.abc import Callable, Collection, Iterable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import IO, Final

from dray.cluster.changed_files import summarize_paths
from dray.cluster.node_messages import ReplacedContainer
from dray.daemon.failures import log_failure
from dray.daemon.log import Logger
from dray.errors import DrayError, Unavailable
from dray.model import SlotKey, string_map
from dray.names import ClusterId, TaskId
from dray.node.agent.core.container_request import format_attempt_container_name
from dray.node.agent.tasks.contents import ContentFileStore
from dray.node.runtime.interface import Container, Runtime
from dray.node.system.files import make_directory, read_file
from dray.node.system.signals import ChangeSignal, wait_at_most
from dray.node.volumes.inventory.layers import list_changed_files
from dray.node.volumes.pool.host_records import DIRECTORIES_DIRECTORY
from dray.utils.atomic_files import write_file
from dray.views.changed_files import ChangedFiles

CONTAINERS_PER_SLOT_MAX: Final = 2  # older ones are archived
CHECK_INTERVAL_S: Final = 30.0  # while there are any; a user may have removed one
REPORTED_MAX: Final = 100
DIRECTORY_NAME: Final = "replaced"
_CONCURRENT_SCANS_MAX: Final = 4
# The node deletes what no running container mounts of these, and Docker then reads no file.
_SWEPT_DIRECTORIES: Final = (DIRECTORIES_DIRECTORY, "mirrors")


@dataclass(frozen=True, slots=True)
class _Entry:
    """What is stored of a container; `mounts` has their sources by target."""

    name: str
    task_id: TaskId
    project: str
    service: str
    number: int
    mounts: dict[str, str]
    paths: list[str]
    count: int
    problem: str
    is_archived: bool = False

    @property
    def slot(self) -> SlotKey:
        return SlotKey(self.project, self.service, self.number)


class ReplacedContainers:
    """The node's replaced containers and their archives, the oldest first.

    Attributes:
        reported: The newest of them, for the leader.
        changed: Sent when `reported` changes.
    """

    def __init__(
        self,
        runtime: Runtime,
        contents: ContentFileStore,
        data_directory: Path,
        get_slots: Callable[[], Collection[SlotKey] | None],
        log: Logger,
    ) -> None:
        """Call `load` first. `get_slots` returns the slots that the leader lists; None: unknown."""
        self._runtime, self._contents, self._log = runtime, contents, log
        self._directory = data_directory / DIRECTORY_NAME
        self._swept = tuple(f"{data_directory / name}/" for name in _SWEPT_DIRECTORIES)
        self._get_slots = get_slots
        self._entries: dict[str, _Entry] = {}
        self._needed_ids: set[str] = set()  # the removal of a volume waits for their archives
        self._scans = asyncio.Semaphore(_CONCURRENT_SCANS_MAX)
        self._write_lock = asyncio.Lock()
        self._check_needed, self._checked = ChangeSignal(), ChangeSignal()
        self.reported: tuple[ReplacedContainer, ...] = ()
        self.changed = ChangeSignal()

    @property
    def container_ids(self) -> frozenset[str]:
        """The ids of the containers, which belong to no task."""
        return frozenset(self._entries)

    async def load(self) -> None:
        """Read the stored list. Without it, the containers become orphans, which stay too."""
        errors = (DrayError, ValueError, TypeError, AttributeError)
        with log_failure(self._log, "list of replaced containers unreadable", *errors):
            data = await asyncio.to_thread(read_file, self._directory / "containers.json")
            stored = json.loads(data or b"{}")
            self._entries = {key: _Entry(**fields) for key, fields in stored.items()}

    def request_check(self) -> None:
        """Have `run` look at the containers soon."""
        self._check_needed.notify()

    async def keep(self, container: Container) -> bool:
        """Take over an ended task's container if it is to stay; return whether it does.

        Raises:
            DrayError: That cannot be decided or stored, so the container must not be removed yet.
        """
        key, identity = container.container_id, container.identity
        if key in self._entries:
            return True
        is_listed = identity is not None and identity.slot in (self._get_slots() or ())
        if identity is None or not is_listed or not container.started_unix_s:
            return False
        await self._kill(key)
        files = await list_changed_files(self._runtime, key, self._scans)
        if not (files.count or files.problem):
            return False
        slot, mounts = identity.slot, dict(container.mount_sources)
        name = format_attempt_container_name(identity.task_id, slot, identity.attempt)
        if container.name != name:
            await self._runtime.rename(key, name)
        entry = _Entry(
            *(name, identity.task_id, slot.project, slot.service, slot.slot),
            *(mounts, list(files.paths), files.count, files.problem),
        )
        await self._store(key, entry)
        self._log.info("replaced container kept", container=name, files=files.count)
        self.request_check()
        return True

    async def make_way(self, volume: str) -> None:
        """Archive the containers that have a volume. `run` does it, so no timeout undoes the work.

        Raises:
            Unavailable: One could not be archived, and stays.
        """
        entries = self._entries.items()
        keys = {key for key, e in entries if volume in e.mounts.values() and not e.is_archived}
        self._needed_ids |= keys
        while keys & self._needed_ids:
            self.request_check()
            await self._checked.wait(self._checked.version)
        for entry in filter(None, map(self._entries.get, keys)):
            if not entry.is_archived:
                raise Unavailable(
                    f"the replaced container {entry.name} has volume {volume}, and its changed "
                    "files could not be saved",
                    hint=f"copy those that you need, then run `docker rm {entry.name}`",
                )

    async def run(self, cluster_id: ClusterId) -> None:
        """Stop, archive and remove the containers until cancelled."""
        while True:
            version, needed_ids = self._check_needed.version, frozenset(self._needed_ids)
            with log_failure(self._log, "replaced containers not checked", DrayError):
                await self._check(cluster_id)
            self._needed_ids -= needed_ids
            self._checked.notify()
            reported = tuple(map(self._describe, self._entries.values()))[-REPORTED_MAX:]
            if reported != self.reported:
                self.reported = reported
                self.changed.notify()
            timeout_s = CHECK_INTERVAL_S if self._entries else None
            await wait_at_most(self._check_needed.wait(version), timeout_s)

    async def _check(self, cluster_id: ClusterId) -> None:
        if not (entries := dict(self._entries)):
            return
        existing = await self._runtime.list_container_ids(cluster_id)
        for key in entries.keys() & (await self._runtime.list_running_health(cluster_id)).keys():
            self._log.warning("replaced container killed", container=entries[key].name)
            await self._kill(key)
        slots, counts = self._get_slots(), dict[SlotKey, int]()
        for key, entry in reversed(entries.items()):
            is_outdated = slots is not None and entry.slot not in slots
            with log_failure(self._log, "replaced container not handled", DrayError):
                if is_outdated or not (entry.is_archived or key in existing):
                    await self._discard(key, entry)
                    continue
                if not entry.is_archived:
                    await self._contents.replace_with_fillers(string_map(entry.mounts))
                    count = counts[entry.slot] = counts.get(entry.slot, 0) + 1
                    is_swept = any(s.startswith(self._swept) for s in entry.mounts.values())
                    if is_swept or key in self._needed_ids or count > CONTAINERS_PER_SLOT_MAX:
                        await self._archive(key, entry)
                if key in existing and self._entries[key].is_archived:
                    await self._remove_container(key, entry)

    async def _kill(self, key: str) -> None:
        """Kill, because an orderly shutdown could write over the files of the slot's task."""
        await self._runtime.stop(key, signal="SIGKILL", grace_s=0.0)

    async def _remove_container(self, key: str, entry: _Entry) -> None:
        with contextlib.suppress(DrayError):  # it is gone, or the disk is full
            await self._runtime.keep_mounted_volumes(key)
        await self._runtime.remove(key)
        await self._contents.remove_fillers(string_map(entry.mounts))

    async def _discard(self, key: str, entry: _Entry) -> None:
        await self._remove_container(key, entry)
        with contextlib.suppress(OSError):  # it has none
            await asyncio.to_thread(self._get_archive_path(entry).unlink)
        await self._store(key, None)

    async def _store(self, key: str, entry: _Entry | None) -> None:
        async with self._write_lock:
            entries = {k: e for k, e in {**self._entries, key: entry}.items() if e is not None}
            data = json.dumps({k: asdict(e) for k, e in entries.items()}).encode()
            await asyncio.to_thread(make_directory, self._directory)
            await asyncio.to_thread(write_file, self._directory / "containers.json", data)
            self._entries = entries

    def _get_archive_path(self, entry: _Entry) -> Path:
        return self._directory / f"{entry.name}.tar"

    def _describe(self, entry: _Entry) -> ReplacedContainer:
        files = ChangedFiles(tuple(entry.paths), entry.count, entry.problem)
        archive = str(self._get_archive_path(entry)) if entry.is_archived else ""
        return ReplacedContainer(entry.slot, entry.name, files, archive)

    async def _archive(self, key: str, entry: _Entry) -> None:
        """Save all that a container has changed, also what looks like a log or a cache."""
        changed = set(await self._runtime.list_changed_paths(key))
        path, parts = self._get_archive_path(entry), list[tuple[str, int]]()
        try:
            spool = await asyncio.to_thread(_open_spool, self._directory)
            try:
                for root in await asyncio.to_thread(_choose_roots, changed, entry.mounts):
                    parts.append((posixpath.dirname(root), await asyncio.to_thread(spool.tell)))
                    async with self._runtime.read_archive(key, root) as chunks:
                        async for chunk in chunks:
                            await asyncio.to_thread(spool.write, chunk)
                await asyncio.to_thread(_write_archive, path, spool, parts, changed)
            finally:
                await asyncio.to_thread(spool.close)
        except (OSError, tarfile.TarError) as error:
            with contextlib.suppress(OSError):  # the next attempt overwrites it
                await asyncio.to_thread(path.unlink)
            raise Unavailable(f"cannot write {path}: {error}") from error
        await self._store(key, replace(entry, is_archived=True))
        self._log.info("replaced container archived", container=entry.name, path=str(path))


def _open_spool(directory: Path) -> IO[bytes]:
    return tempfile.TemporaryFile(dir=directory)


def _choose_roots(changed: Collection[str], mount_targets: Iterable[str]) -> list[str]:
    """Return few paths that cover the changed files, and no mount, which Docker would copy too."""
    mounted = set(map(posixpath.normpath, mount_targets))
    above_mounts = {str(parent) for target in mounted for parent in Path(target).parents}
    groups: dict[str, list[str]] = {}
    for path in set(changed) - set(map(posixpath.dirname, changed)):
        lineage = (*map(str, reversed(Path(path).parents[:-1])), path)
        top = next((item for item in lineage if item not in above_mounts), "")
        if top and top not in mounted:
            groups.setdefault(top, []).append(path)
    return sorted(root.rstrip("/") for paths in groups.values() for root in summarize_paths(paths))


def _write_archive(
    path: Path, spool: IO[bytes], parts: Iterable[tuple[str, int]], changed: Collection[str]
) -> None:
    """Join the engine's archives, given by their directories and offsets in `spool`; blocks."""
    with path.open("wb") as file:
        with tarfile.open(fileobj=file, mode="w") as archive:
            for parent, offset in parts:
                spool.seek(offset)
                _copy_changed(spool, parent, changed, archive)
        file.flush()
        os.fsync(file.fileno())


def _copy_changed(
    spool: IO[bytes], parent: str, changed: Collection[str], archive: tarfile.TarFile
) -> None:
    """Add the changed members of one archive under their full paths."""
    with tarfile.open(fileobj=spool, mode="r:") as source:
        for member in source.getmembers():
            if (path := posixpath.join(parent, member.name)) in changed:
                # The target of a hard link may be left out.
                original = source.getmember(member.linkname) if member.islnk() else member
                copy = original.replace(name=path.lstrip("/"))
                copy.pax_headers = {k: v for k, v in copy.pax_headers.items() if k != "path"}
                archive.addfile(copy, source.extractfile(original) if original.isfile() else None)
