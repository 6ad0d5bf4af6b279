"""Writes the journal of a mounted database file into that file when its container has exited.

With `./app.db:/srv/app.db`, SQLite keeps the latest commits in `/srv/app.db-wal`, which belongs to
the container. An update or a move replaces that container. So the node records each
container with such a file before it starts, and neither removes it nor starts another one on the
file until its journal is recovered. The file is then complete for any reader, and no journal is
left that could meet a restored database.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import posixpath
import shutil
import weakref
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.daemon.failures import log_failure
from dray.daemon.log import Logger
from dray.errors import DrayError, NotFound, Unavailable
from dray.model import ContainerSpec, Mount, MountKind
from dray.node.runtime.interface import Container, ContainerState, Runtime
from dray.node.volumes.capture.coordinator import PausedStep
from dray.node.volumes.capture.mounts import is_within
from dray.node.volumes.capture.writers import inspect_without_waiting
from dray.node.volumes.journals import files
from dray.node.volumes.journals.core import JOURNAL_SUFFIXES, PAGE_BYTES_MIN, WAL_SUFFIX
from dray.node.volumes.journals.records import (
    FileJournals,
    JournalRecord,
    MountedFile,
    describe_file,
    read_boot_id,
)
from dray.node.volumes.pool.blocking import run_to_end
from dray.utils import strict_path

JOURNALS_DIRECTORY: Final = "journals"  # in the node's data directory
RETRY_INTERVAL_S: Final = 60.0
_KERNEL_PATHS: Final = ("/dev/", "/proc/", "/sys/")


def list_file_mounts(spec: ContainerSpec) -> list[Mount]:
    """Return the writable mounts that may be single files, with their journals in the container."""
    targets = [posixpath.normpath(mount.target) for mount in spec.mounts]

    def is_candidate(mount: Mount) -> bool:
        is_host_path = mount.kind is MountKind.BIND and not mount.source.startswith(_KERNEL_PATHS)
        is_part_of_volume = mount.volume is not None and bool(mount.volume.subpath)
        if mount.read_only or not (is_host_path or is_part_of_volume):
            return False
        journal = posixpath.normpath(mount.target) + WAL_SUFFIX
        return not any(is_within(journal, target) for target in targets)

    return list(filter(is_candidate, spec.mounts))


class JournalKeeper:
    """The journals in this node's containers. Each call may be repeated after any interruption.

    A call that cannot tell what a journal holds, or cannot apply it, raises `Unavailable`.
    """

    def __init__(self, runtime: Runtime, directory: Path, log: Logger) -> None:
        """Keep the records, and the journals that are set aside, in `directory`."""
        self._runtime, self._directory, self._log = runtime, directory, log
        self._records: dict[str, JournalRecord] = {}
        self._locks = weakref.WeakValueDictionary[str, asyncio.Lock]()

    def load(self) -> None:
        """Read the records of an earlier daemon; blocks."""
        for path in strict_path.glob(self._directory, "*.json"):
            try:
                self._records[path.stem] = JournalRecord.load(path)
            except (OSError, ValueError, TypeError, KeyError) as error:
                self._log.error("journal record not readable", path=str(path), error=str(error))

    async def run(self, clock: Clock) -> None:
        """Recover the journals that a reboot or a failure has left, until cancelled."""
        while True:
            for record in list(self._records.values()):
                paths = [file.path for file in record.files]
                # Their disk may not be mounted yet.
                if await asyncio.to_thread(all, map(os.path.exists, paths)):
                    await self.try_to_recover(record.container_id)
            await clock.sleep(RETRY_INTERVAL_S)

    async def prepare_start(self, container_id: str) -> str:
        """Complete the files of a container that is about to start, and record it.

        Returns a warning for its task if a journal of one of those files is set aside, or "".
        """
        await self.recover(container_id)  # of its last run, which a power cut may have ended
        if (record := await self._describe(container_id)) is None:
            return ""
        self._records.pop(container_id, None)  # of a start that has failed
        for file in record.files:
            async with self._lock(file.path):
                await self._recover_within([file.path])
                if self._list_files_within([file.path]):  # the copies are of a running container
                    continue
                with _explain_failure(record):
                    aside = record.locate_aside(self._directory, file)
                    for kept in await _call(partial(files.apply_copies, file.path, aside)):
                        self._report_stale(file, kept, "the database file has changed since")
        await self.track(container_id)
        return await asyncio.to_thread(self._describe_stale, record)

    def _describe_stale(self, record: JournalRecord) -> str:
        for file in record.files:
            if kept := sorted(strict_path.glob(self._directory, f"{file.aside_prefix}-*")):
                return (
                    f"{file.target} may lack commits: a journal did not match the file, and is "
                    f"kept on the node as {kept[0]}; delete it if you have replaced the database"
                )
        return ""

    async def track(self, container_id: str) -> None:
        """Record any container, also one of Compose or of an earlier release."""
        async with self._lock(container_id):
            record = self._records.get(container_id) or await self._describe(container_id)
            if record is None or record.layer:
                return
            container = await self._runtime.inspect(container_id)
            if container is not None and container.pid:
                with contextlib.suppress(OSError):  # it has just exited, so the engine is asked
                    await _call(partial(record.observe, container.pid))
            with _explain_failure(record):
                await _call(partial(record.store, self._directory))
            self._records[container_id] = record

    async def recover(self, container_id: str, *, only_stale: bool = False) -> None:
        """Move the journals of a recorded container into their databases, if it has exited.

        Args:
            only_stale: It will run again, so only take away the journals that it must not use.
        """
        async with self._lock(container_id):
            if (record := self._records.get(container_id)) is None:
                return
            container = await inspect_without_waiting(self._runtime, container_id)
            if container is not None and container.state is not ContainerState.EXITED:
                return
            with _explain_failure(record):
                if container is not None:
                    await self._recover_files(record, container, only_stale)
            await self._forget(record)

    async def try_to_recover(self, container_id: str) -> None:
        """Like `recover`, but only log a failure; the next start or removal waits for it."""
        with log_failure(self._log, "journal not recovered", DrayError):
            await self.recover(container_id)

    async def _recover_within(self, paths: Sequence[str]) -> None:
        """Recover the journals of exited containers for the files at or below some real paths."""
        for record, _ in self._list_files_within(paths):
            await self.recover(record.container_id)

    async def prepare_restart(self, container_ids: Sequence[str]) -> None:
        """Complete the files of Compose's exited containers, and take away their stale journals."""
        for container_id in container_ids:
            if (record := await self._describe(container_id)) is None:
                continue
            inodes = {file.inode for file in record.files}  # a task may have used a hard link
            for other in list(self._records.values()):
                shares_file = any(file.inode in inodes for file in other.files)
                if shares_file and other.container_id not in container_ids:
                    await self.recover(other.container_id)
            # It is still recorded if the import failed before its journals were recovered.
            earlier = self._records.setdefault(container_id, record)
            is_untouched = earlier is not record and earlier.files == record.files
            if not is_untouched:
                await self.recover(container_id, only_stale=True)
            async with self._lock(container_id):
                await self._forget(record)

    async def prepare_copy(self, directories: Sequence[str]) -> PausedStep | None:
        """Return what a backup or a snapshot of some directories must call; None: nothing.

        That call puts the journals of running containers beside their databases.
        """
        if not self._records:
            return None
        real_paths = await asyncio.to_thread(lambda: [os.path.realpath(d) for d in directories])
        await self._recover_within(real_paths)
        for record, file in self._list_files_within(real_paths):
            with _explain_failure(record):
                if await asyncio.to_thread(_has_pages, file):
                    return partial(self._copy_into, real_paths)
        return None

    async def _copy_into(self, directories: Sequence[str]) -> None:
        await self._recover_within(directories)
        mounted = self._list_files_within(directories)
        outdated = {(f.path, suffix): r for r, f in mounted for suffix in JOURNAL_SUFFIXES}
        for record, file in mounted:
            async with self._lock(record.container_id):
                container = await inspect_without_waiting(self._runtime, record.container_id)
                if container is not None and container.pid:
                    journals = FileJournals(record, file, f"/proc/{container.pid}/root")
                    with _explain_failure(record):
                        for suffix in await _call(journals.copy_beside_database):
                            outdated.pop((file.path, suffix), None)
        for (path, suffix), record in outdated.items():
            with _explain_failure(record):
                await _call(partial(files.remove_copy, path, suffix))

    async def _forget(self, record: JournalRecord) -> None:
        path = self._directory / f"{record.container_id}.json"
        with _explain_failure(record):
            await _call(partial(path.unlink, missing_ok=True))
        self._records.pop(record.container_id, None)

    def _lock(self, name: str) -> asyncio.Lock:
        return self._locks.setdefault(name, asyncio.Lock())

    def _list_files_within(self, paths: Sequence[str]) -> list[tuple[JournalRecord, MountedFile]]:
        return [
            (record, file)
            for record in self._records.values()
            for file in record.files
            if any(is_within(file.path, path) for path in paths)
        ]

    async def _describe(self, container_id: str) -> JournalRecord | None:
        """Return a new record of a container; None: it mounts no file that may be a database."""
        if (setup := await self._runtime.read_setup(container_id)) is None:
            return None
        record = JournalRecord(container_id, setup.name, [], list(setup.mount_points), "")
        for mount in list_file_mounts(setup.spec):
            source, subpath = mount.source, ""
            if mount.kind is MountKind.VOLUME and mount.volume is not None:
                source = await self._runtime.find_volume_directory(mount.source)
                subpath = mount.volume.subpath
            # Root may be denied a network share; the container then runs as it would without this.
            with log_failure(self._log, "mounted file not readable", OSError):
                if source and (file := await asyncio.to_thread(_find_file, source, subpath, mount)):
                    record.files.append(file)
        if not record.files:
            return None
        record.boot_id = await asyncio.to_thread(read_boot_id)
        return record

    async def _recover_files(
        self, record: JournalRecord, container: Container, only_stale: bool
    ) -> None:
        for name in record.volumes:
            with contextlib.suppress(NotFound):
                await self._runtime.find_volume_directory(name)  # mounts the pool after a reboot
        setup = await self._runtime.read_setup(record.container_id)
        named_layer = setup.layers[0] if setup and setup.layers else ""
        for file in record.files:
            if layer := await asyncio.to_thread(_choose_layer, record, file, named_layer):
                journals = FileJournals(record, file, layer, container.finished_unix_s)
                await self._recover_file(journals, only_stale)
            elif await asyncio.to_thread(_has_pages, file):
                await self._recover_through_engine(record, file, container, only_stale)

    async def _recover_through_engine(
        self, record: JournalRecord, file: MountedFile, container: Container, only_stale: bool
    ) -> None:
        from dray.node.volumes.journals.archives import empty_journal, fetch_journals

        runtime, container_id = self._runtime, record.container_id
        layer = self._directory / container_id
        await _call(partial(layer.mkdir, 0o700, parents=True, exist_ok=True))
        try:
            owner_uid, headers = await fetch_journals(runtime, container_id, file.target, layer)
            journals = FileJournals(record, file, str(layer), container.finished_unix_s, owner_uid)
            await self._recover_file(journals, only_stale)
            for path, header in headers.items():
                if not await asyncio.to_thread(os.path.getsize, f"{layer}{path}"):
                    await empty_journal(runtime, container_id, path, header)
        finally:
            await _call(partial(shutil.rmtree, layer))

    async def _recover_file(self, journals: FileJournals, only_stale: bool) -> None:
        reasons = await _call(partial(journals.recover, self._directory, only_stale=only_stale))
        for kept, reason in reasons.items():
            self._report_stale(journals.file, kept, reason)

    def _report_stale(self, file: MountedFile, kept: Path, reason: str) -> None:
        self._log.warning("journal not applied", database=file.path, reason=reason, kept=str(kept))


