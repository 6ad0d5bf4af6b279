"""Executes the leader's commands for replicated volumes on a node's pool."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from pathlib import Path
from typing import Final, assert_never

from dray.clock import Clock
from dray.cluster.replication import (
    CopyProgress,
    PoolSnapshot,
    PoolVolume,
    ReplicaAction,
    ReplicaCommand,
    ReplicaReport,
    ReplicaVolume,
)
from dray.daemon.failures import log_failure
from dray.daemon.log import Logger
from dray.data.kinds import classify_driver
from dray.errors import (
    DrayError,
    FailedPrecondition,
    InvalidRequest,
    NotFound,
    Unavailable,
)
from dray.names import ClusterId
from dray.node.resources.proc_files import read_boot_id
from dray.node.runtime.brief_questions import ask_briefly
from dray.node.runtime.core.volumes import LABEL_VOLUME_PROJECT, build_volume_request
from dray.node.runtime.interface import Runtime, Volume, VolumeRequest
from dray.node.volumes.capture import PauseRegistry
from dray.node.volumes.capture.coordinator import PausedStep
from dray.node.volumes.pool import records
from dray.node.volumes.pool.blocking import call
from dray.node.volumes.pool.changes import lock_volumes
from dray.node.volumes.pool.conversion import Conversions
from dray.node.volumes.pool.engine_volumes import EngineVolumes
from dray.node.volumes.pool.live_copies import LiveCopies
from dray.node.volumes.pool.pool import Pool
from dray.node.volumes.pool.replacement import ORPHAN_SUFFIX, Replacements
from dray.node.volumes.pool.runtime import get_host_paths, mark_moved_volume
from dray.node.volumes.pool.snapshots import (
    RELEASE_PREFIX,
    SUBVOLUME,
    LastSnapshots,
    SnapshotRecord,
    Snapshots,
    snapshot_together,
)
from dray.node.volumes.transfers import VolumeTransfers

RECOVERY_RETRY_INTERVAL_S: Final = 5.0
CLEAN_UP_INTERVAL_S: Final = 10.0
COPY_WAIT_S: Final = 1.0  # for a live copy, before its progress is reported
UNCHANGED_AGE_MAX_S: Final = 600.0  # then a snapshot is sent anyway, in case a change went unseen
DEFAULT_SUFFIX: Final = "kept"

# Docker's characters. The lengths leave space for suffixes in a file name of 255 bytes.
_NAME: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,238}")
_SUFFIX: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,63}")
_SNAPSHOT_ID: Final = re.compile(r"[a-z0-9-]{1,64}")
_STREAMING: Final = (ReplicaAction.SEND, ReplicaAction.RECEIVE)


class ReplicaStore:
    """A node's replicated volumes and their snapshots.

    Attributes:
        last_snapshots: Must observe the commands that are executed.
        live_copies: Those of the volumes that await their conversion.
    """

    def __init__(
        self,
        pool: Pool,
        runtime: Runtime,
        transfers: VolumeTransfers,
        pauses: PauseRegistry,
        clock: Clock,
        log: Logger,
        on_volumes_changed: Callable[[], None],
        prepare_copy: Callable[[list[str]], Awaitable[PausedStep | None]] | None = None,
    ) -> None:
        """Store the dependencies; `on_volumes_changed` is called when Docker volumes may have."""
        self._pool = pool
        self._runtime = runtime
        self._transfers = transfers
        self._pauses = pauses
        self._prepare_copy = prepare_copy
        self._clock = clock
        self._log = log
        self._on_volumes_changed = on_volumes_changed
        self._engine = EngineVolumes(pool, runtime)
        self._snapshots = Snapshots(pool)
        self._replacements = Replacements(pool, runtime)
        self.live_copies = LiveCopies(pool, clock)
        self._conversions = Conversions(pool, runtime, self.live_copies)
        self._host_paths = get_host_paths(runtime, pool.directory, log)
        self.last_snapshots = LastSnapshots(clock)

    async def run(self) -> None:
        """Finish or undo the changes that a crash or a failure has interrupted, until cancelled."""
        pending = self._pool.has_unfinished_changes
        while True:
            pending.clear()
            for name in await call(records.list_changes, self._pool):
                try:
                    async with lock_volumes(self._pool, self._runtime, [name]):
                        self._on_volumes_changed()
                except DrayError as error:
                    self._log.warning("volume change not finished", volume=name, error=str(error))
                    pending.set()
            if pending.is_set():
                await self._clock.sleep(RECOVERY_RETRY_INTERVAL_S)
            await pending.wait()

    async def clean_up_conversions(self) -> None:
        """Remove abandoned live copies and the old files of converted volumes, until cancelled."""
        try:
            while True:
                is_due = self._conversions.has_replaced_data  # the services start first
                await self._clock.sleep(CLEAN_UP_INTERVAL_S)
                await self.live_copies.discard_abandoned()
                with log_failure(self._log, "files of a converted volume not removed", DrayError):
                    if is_due and await self._pool.exists():
                        await self._conversions.remove_replaced_data()
        finally:
            await self.live_copies.close()

    async def execute(
        self,
        command: ReplicaCommand,
        *,
        cluster_id: ClusterId,
        opened_boottime_s: float,
        read: Callable[[], AsyncIterator[bytes]],
        write: Callable[[bytes], Awaitable[None]],
    ) -> ReplicaReport:
        """Execute a command, and return the state of its volumes. Any command may be repeated.

        Args:
            command: Any but those about leases or a shutdown.
            cluster_id: For the labels of created volumes.
            opened_boottime_s: RECEIVE: the snapshot was taken after this time.
            read: RECEIVE: returns the stream, which raises if it is cut.
            write: SEND: takes each piece of the stream.

        Raises:
            DrayError: The command failed. No data is lost.
        """
        check_command(command)
        has_pool = await self._pool.open()
        kept_keys, paused_s, is_unchanged, progress = list[str](), 0.0, False, None
        match command.action:
            case ReplicaAction.INSPECT:
                is_unchanged = has_pool and await self._check_snapshot(command, opened_boottime_s)
            case ReplicaAction.PREPARE:
                await self._prepare(command.volumes, cluster_id)
            case ReplicaAction.COPY_INTO_POOL:
                progress = await self._copy_ahead(command.volumes)
            case ReplicaAction.MOVE_INTO_POOL | ReplicaAction.MOVE_OUT_OF_POOL:
                await self._convert(command)
            case ReplicaAction.SNAPSHOT:
                paused_s = await self._take_snapshots(command)
            case ReplicaAction.SEND:
                name = command.volumes[0].spec.name
                await self._snapshots.send(name, command.snapshot_id, command.parent_id, write)
            case ReplicaAction.RECEIVE:
                (volume,) = command.volumes
                with contextlib.suppress(Unavailable):  # it needs no engine
                    # Another volume would prevent its promotion.
                    await ask_briefly(self._runtime, self._find_volume(volume))
                record = await self._build_record(volume, opened_boottime_s)
                if not has_pool:
                    await self._engine.create_pool()
                await self._snapshots.receive(volume.spec.name, command.snapshot_id, record, read())
            case ReplicaAction.PRUNE:
                for volume in command.volumes if has_pool else ():
                    await self._snapshots.remove(volume.spec.name, command.remove_ids)
            case ReplicaAction.CLONE:
                kept_keys = await self._clone(command, cluster_id)
            case ReplicaAction.DEMOTE:
                kept_keys = await self._demote(command, cluster_id) if has_pool else []
            case (
                ReplicaAction.ASSIGN_LEASES
                | ReplicaAction.DELAY_SHUTDOWN
                | ReplicaAction.ALLOW_SHUTDOWN
            ):
                raise InvalidRequest("the command is not one for the storage pool")
            case _:
                assert_never(command.action)
        return ReplicaReport(
            await self._inspect(command.volumes),
            kept_volumes=tuple(filter(None, kept_keys)),
            paused_s=paused_s,
            pool_warning=self._pool.space_warning,
            is_unchanged=is_unchanged,
            copy_progress=progress,
        )

    async def has_changed(self, names: Sequence[str], snapshot_id: str, flushes: bool) -> bool:
        """Return whether a volume differs from its snapshot; see `Snapshots.has_changed`."""
        return await self._snapshots.has_changed(names, snapshot_id, flushes)

    async def _is_unchanged(self, command: ReplicaCommand) -> bool:
        names, boot_id = [volume.spec.name for volume in command.volumes], await call(read_boot_id)
        record = (await self._snapshots.read_records(names[0])).get(command.snapshot_id)
        if record is None or record.boot_id != boot_id:
            return False
        if self._clock.boottime_s() - record.boottime_s > UNCHANGED_AGE_MAX_S:
            return False
        if await self.has_changed(names, command.snapshot_id, flushes=True):
            return False
        # The journal of a mounted SQLite file changes outside of the volume.
        return await self._prepare_journals(names) is None

    async def _prepare_journals(self, names: Sequence[str]) -> PausedStep | None:
        directories = [str(self._pool.get_data_directory(name)) for name in names]
        return await self._prepare_copy(directories) if self._prepare_copy else None

    async def _check_snapshot(self, command: ReplicaCommand, boottime_s: float) -> bool:
        """Renew the snapshot that an INSPECT names, or return whether the volumes equal it."""
        if not command.snapshot_id or not command.volumes:
            return False
        if not command.renews_snapshot:
            return await self._is_unchanged(command)
        for volume in command.volumes:
            record = await self._build_record(volume, boottime_s)
            await self._snapshots.renew(volume.spec.name, command.snapshot_id, record)
        return False

    async def list_replicated(self) -> list[str]:
        """Return the writable volumes of which a snapshot was taken for a holder."""
        if not await self._pool.open():
            return []
        return [
            name
            for name in await call(os.listdir, self._pool.root / "volumes")
            if any(
                not snapshot_id.startswith(RELEASE_PREFIX)
                for snapshot_id in await self._snapshots.read_records(name)
            )
        ]

    async def prepare_for_task(
        self,
        requests: Sequence[VolumeRequest],
        replicated: Collection[VolumeRequest],
        mounted_names: Collection[str],
    ) -> None:
        """Create a task's new replicated volumes, and make those that it mounts ready.

        If the node can have no pool, the new volumes are left to be created as plain ones.

        Args:
            requests: The volumes that the task may create.
            replicated: All of the project's that should be in a pool.
            mounted_names: Those that must exist.

        Raises:
            DrayError: A volume is in a pool that cannot be mounted, is half converted, or is
                hidden by another one.
        """
        wanted = [request for request in requests if request in replicated]
        names = {*mounted_names, *(request.name for request in requests)}
        if not names or not (await self._pool.exists() or wanted):
            return
        await self._wait_for_engine([item.name for item in replicated if item.name in names])
        async with lock_volumes(self._pool, self._runtime, names):
            for request in replicated:
                if request.name in mounted_names:
                    await self._reattach(request)
            volumes = {name: await self._runtime.find_volume(name) for name in names}
            if any(map(self._engine.is_pooled, volumes.values())):
                await self._pool.open()
            for request in wanted:
                if volumes[request.name] is None and await self._try_to_create_pool(request):
                    await self._replacements.create(request.name, dict(request.labels))
                    self._on_volumes_changed()

    async def _reattach(self, request: VolumeRequest) -> None:
        """Create a Docker volume again that was removed by hand: its data is still in the pool."""
        name, labels = request.name, dict(request.labels)
        existing, project = await self._runtime.find_volume(name), labels[LABEL_VOLUME_PROJECT]
        if existing is not None and dict(existing.labels).get(LABEL_VOLUME_PROJECT) == project:
            return
        if not await self._pool.open():
            return
        owner = await call(records.read_owner, self._pool, name)
        if owner is None or owner.project != project:
            return
        if existing is not None:
            raise FailedPrecondition(
                f"a Docker volume {name} that dray did not create hides the data in the pool",
                hint=f"save its files if you need them, then run `docker volume rm {name}`",
            )
        await self._engine.ensure(name, labels, is_pooled=True)
        self._log.warning("removed Docker volume created again", volume=name)
        self._on_volumes_changed()

    async def _try_to_create_pool(self, request: VolumeRequest) -> bool:
        if not classify_driver(request.driver, request.driver_opts).is_managed:
            return False
        try:
            check_volume_name(request.name)
            await self._engine.create_pool()
            await self._pool.ensure_space()
        except DrayError as error:
            if error.retryable:  # the engine is down
                raise
            self._log.warning("volume is not replicated", volume=request.name, error=str(error))
            return False
        return True

    async def _inspect(self, volumes: Sequence[ReplicaVolume]) -> tuple[PoolVolume, ...]:
        named = {volume.spec.name: volume for volume in volumes}
        if not await self._pool.open():
            return tuple(PoolVolume(name, v.project, v.spec.key) for name, v in named.items())
        names = list(named)
        if not names:
            writable = await call(os.listdir, self._pool.root / "volumes")
            names = sorted({*writable, *await self._snapshots.list_names()})
        owners: dict[str, records.Owner | None] = {}
        for name in names:
            try:
                owners[name] = await call(records.read_owner, self._pool, name)
            except FailedPrecondition:
                if named:
                    raise
                owners[name] = records.Owner()  # one damaged record must not hide all volumes
        pooled = await self._list_pooled(names) if any(owners.values()) else set()
        stored = {name: await self._snapshots.read_records(name) for name in names}
        now = await call(read_boot_id), self._clock.boottime_s(), self._clock.unix_s()
        result = []
        for name, owner in owners.items():
            ordered = sorted(stored[name].items(), key=lambda item: -item[1].compute_age_s(*now))
            if name in named:
                project, key = named[name].project, named[name].spec.key
            elif known := owner or (ordered[-1][1] if ordered else None):
                project, key = known.project, known.key
            else:
                continue
            snapshots = tuple(
                PoolSnapshot(snapshot_id, record.lineage, record.compute_age_s(*now))
                for snapshot_id, record in ordered
                if record.project == project
            )
            is_writable = owner is not None and owner.project == project and name in pooled
            result.append(PoolVolume(name, project, key, is_writable, snapshots))
        return tuple(result)

    async def _list_pooled(self, names: Collection[str]) -> set[str]:
        """Return the pool's Docker volumes; while the engine fails, those it should have."""
        try:
            return set(await ask_briefly(self._runtime, self._engine.list_pooled()))
        except Unavailable:  # the runtime has recorded it
            return set(names).difference(await call(records.list_changes, self._pool))

    async def _wait_for_engine(self, names: Collection[str]) -> None:
        """Let a hung engine hold up a caller before it takes the locks that snapshots need."""
        for name in names:
            await self._runtime.volume_exists(name)

    async def _prepare(self, volumes: Sequence[ReplicaVolume], cluster_id: ClusterId) -> None:
        names = [volume.spec.name for volume in volumes]
        await self._wait_for_engine(names)
        async with lock_volumes(self._pool, self._runtime, names):
            for volume in volumes:
                await self._reattach(build_volume_request(volume.spec, volume.project, cluster_id))
            existing = [await self._require_volume(volume) for volume in volumes]
        for name in names:
            async with self._lock_snapshots([name]):
                with self._transfers.lock(name, is_exclusive=True):
                    pass
            if path := await self._host_paths.find_path_with_disks(name):
                raise FailedPrecondition(
                    f"another file system is mounted below {path}, and cannot be copied with it",
                    hint="unmount it, or mount it outside of that directory",
                )
        for stored in (await self._runtime.list_storage(with_sizes=False)).volumes:
            # Tasks are listed as PROJECT/SERVICE.SLOT; the leader stops them.
            foreign = [user for user in stored.users if "/" not in user]
            if stored.name in names and foreign:
                raise FailedPrecondition(
                    f"{', '.join(foreign)} uses volume {stored.name}, and is not a task",
                    hint="remove that container first, even if it has stopped",
                )
        if pooled := [volume for volume in existing if self._engine.is_pooled(volume)]:
            await self._conversions.check_space_in_engine(pooled)
        if plain := [volume for volume in existing if volume not in pooled]:
            await self._conversions.make_space_in_pool(plain)

    async def _copy_ahead(self, volumes: Sequence[ReplicaVolume]) -> CopyProgress:
        copies = {}
        async with lock_volumes(self._pool, self._runtime, [v.spec.name for v in volumes]):
            for volume in [await self._require_volume(volume) for volume in volumes]:
                if not self._engine.is_pooled(volume):
                    copies[volume.name] = await self._conversions.copy_ahead(volume)
        for name, live in copies.items():  # without the locks, for which a task's start waits
            try:
                await live.refresh(COPY_WAIT_S / len(copies))
            except DrayError:
                async with self._pool.get_volume_lock(name):
                    await self.live_copies.discard(name)
                raise
        shares = ((1.0 if x.is_caught_up else x.copy.share, x.size_bytes) for x in copies.values())
        return CopyProgress(
            done_bytes=sum(int(share * size_bytes) for share, size_bytes in shares),
            total_bytes=sum(live.size_bytes for live in copies.values()),
            is_caught_up=all(live.is_caught_up for live in copies.values()),
        )

    async def _convert(self, command: ReplicaCommand) -> None:
        async with self._change(command.volumes):
            for volume in [await self._require_volume(volume) for volume in command.volumes]:
                is_pooled = self._engine.is_pooled(volume)
                if command.action is ReplicaAction.MOVE_INTO_POOL:
                    if not is_pooled:
                        await self._conversions.move_in(volume)
                elif is_pooled:
                    await self._conversions.move_out(volume)
                elif await self._pool.open():
                    await self._snapshots.remove_all(volume.name)

    async def _take_snapshots(self, command: ReplicaCommand) -> float:
        snapshot_id, names = command.snapshot_id, sorted(v.spec.name for v in command.volumes)
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(self._lock_snapshots(names))
            # The volumes' locks are released early: a pause waits for tasks, which wait for them.
            async with lock_volumes(self._pool, self._runtime, names):
                for volume in command.volumes:
                    stack.enter_context(self._transfers.lock(volume.spec.name))
                    await self._check_pooled(volume)
            taken = [n for n in names if snapshot_id in await self._snapshots.read_records(n)]
            if taken == names:
                return 0.0
            for name in taken:  # of an interrupted command, and so of another instant
                await self._snapshots.remove(name, [snapshot_id])
                if snapshot_id in await self._snapshots.read_records(name):
                    raise FailedPrecondition(f"snapshot {snapshot_id} of {name} is being sent")
            # A round's snapshot replaces an older one, and so frees what was deleted since.
            is_kept = snapshot_id.startswith(RELEASE_PREFIX)
            await self._pool.ensure_space(reserve_share=1.0 if is_kept else 0.0)
            staged = {name: await stack.enter_async_context(self._pool.stage()) for name in names}
            targets = {self._pool.get_subvolume(n): path / SUBVOLUME for n, path in staged.items()}
            started_boottime_s = self._clock.boottime_s()
            step = await self._prepare_journals(names)
            quiet = await self._list_quiet(names) if len(names) > 1 else []
            paused_s = await snapshot_together(targets, self._runtime, self._pauses, step, quiet)
            for volume in command.volumes:
                name, record = (
                    volume.spec.name,
                    await self._build_record(volume, started_boottime_s),
                )
                await self._snapshots.publish(staged[name], name, snapshot_id, record)
        return paused_s

    async def _check_pooled(self, volume: ReplicaVolume) -> None:
        name = volume.spec.name
        if await self._engine.find_project(name) == volume.project:
            return
        if not self._engine.is_pooled(await self._require_volume(volume)):
            raise FailedPrecondition(f"volume {name} is not in this node's storage pool")

    async def _list_quiet(self, names: Sequence[str]) -> list[Path]:
        """Return the subvolumes that seem to equal one of their snapshots."""
        quiet = []
        for name in names:
            for snapshot_id in await self._snapshots.read_records(name):
                if not await self.has_changed([name], snapshot_id, flushes=False):
                    quiet.append(self._pool.get_subvolume(name))
                    break
        return quiet

    @contextlib.asynccontextmanager
    async def _lock_snapshots(self, names: Sequence[str]) -> AsyncIterator[None]:
        """Wait for the snapshots that are being taken of some volumes, and allow no others."""
        async with contextlib.AsyncExitStack() as stack:
            for name in sorted(names):
                await stack.enter_async_context(self._pool.get_volume_lock(f"taking/{name}"))
            yield

    async def _clone(self, command: ReplicaCommand, cluster_id: ClusterId) -> list[str]:
        async with self._change(command.volumes) as kept_keys:
            pending = [volume for volume in command.volumes if not await self._is_cloned(volume)]
            sources = [
                self._snapshots.get_subvolume(command.source or v.spec.name, command.snapshot_id)
                for v in pending
            ]
            async with self._snapshots.hold(sources):
                plain = []
                for volume in pending:
                    if (existing := await self._find_volume(volume)) is None:
                        continue
                    directory = str(self._pool.get_data_directory(existing.name))
                    if not self._engine.is_pooled(existing):
                        plain.append(existing)
                        directory = await self._conversions.locate(existing.name)
                    await self._engine.check_not_mounted(existing.name, directory)
                for existing in plain:
                    await self._conversions.move_in(existing)
                for volume, source in zip(pending, sources, strict=True):
                    kept_key = await self._replacements.create(
                        volume.spec.name,
                        _build_labels(volume, cluster_id),
                        snapshot=source,
                        lineage=volume.lineage,
                        suffix=command.suffix or DEFAULT_SUFFIX,
                        always_keeps=command.always_keeps
                        or self._host_paths.may_be_written(volume.spec.name),
                    )
                    self._host_paths.forget_writers(volume.spec.name)
                    kept_keys.append(kept_key)
        return kept_keys

    async def _is_cloned(self, volume: ReplicaVolume) -> bool:
        name = volume.spec.name
        owner = await call(records.read_owner, self._pool, name)
        if owner is None or (owner.project, owner.lineage) != (volume.project, volume.lineage):
            return False
        if not self._engine.is_pooled(await self._runtime.find_volume(name)):
            raise FailedPrecondition(
                f"the Docker volume {name} was removed from this node; its data is still in "
                f"{self._pool.get_data_directory(name)}"
            )
        return True

    async def _demote(self, command: ReplicaCommand, cluster_id: ClusterId) -> list[str]:
        async with self._change(command.volumes) as kept_keys:
            pending = []
            for volume in command.volumes:
                name = volume.spec.name
                owner = await call(records.read_owner, self._pool, name)
                existing = await self._runtime.find_volume(name)
                if self._engine.is_pooled(existing):
                    await self._find_volume(volume)
                elif existing is not None or owner is None or owner.project != volume.project:
                    continue
                await self._engine.check_not_mounted(name, str(self._pool.get_data_directory(name)))
                pending.append(volume)
            for volume in pending:
                # The leader repeats this; a path that cannot be marked must not keep a stale copy.
                with log_failure(self._log, "directory not retired", DrayError):
                    await self._host_paths.retire(volume.spec.name)
                # Data that equals the last snapshot is dropped, unless it can still change.
                is_open = self._host_paths.may_be_written(volume.spec.name)
                kept_key = await self._replacements.retire(
                    volume.spec.name,
                    _build_labels(volume, cluster_id),
                    command.suffix or DEFAULT_SUFFIX,
                    [command.snapshot_id] if command.snapshot_id and not is_open else [],
                )
                self._host_paths.forget_writers(volume.spec.name)
                kept_keys.append(kept_key)
                if command.suffix != ORPHAN_SUFFIX:  # that of a volume which a user has removed
                    spec = volume.spec
                    await mark_moved_volume(self._runtime, spec.name, volume.project, spec.key)
        return kept_keys

    @contextlib.asynccontextmanager
    async def _change(self, volumes: Sequence[ReplicaVolume]) -> AsyncIterator[list[str]]:
        """Keep tasks, transfers and other changes away from volumes; see `lock_volumes`."""
        names = [volume.spec.name for volume in volumes]
        await self._wait_for_engine(names)
        try:
            async with (
                self._lock_snapshots(names),
                lock_volumes(self._pool, self._runtime, names) as kept_keys,
                contextlib.AsyncExitStack() as stack,
            ):
                for name in names:
                    stack.enter_context(self._transfers.lock(name, is_exclusive=True))
                    await stack.enter_async_context(self._host_paths.replacing(name))
                yield kept_keys
        finally:
            self._on_volumes_changed()

    async def _find_volume(self, volume: ReplicaVolume) -> Volume | None:
        """Return the Docker volume; raise `FailedPrecondition` if it is not the project's."""
        existing = await self._runtime.find_volume(volume.spec.name)
        if existing and dict(existing.labels).get(LABEL_VOLUME_PROJECT) != volume.project:
            raise FailedPrecondition(
                f"volume {existing.name} on this node does not belong to project {volume.project}"
            )
        return existing

    async def _require_volume(self, volume: ReplicaVolume) -> Volume:
        if (existing := await self._find_volume(volume)) is None:
            raise NotFound(
                f"project {volume.project} has no volume {volume.spec.name} on this node"
            )
        return existing

    async def _build_record(self, volume: ReplicaVolume, boottime_s: float) -> SnapshotRecord:
        unix_s = self._clock.unix_s() - (self._clock.boottime_s() - boottime_s)
        boot_id = await call(read_boot_id)
        return SnapshotRecord(
            volume.project, volume.spec.key, volume.lineage, boot_id, boottime_s, unix_s
        )


