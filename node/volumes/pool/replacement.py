"""Creates, replaces and removes the writable copy of a pooled volume, with its Docker volume.

Removing the old Docker volume is the commit point: an interrupted change is undone before it, and
finished after it. The caller holds the volume's lock.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from dray.errors import DrayError, FailedPrecondition
from dray.node.runtime.core.volumes import LABEL_VOLUME_KEY, LABEL_VOLUME_PROJECT
from dray.node.runtime.interface import Runtime
from dray.node.volumes.capture.mounts import read_mounts
from dray.node.volumes.pool import btrfs, records
from dray.node.volumes.pool.blocking import call, limit_stall, run_helper, run_to_end
from dray.node.volumes.pool.engine_paths import is_engine_path, is_read_only_mount, renew_mounts
from dray.node.volumes.pool.engine_volumes import EngineVolumes
from dray.node.volumes.pool.pool import Pool
from dray.node.volumes.pool.records import Change, ChangeKind, Owner
from dray.node.volumes.pool.snapshots import Snapshots
from dray.utils import strict_path

ORPHAN_SUFFIX: Final = "orphaned"  # of a subvolume whose Docker volume was removed by hand
KEPT_VOLUMES_MAX: Final = 1_000  # with one suffix
_STREAM_START_BYTES: Final = 4_096  # an empty difference has about 100
_NAME_LENGTH_MAX: Final = 239  # a conversion appends 16 characters


class Replacements:
    """Changes the writable copies of an open pool."""

    def __init__(self, pool: Pool, runtime: Runtime) -> None:
        self._pool = pool
        self._runtime = runtime
        self._engine = EngineVolumes(pool, runtime)
        self._snapshots = Snapshots(pool)

    def get_incoming(self, name: str) -> Path:
        """Return where a volume's next subvolume waits."""
        return self._pool.root / "incoming" / name

    async def create(
        self,
        name: str,
        labels: Mapping[str, str],
        *,
        snapshot: Path | None = None,
        lineage: str = "",
        suffix: str = ORPHAN_SUFFIX,
        always_keeps: bool = False,
    ) -> str:
        """Create a volume, empty or from a snapshot; return the key of any kept old data."""
        change = Change(ChangeKind.REPLACE, name, dict(labels), lineage)
        equal_ids = [] if always_keeps else list(await self._snapshots.read_records(name))
        change = await self.plan_keeping(change, labels, suffix, equal_ids)
        await self._pool.discard(self.get_incoming(name))
        async with self._pool.stage() as staging:
            await call(_create_subvolume, staging / "new", snapshot)
            await call(records.write_change, self._pool, change)
            await call(self.move, staging / "new", self.get_incoming(name))
        return await run_to_end(self._commit(change))

    async def retire(
        self, name: str, labels: Mapping[str, str], suffix: str, equal_ids: Sequence[str] = ()
    ) -> str:
        """Remove a volume but not its snapshots; return the key under which its data is kept."""
        change = await self.plan_keeping(
            Change(ChangeKind.REPLACE, name), labels, suffix, equal_ids
        )
        await call(records.write_change, self._pool, change)
        return await run_to_end(self._commit(change))

    async def remove(self, name: str) -> None:
        """Remove a volume with its data and its snapshots."""
        old = await call(btrfs.read_subvolume, self._pool.get_subvolume(name))
        change = Change(ChangeKind.REMOVE, name, old_uuid=old.uuid if old else "")
        await call(records.write_change, self._pool, change)
        await run_to_end(self._commit(change))

    async def recover(self, change: Change) -> str:
        """Undo or finish an interrupted change; return the key under which old data is kept."""
        current = await call(btrfs.read_subvolume, self._pool.get_subvolume(change.name))
        is_old = current is not None and current.uuid == change.old_uuid
        has_incoming = await call(strict_path.exists, self.get_incoming(change.name))
        is_pooled = self._engine.is_pooled(await self._runtime.find_volume(change.name))
        is_incomplete = bool(change.labels) and not has_incoming and (is_old or current is None)
        if is_incomplete or (is_old and is_pooled):
            await self._undo(change)
            return ""
        return await self.finish(change)

    async def finish(self, change: Change) -> str:
        """Do what is left of a committed change; return the key under which old data is kept."""
        name, path = change.name, self._pool.get_subvolume(change.name)
        current = await call(btrfs.read_subvolume, path)
        if current is not None and current.uuid == change.old_uuid:
            if change.kept_name and not await self._equals_snapshot(change):
                await call(self._put_in_place, path, change.kept_name, change.kept_labels)
            else:
                await self._pool.discard(path)
        kept_key = ""
        kept = self._pool.get_subvolume(change.kept_name) if change.kept_name else None
        if kept is not None and await call(strict_path.exists, kept):
            await self._engine.ensure(change.kept_name, change.kept_labels, is_pooled=True)
            kept_key = change.kept_labels[LABEL_VOLUME_KEY]
            self._pool.log.warning("data of a volume kept", volume=name, kept=change.kept_name)
        if change.labels:
            if await call(strict_path.exists, incoming := self.get_incoming(name)):
                await call(self._put_in_place, incoming, name, change.labels, change.lineage)
            await self._engine.ensure(name, change.labels, is_pooled=True)
            await call(renew_mounts, name, str(self._pool.get_data_directory(name)))
        else:
            await call(records.remove_owner, self._pool, name)
        if change.kind is ChangeKind.REMOVE:
            await self._snapshots.remove_all(name)
        await call(btrfs.sync, self._pool.root)
        await call(records.remove_change, self._pool, name)
        return kept_key

    def move(self, subvolume: Path, path: Path) -> None:
        """Rename a subvolume durably, never onto another. Blocks."""
        if strict_path.exists(path):
            raise FailedPrecondition(f"{path} is in the way", hint="move it elsewhere")
        subvolume.rename(path)
        btrfs.sync(self._pool.root)

    async def _commit(self, change: Change) -> str:
        try:
            await self._engine.remove_pooled(change.name)
        except FailedPrecondition:
            # A stopped container must not prevent a failover; it starts on the new data.
            if not (change.labels and change.old_uuid) or await call(_is_mounted, change.name):
                await self._undo(change)
                raise
        return await self.finish(change)

    async def _undo(self, change: Change) -> None:
        await self._pool.discard(self.get_incoming(change.name))
        await call(records.remove_change, self._pool, change.name)

    async def plan_keeping(
        self, change: Change, labels: Mapping[str, str], suffix: str, equal_ids: Sequence[str]
    ) -> Change:
        """Add to a change what becomes of the present subvolume."""
        name = change.name
        old = await call(btrfs.read_subvolume, self._pool.get_subvolume(name))
        owner = await call(records.read_owner, self._pool, name)
        if old is None or owner is None:
            return change
        await self._engine.check_not_mounted(name, str(self._pool.get_data_directory(name)))
        volume = await self._runtime.find_volume(name)
        if volume is not None and self._engine.is_pooled(volume):
            labels = dict(volume.labels)
        else:  # an orphan is always kept, and stays with its project
            equal_ids = ()
            if owner.project:
                labels = {
                    **labels,
                    LABEL_VOLUME_PROJECT: owner.project,
                    LABEL_VOLUME_KEY: owner.key,
                }
        ending = await self.find_free_ending(name, suffix)
        return replace(
            change,
            old_uuid=old.uuid,
            kept_name=name + ending,
            kept_labels={**labels, LABEL_VOLUME_KEY: labels.get(LABEL_VOLUME_KEY, name) + ending},
            equal_ids=list(equal_ids),
        )

    async def find_free_ending(self, name: str, suffix: str) -> str:
        """Return ".SUFFIX", or ".SUFFIX-2" and so on if a volume has that name."""
        for number in range(1, KEPT_VOLUMES_MAX + 1):
            ending = f".{suffix}" if number == 1 else f".{suffix}-{number}"
            if len(name + ending) > _NAME_LENGTH_MAX:
                break
            is_taken = await call(strict_path.exists, self._pool.get_subvolume(name + ending))
            if not is_taken and not await self._runtime.volume_exists(name + ending):
                return ending
        raise FailedPrecondition(f"there is no free name {name}.{suffix} for the data of {name}")

    async def _equals_snapshot(self, change: Change) -> bool:
        await call(btrfs.sync, self._pool.root)
        path = self._pool.get_subvolume(change.name)
        for snapshot_id in change.equal_ids:
            snapshot = self._snapshots.get_subvolume(change.name, snapshot_id)
            if await call(btrfs.may_be_unchanged, path, snapshot):
                with contextlib.suppress(DrayError):  # without proof, the data is kept
                    if await self._has_no_difference(path, snapshot):
                        return True
        return False

    async def _has_no_difference(self, writable: Path, snapshot: Path) -> bool:
        async with self._pool.stage() as staging:
            await call(btrfs.create_snapshot, writable, staging / "now", is_read_only=True)
            arguments = ("send", "--no-data", "-p", str(snapshot), str(staging / "now"))
            async with run_helper("btrfs", *arguments) as process:
                start = b""
                while piece := await limit_stall(process.stdout.read(_STREAM_START_BYTES), "btrfs"):
                    start = (start + piece)[:_STREAM_START_BYTES]
        return btrfs.is_empty_difference(start)

    def _put_in_place(
        self, subvolume: Path, name: str, labels: Mapping[str, str], lineage: str = ""
    ) -> None:
        owner = Owner(
            labels.get(LABEL_VOLUME_PROJECT, ""), labels.get(LABEL_VOLUME_KEY, ""), lineage
        )
        records.write_owner(self._pool, name, owner)
        self.move(subvolume, self._pool.get_subvolume(name))


def _create_subvolume(path: Path, snapshot: Path | None) -> None:
    if snapshot is not None:
        btrfs.create_snapshot(snapshot, path, is_read_only=False)
        return
    btrfs.create_subvolume(path)
    (path / "data").mkdir()
    (path / "data").chmod(0o755)  # as Docker does, whatever the umask


def _is_mounted(name: str) -> bool:
    """Return whether the engine has mounted a pooled volume, as it does for a container."""
    paths = (mount.path for mount in read_mounts() if mount.root.endswith(f"/volumes/{name}/data"))
    return not all(is_engine_path(name, path) and is_read_only_mount(path) for path in paths)
