"""Simulates a node's storage pool, as the documentation of `ReplicaAction` describes it.

A writer writes at every instant while it runs, so a volume's data is a list of time spans.
"""

from __future__ import annotations

import itertools
import json
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, replace

from dray.cluster.replication import (
    CopyProgress,
    PoolSnapshot,
    PoolVolume,
    ReplicaAction,
    ReplicaCommand,
    ReplicaReport,
)
from dray.errors import FailedPrecondition, NotFound, ResourceExhausted
from tests.support.builders import PROJECT

Writes = tuple[tuple[float, float], ...]
"""The first and the last write of each run of a writer, in true time."""


_EXCLUSIVE = (
    *(ReplicaAction.PREPARE, ReplicaAction.MOVE_INTO_POOL, ReplicaAction.MOVE_OUT_OF_POOL),
    *(ReplicaAction.CLONE, ReplicaAction.DEMOTE),
)


@dataclass(slots=True)
class Volume:
    """A writable copy."""

    writes: Writes = ()
    lineage: str = ""
    is_pooled: bool = True


@dataclass(frozen=True, slots=True)
class StoredSnapshot:
    """A snapshot; `dated_s` is on the node's clock."""

    writes: Writes
    lineage: str
    dated_s: float


class Pool:
    """One node's disk. Every command is atomic and durable."""

    def __init__(self, now_s: Callable[[], float], list_mounted: Callable[[], Collection[str]]):
        """Make an empty pool."""
        self.volumes: dict[str, Volume] = {}
        self.snapshots: defaultdict[str, dict[str, StoredSnapshot]] = defaultdict(dict)
        self.replacements: Counter[str] = Counter()  # as `VolumeTransfers` counts them
        self.is_full = False
        self.copy_s: dict[str, float] = {}  # how long the live copy of each volume takes
        self.copies_began_s: dict[str, float] = {}
        self._now_s = now_s
        self._list_mounted = list_mounted

    def count_replacements(self, name: str) -> int:
        """Return how often a volume's data may have been replaced."""
        return self.replacements[name]

    def has_changed(self, names: Iterable[str], snapshot_id: str) -> bool:
        """Return whether a volume differs from its snapshot, or lacks it."""
        pairs = ((self.volumes.get(name), self.snapshots[name].get(snapshot_id)) for name in names)
        return not all(
            volume and taken and volume.writes == taken.writes for volume, taken in pairs
        )

    def compare(self, command: ReplicaCommand, opened_s: float) -> ReplicaReport:
        """Execute an INSPECT that names a snapshot."""
        names, snapshot_id = [volume.spec.name for volume in command.volumes], command.snapshot_id
        for stored in (self.snapshots[name] for name in names if command.renews_snapshot):
            if snapshot_id in stored:
                stored[snapshot_id] = replace(stored[snapshot_id], dated_s=opened_s)
        return replace(self.report(command), is_unchanged=not self.has_changed(names, snapshot_id))

    def execute(self, command: ReplicaCommand) -> ReplicaReport:
        """Execute a command that has no stream."""
        names, kept = [volume.spec.name for volume in command.volumes], []
        if command.action in _EXCLUSIVE:
            self.replacements.update(names)
        match command.action:
            case ReplicaAction.COPY_INTO_POOL:
                return replace(self.report(command), copy_progress=self._copy_ahead(names))
            case ReplicaAction.MOVE_INTO_POOL | ReplicaAction.MOVE_OUT_OF_POOL:
                self._convert(names, is_pooled=command.action is ReplicaAction.MOVE_INTO_POOL)
            case ReplicaAction.SNAPSHOT:
                self._take_snapshots(command)
            case ReplicaAction.PRUNE:
                for name, snapshot_id in itertools.product(names, command.remove_ids):
                    self.snapshots[name].pop(snapshot_id, None)
            case ReplicaAction.CLONE:
                kept = self._clone(command)
            case ReplicaAction.DEMOTE:
                names = [name for name in names if self._is_writable(name)]
                self._require_unused(names)
                for name in names:
                    kept += self._set_aside(name, command.suffix, [command.snapshot_id])
        return self.report(command, kept)

    def report(self, command: ReplicaCommand, kept: Iterable[str] = ()) -> ReplicaReport:
        """Return the state of a command's volumes."""
        names = [volume.spec.name for volume in command.volumes] or sorted(
            name
            for name in {*self.volumes, *self.snapshots}
            if self._is_writable(name) or self.snapshots[name]
        )
        return ReplicaReport(tuple(map(self._describe, names)), kept_volumes=tuple(kept))

    def send(self, command: ReplicaCommand) -> bytes:
        """Return the stream of a SEND."""
        name = command.volumes[0].spec.name
        if command.parent_id:
            self._find_snapshot(name, command.parent_id)
        writes = self._find_snapshot(name, command.snapshot_id).writes
        return json.dumps([command.parent_id, writes]).encode()

    def receive(self, command: ReplicaCommand, stream: bytes, opened_s: float) -> None:
        """Store the stream of a RECEIVE."""
        (volume,), (parent_id, writes) = command.volumes, json.loads(stream)
        self._require_space()
        if parent_id:
            self._find_snapshot(volume.spec.name, parent_id)
        snapshot = StoredSnapshot(tuple(map(tuple, writes)), volume.lineage, opened_s)
        self.snapshots[volume.spec.name].setdefault(command.snapshot_id, snapshot)

    def _describe(self, name: str) -> PoolVolume:
        now_s = self._now_s()
        snapshots = [
            PoolSnapshot(snapshot_id, snapshot.lineage, now_s - snapshot.dated_s)
            for snapshot_id, snapshot in self.snapshots[name].items()
        ]
        snapshots.sort(key=lambda snapshot: -snapshot.age_s)
        key = name.removeprefix(f"{PROJECT}_")
        return PoolVolume(name, PROJECT, key, self._is_writable(name), tuple(snapshots))

    def _copy_ahead(self, names: list[str]) -> CopyProgress:
        self._require_space()
        now_s = self._now_s()
        left_s = max(
            self.copies_began_s.setdefault(name, now_s) + self.copy_s.get(name, 0.0) - now_s
            for name in names
        )
        return CopyProgress(max(0, 1000 - int(left_s)), 1000, is_caught_up=left_s <= 0)

    def _convert(self, names: list[str], *, is_pooled: bool) -> None:
        self._require_unused(names)
        self._require_space()
        for name in names:
            if name not in self.volumes:
                raise NotFound(f"there is no volume {name}")
            self.volumes[name].is_pooled = is_pooled
            if not is_pooled:
                self.snapshots[name].clear()

    def _take_snapshots(self, command: ReplicaCommand) -> None:
        self._require_space()
        if not all(self._is_writable(volume.spec.name) for volume in command.volumes):
            raise FailedPrecondition("a volume is not in the pool")
        for volume in command.volumes:
            name = volume.spec.name
            snapshot = StoredSnapshot(self.volumes[name].writes, volume.lineage, self._now_s())
            self.snapshots[name].setdefault(command.snapshot_id, snapshot)

    def _clone(self, command: ReplicaCommand) -> list[str]:
        lineages = {
            volume.spec.name: volume.lineage
            for volume in command.volumes
            if self.volumes.get(volume.spec.name, Volume()).lineage != volume.lineage
        }
        sources = {
            n: self._find_snapshot(command.source or n, command.snapshot_id) for n in lineages
        }
        self._require_unused(lineages)
        kept = []
        for name, source in sources.items():
            kept += self._set_aside(
                name, command.suffix, () if command.always_keeps else self.snapshots[name]
            )
            self.volumes[name] = Volume(source.writes, lineages[name])
        return kept

    def _set_aside(self, name: str, suffix: str, snapshot_ids: Iterable[str]) -> list[str]:
        """Remove a volume; keep it under another name unless it equals one of these snapshots."""
        volume, snapshots = self.volumes.pop(name, None), self.snapshots[name]
        saved = [snapshots[item].writes for item in snapshot_ids if item in snapshots]
        if volume is None or volume.writes in saved:
            return []
        names = (f"{name}.{suffix}-{number}" for number in itertools.count(1))
        kept_name = next(item for item in names if item not in self.volumes)
        self.volumes[kept_name] = Volume(volume.writes)
        return [kept_name.removeprefix(f"{PROJECT}_")]

    def _is_writable(self, name: str) -> bool:
        return name in self.volumes and self.volumes[name].is_pooled

    def _find_snapshot(self, name: str, snapshot_id: str) -> StoredSnapshot:
        if snapshot_id not in self.snapshots[name]:
            raise NotFound(f"volume {name} has no snapshot {snapshot_id}")
        return self.snapshots[name][snapshot_id]

    def _require_unused(self, names: Iterable[str]) -> None:
        if set(names).intersection(self._list_mounted()):
            raise FailedPrecondition("a container uses the volume")

    def _require_space(self) -> None:
        if self.is_full:
            raise ResourceExhausted("the pool is full")
