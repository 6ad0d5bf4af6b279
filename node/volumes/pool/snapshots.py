"""Stores, lists, sends, receives and removes the read-only snapshots of a pool.

A snapshot is a directory with a subvolume and a record. It is completed in the staging area, and
counts once it has been renamed.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import os
from collections import Counter
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.cluster.replication import ReplicaAction, ReplicaCommand
from dray.errors import FailedPrecondition, NotFound, ResourceExhausted
from dray.node.runtime.interface import Runtime
from dray.node.transfer.channel import PIECE_BYTES_MAX
from dray.node.volumes.capture import PauseRegistry
from dray.node.volumes.capture.coordinator import PausedStep
from dray.node.volumes.capture.freezer import start_freezer
from dray.node.volumes.capture.writers import find_pool_writers
from dray.node.volumes.pool import btrfs
from dray.node.volumes.pool.blocking import call, limit_stall, measure_held, run_helper
from dray.node.volumes.pool.pool import SNAPSHOT_RECORD, Pool
from dray.utils import strict_path
from dray.utils.atomic_files import write_file

SUBVOLUME: Final = "subvolume"
RELEASE_PREFIX: Final = "release-"  # of snapshots from before a deployment, which are not sent
SPACE_CHECK_INTERVAL_BYTES: Final = 8 * 1024**2
REPLACEMENT_RESERVE_SHARE: Final = 0.5  # stays free while a replica's successor arrives

PAUSE_TIMEOUT_S: Final = 5.0

IDLE_TIMEOUT_S: Final = 15.0  # without a round, as without a leader; an election takes less
POLL_INTERVAL_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class SnapshotRecord:
    """Whose a snapshot is, and a time at or before which it was taken."""

    project: str
    key: str
    lineage: str
    boot_id: str
    boottime_s: float
    unix_s: float

    def compute_age_s(self, boot_id: str, boottime_s: float, unix_s: float) -> float:
        """Return its greatest possible age; only after a reboot it depends on the wall clock."""
        if boot_id == self.boot_id:
            return max(boottime_s - self.boottime_s, 0.0)
        return max(unix_s - self.unix_s, boottime_s)


class Snapshots:
    """The snapshots of an open pool."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool

    def get_directory(self, name: str) -> Path:
        """Return the directory of a volume's snapshots."""
        return self._pool.root / "snapshots" / name

    def get_subvolume(self, name: str, snapshot_id: str) -> Path:
        """Return the path of a snapshot's files."""
        return self.get_directory(name) / snapshot_id / SUBVOLUME

    async def list_names(self) -> list[str]:
        """Return the volumes that may have snapshots."""
        return await call(os.listdir, self._pool.root / "snapshots")

    async def read_records(self, name: str) -> dict[str, SnapshotRecord]:
        """Return a volume's snapshots by id."""
        return await call(_read_records, self.get_directory(name))

    async def publish(
        self, staging: Path, name: str, snapshot_id: str, record: SnapshotRecord
    ) -> None:
        """Turn a staging directory whose subvolume is on the disk into a snapshot."""
        await call(_write_record, staging, record, flushes=True)
        await self._rename(staging, name, snapshot_id)

    async def _rename(self, staging: Path, name: str, snapshot_id: str) -> None:
        async with self._pool.get_volume_lock(f"snapshots/{name}"):
            await call(_rename_durably, staging, self.get_directory(name) / snapshot_id)

    async def renew(self, name: str, snapshot_id: str, record: SnapshotRecord) -> None:
        """Give a snapshot the later time of a record, if it exists and is of the same copy."""
        async with self._pool.get_volume_lock(f"snapshots/{name}"):
            stored = (await self.read_records(name)).get(snapshot_id)
            if stored and (stored.project, stored.lineage) == (record.project, record.lineage):
                path = self.get_directory(name) / snapshot_id / SNAPSHOT_RECORD
                await call(write_file, path, json.dumps(asdict(record)).encode())

    async def has_changed(self, names: Sequence[str], snapshot_id: str, flushes: bool) -> bool:
        """Return whether one of some volumes differs from its snapshot of this boot.

        Only with `flushes` does it see writes that are still in the page cache.
        """
        pairs = [(self._pool.get_subvolume(n), self.get_subvolume(n, snapshot_id)) for n in names]
        return await call(_has_any_changed, pairs, flushes=flushes)

    async def send(
        self, name: str, snapshot_id: str, parent_id: str, write: Callable[[bytes], Awaitable[None]]
    ) -> None:
        """Write a snapshot as a stream; with a parent, only the difference.

        Raises:
            NotFound: The snapshot or the parent is missing.
        """
        path = self.get_subvolume(name, snapshot_id)
        parents = [self.get_subvolume(name, parent_id)] if parent_id else []
        async with self.hold([path, *parents]):
            options = ("-p", str(parents[0])) if parents else ()
            # A difference is small, and its delay adds to what a failover loses.
            async with run_helper(
                "btrfs", "send", *options, str(path), is_bulk=not parents
            ) as process:
                while piece := await limit_stall(process.stdout.read(PIECE_BYTES_MAX), "btrfs"):
                    await write(piece)

    async def receive(
        self, name: str, snapshot_id: str, record: SnapshotRecord, stream: AsyncIterator[bytes]
    ) -> None:
        """Store a stream as a snapshot, unless there is one with that id.

        Below its reserve, the pool keeps only a snapshot that is no larger than the replica which
        it replaces. That is how deleted files leave a full holder.
        """
        records = await self.read_records(name)
        if snapshot_id in records:
            async for _ in stream:
                continue
            return
        reserve_share = REPLACEMENT_RESERVE_SHARE if records else 1.0
        await self._pool.ensure_space(reserve_share=reserve_share)
        async with self._pool.stage() as staging:
            arguments = ("receive", "--chroot", str(staging))
            async with run_helper("btrfs", *arguments, is_bulk=not records) as process:
                unchecked_bytes = 0
                async for piece in stream:
                    try:
                        process.stdin.write(piece)
                        await limit_stall(process.stdin.drain(), "btrfs")
                    except ConnectionError:  # it reports the cause
                        break
                    unchecked_bytes += len(piece)
                    if unchecked_bytes >= SPACE_CHECK_INTERVAL_BYTES:
                        unchecked_bytes = 0
                        await self._pool.ensure_space(reserve_share=reserve_share)
            await call(_check_received, staging)
            try:
                await self._pool.ensure_space()
            except ResourceExhausted:
                if not await self._frees_space(staging / SUBVOLUME, name, records):
                    raise
            await call(_write_record, staging, record, flushes=False)
            await call(btrfs.sync, staging)
            await self._rename(staging, name, snapshot_id)

    async def _frees_space(
        self, received: Path, name: str, records: Mapping[str, SnapshotRecord]
    ) -> bool:
        if not records:
            return False
        newest = self.get_subvolume(name, max(records, key=lambda item: records[item].unix_s))
        await call(btrfs.sync, received)  # data has no extents before
        new_bytes, old_bytes = await measure_held(self._pool.root, [[received], [newest]], [])
        return new_bytes <= old_bytes

    async def measure(self, names: Sequence[str]) -> dict[str, int]:
        """Return the bytes that the snapshots of each volume hold, and no volume uses."""
        groups = [
            [self.get_subvolume(name, snapshot_id) for snapshot_id in await self.read_records(name)]
            for name in names
        ]
        writable = await call(os.listdir, self._pool.root / "volumes")
        sizes = await measure_held(
            self._pool.root, groups, list(map(self._pool.get_subvolume, writable))
        )
        return dict(zip(names, sizes, strict=True))

    @contextlib.asynccontextmanager
    async def hold(self, subvolumes: list[Path]) -> AsyncIterator[None]:
        """Keep `remove` away from snapshots.

        Raises:
            NotFound: One is missing.
        """
        self._pool.readers.update(subvolumes)
        try:
            for path in subvolumes:
                name, snapshot_id = path.parts[-3:-1]
                async with self._pool.get_volume_lock(f"snapshots/{name}"):
                    if not await call(strict_path.exists, path.with_name(SNAPSHOT_RECORD)):
                        raise NotFound(f"volume {name} has no snapshot {snapshot_id} on this node")
            yield
        finally:
            for path in subvolumes:
                self._pool.readers[path] -= 1
                if not self._pool.readers[path]:
                    del self._pool.readers[path]

    async def remove(self, name: str, snapshot_ids: Iterable[str]) -> None:
        """Remove those snapshots that exist and are not held."""
        async with self._pool.get_volume_lock(f"snapshots/{name}"):
            for snapshot_id in snapshot_ids:
                if (path := self.get_subvolume(name, snapshot_id)) not in self._pool.readers:
                    await self._pool.discard_snapshot(path.parent)
            await call(_remove_if_empty, self.get_directory(name))

    async def remove_all(self, name: str) -> None:
        """Remove a volume's snapshots; the space of one that is being sent is freed later."""
        async with self._pool.get_volume_lock(f"snapshots/{name}"):
            await self._pool.discard(self.get_directory(name))