def _build_labels(volume: ReplicaVolume, cluster_id: ClusterId) -> dict[str, str]:
    return dict(build_volume_request(volume.spec, volume.project, cluster_id).labels)


def check_volume_name(name: str) -> None:
    """Raise `InvalidRequest` unless a volume of that name can be in the pool."""
    _check(_NAME, name, "name of a replicated volume")


def check_command(command: ReplicaCommand) -> None:
    """Raise `InvalidRequest` if a command is malformed."""
    action, names = command.action, [volume.spec.name for volume in command.volumes]
    for name in (*names, *filter(None, [command.source])):
        check_volume_name(name)
    for snapshot_id in (
        *filter(None, (command.snapshot_id, command.parent_id)),
        *command.remove_ids,
    ):
        _check(_SNAPSHOT_ID, snapshot_id, "snapshot id")
    if action in (*_STREAMING, ReplicaAction.SNAPSHOT, ReplicaAction.CLONE):
        _check(_SNAPSHOT_ID, command.snapshot_id, "snapshot id")
    if command.suffix:
        _check(_SUFFIX, command.suffix, "suffix of a volume")
    if len(set(names)) != len(names):
        raise InvalidRequest(f"{action.name} names a volume twice")
    if (action in _STREAMING or command.source) and len(names) != 1:
        raise InvalidRequest(f"{action.name} needs exactly one volume")
    if action is ReplicaAction.SNAPSHOT and not names:
        raise InvalidRequest("SNAPSHOT needs a volume")
    if action is ReplicaAction.CLONE and not all(volume.lineage for volume in command.volumes):
        raise InvalidRequest("CLONE needs the lineage of each volume")


def _check(pattern: re.Pattern[str], text: str, kind: str) -> None:
    if not pattern.fullmatch(text):
        raise InvalidRequest(f"{text[:80]!r} is not a valid {kind}")