def _find_file(source: str, subpath: str, mount: Mount) -> MountedFile | None:
    path = posixpath.normpath(posixpath.join(os.path.realpath(source), subpath))
    return describe_file(path, posixpath.normpath(mount.target))


def _choose_layer(record: JournalRecord, file: MountedFile, named_layer: str) -> str:
    """Return the directory that has a file's journals; empty: the engine must be asked."""
    if strict_path.isdir(record.layer):
        return record.layer
    # The container was not seen running, so only the mount point shows that no link is in the way.
    has_mount_point = strict_path.isdir(named_layer) and files.read_status(file.target, named_layer)
    return named_layer if has_mount_point else ""


def _has_pages(file: MountedFile) -> bool:
    status = files.read_status(file.path)
    return status is not None and status.st_size > 0 and not status.st_size % PAGE_BYTES_MIN


async def _call[T](function: Callable[[], T]) -> T:
    return await run_to_end(asyncio.to_thread(function))


@contextlib.contextmanager
def _explain_failure(record: JournalRecord) -> Iterator[None]:
    try:
        yield
    except (OSError, DrayError) as error:
        cause = error.message if isinstance(error, DrayError) else error.strerror
        targets = ", ".join(file.target for file in record.files)
        raise Unavailable(
            f"cannot save the journal of {targets} in {record.name}: {cause}",
            hint=f"fix the cause, or give up its latest commits with `docker rm {record.name}`",
        ) from error