def _has_any_changed(pairs: Sequence[tuple[Path, Path]], *, flushes: bool) -> bool:
    if any(btrfs.has_changed(writable, snapshot) for writable, snapshot in pairs):
        return True
    if not flushes:
        return False
    btrfs.sync(pairs[0][0])
    return not all(btrfs.may_be_unchanged(writable, snapshot) for writable, snapshot in pairs)


def _read_records(directory: Path) -> dict[str, SnapshotRecord]:
    records = {}
    with contextlib.suppress(FileNotFoundError):
        for path in directory.iterdir():
            # It is being removed, or its record is damaged; the next round sends another one.
            with contextlib.suppress(FileNotFoundError, ValueError, TypeError):
                records[path.name] = SnapshotRecord(
                    **json.loads((path / SNAPSHOT_RECORD).read_bytes())
                )
    return records


def _write_record(staging: Path, record: SnapshotRecord, *, flushes: bool) -> None:
    """Write in place, since nothing reads it yet. On btrfs, a flush also stores a file's name."""
    with (staging / SNAPSHOT_RECORD).open("xb") as file:
        file.write(json.dumps(asdict(record)).encode())
        file.flush()
        if flushes:
            os.fsync(file.fileno())


def _rename_durably(staging: Path, path: Path) -> None:
    if strict_path.exists(path / SNAPSHOT_RECORD):  # a concurrent command has stored it
        return
    path.parent.mkdir(exist_ok=True)
    staging.rename(path)
    btrfs.sync_directory(path.parent)


def _remove_if_empty(directory: Path) -> None:
    try:
        directory.rmdir()
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTEMPTY):
            raise


def _check_received(staging: Path) -> None:
    path = staging / SUBVOLUME
    is_alone = os.listdir(staging) == [SUBVOLUME] and not path.is_symlink()
    subvolume = btrfs.read_subvolume(path) if is_alone else None
    data = path / "data"
    has_data = not data.is_symlink() and strict_path.isdir(data)
    if subvolume is None or not subvolume.is_received or not has_data:
        raise FailedPrecondition("the stream does not contain one complete snapshot of a volume")


async def snapshot_together(
    targets: Mapping[Path, Path],
    runtime: Runtime,
    pauses: PauseRegistry,
    while_paused: PausedStep | None = None,
    quiet: Sequence[Path] = (),
    timeout_s: float = PAUSE_TIMEOUT_S,
) -> float:
    """Create a read-only snapshot of each subvolume at its target; return the pause in seconds.

    Nothing is paused if at most one subvolume changes meanwhile. That is tried if all others are
    among `quiet`, the subvolumes that are not expected to change.

    Raises:
        DrayError: The snapshots may be missing or inconsistent. No container is left paused.
    """
    may_avoid_pause = while_paused is None and len(targets) - len(quiet) <= 1
    if may_avoid_pause and await call(_snapshot_without_pause, targets, quiet):
        return 0.0
    paused_s, problem = 0.0, ""
    async with pauses.lock:
        writers = await find_pool_writers(runtime, pauses, list(targets))
        if writers.containers:
            async with (
                pauses.register(writers.containers, settles=writers.is_from_engine) as pause,
                start_freezer(pause.record, timeout_s) as freezer,
            ):
                await call(btrfs.sync, next(iter(targets)))  # leaves little for the pause
                is_frozen = False
                with contextlib.suppress(TimeoutError):  # the guard is stopped or stuck
                    async with asyncio.timeout(2 * timeout_s):
                        is_frozen = await freezer.freeze(writers.cgroups, pause.to_json())
                if is_frozen:
                    await _create_snapshots(targets, while_paused)
                report = await freezer.thaw()
            paused_s = report.paused_s
            if report.thawed_container:
                problem = f"{report.thawed_container} exited or was resumed during the pause"
            elif report.has_timed_out or not is_frozen:
                problem = f"they did not finish within a pause of {timeout_s:g} s"
        else:
            await _create_snapshots(targets, while_paused)
        known = {(writer.container_id, writer.pid) for writer in writers.containers}
        after = await find_pool_writers(
            runtime, pauses, list(targets), asks_engine=writers.is_from_engine
        )
        for writer in after.containers:
            if (writer.container_id, writer.pid) not in known:
                problem = f"{writer.name} started meanwhile"
    if problem:
        raise FailedPrecondition(f"no consistent snapshots: {problem}", retryable=True)
    return paused_s


def _snapshot_without_pause(targets: Mapping[Path, Path], quiet: Sequence[Path]) -> bool:
    """Return whether all snapshots show the instant of the last one; otherwise remove them."""
    pairs = sorted(targets.items(), key=lambda pair: pair[0] not in quiet)
    for source, target in pairs:
        btrfs.create_snapshot(source, target, is_read_only=True)
    if len(pairs) == 1 or not _has_any_changed(pairs[:-1], flushes=True):
        return True
    for target in targets.values():
        btrfs.delete_subvolume(target)
    return False


async def _create_snapshots(targets: Mapping[Path, Path], prepare: PausedStep | None) -> None:
    def create_all() -> None:
        for source, target in targets.items():
            btrfs.create_snapshot(source, target, is_read_only=True)

    if prepare:
        await prepare()
    await call(create_all)


# ---- last snapshots ------------------------------------------------------------------------------
# Lets a host that shuts down wait until a replica has the final state of its volumes. The leader
# repeats its rounds quickly for such a node. A round that names a snapshot as its parent proves
# that the holder has stored that snapshot.


class LastSnapshots:
    """Follows the rounds of a node whose containers have stopped until the next boot."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._final_ids: dict[str, set[str]] = {}  # by volume, until a holder has one of them
        self._in_progress: Counter[str] = Counter()
        self._active_at_s = 0.0

    def begin(self, names: Iterable[str]) -> None:
        """Record that nothing writes to these volumes any more."""
        self._final_ids = {name: set() for name in names}
        self._active_at_s = self._clock.monotonic_s()

    @contextlib.contextmanager
    def observe(self, command: ReplicaCommand) -> Iterator[None]:
        """Follow a command that the block executes."""
        names = [volume.spec.name for volume in command.volumes]
        if command.action is ReplicaAction.SNAPSHOT:
            for name in self._final_ids.keys() & names:
                self._final_ids[name].add(command.snapshot_id)
        elif command.action is ReplicaAction.SEND:
            for name in self._final_ids.keys() & names:
                if command.parent_id in self._final_ids[name]:
                    del self._final_ids[name]
        else:
            names = []
        self._in_progress += Counter(names)
        try:
            yield
        finally:
            self._in_progress -= Counter(names)
            if self._final_ids.keys() & names:
                self._active_at_s = self._clock.monotonic_s()

    async def wait(self, timeout_s: float) -> list[str]:
        """Wait for the volumes' replicas, within the timeouts; return those that may be behind."""
        deadline_s = self._clock.monotonic_s() + timeout_s
        while self._final_ids and (now_s := self._clock.monotonic_s()) < deadline_s:
            is_busy = self._final_ids.keys() & self._in_progress.keys()
            if not is_busy and now_s >= self._active_at_s + IDLE_TIMEOUT_S:
                break
            await self._clock.sleep(POLL_INTERVAL_S)
        return sorted(self._final_ids)
