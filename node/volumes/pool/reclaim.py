"""Drops snapshots that keep deleted data while a pool is below its reserve: live data comes first.

Only snapshots of this node's own volumes go, never a replica. Those from before a deployment go
first. The others may be the parent of the next transfer, whose loss costs a full copy, so the
rounds get time to replace them.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.daemon.failures import log_failure
from dray.errors import DrayError, ResourceExhausted
from dray.node.volumes.pool import btrfs
from dray.node.volumes.pool.blocking import call, measure_held
from dray.node.volumes.pool.pool import Pool, Shortage
from dray.node.volumes.pool.snapshots import RELEASE_PREFIX, Snapshots

POLL_INTERVAL_S: Final = 2.0
PASS_INTERVAL_MAX_S: Final = 60.0
PASS_SHARE_MAX: Final = 0.1  # of the time; measuring millions of files takes seconds
PARENT_GRACE_S: Final = 30.0  # two intervals of a round
PARENT_RESERVE_SHARE_MIN: Final = 0.25  # a smaller gain is not worth a full copy
HELD_BYTES_MIN: Final = 1024**2


@dataclass(frozen=True, slots=True)
class HeldSpace:
    """The space that a snapshot holds and no volume uses, and for how long that has been known."""

    name: str
    snapshot_id: str
    size_bytes: int
    known_s: float


def choose_snapshot(held: Sequence[HeldSpace], shortage: Shortage) -> HeldSpace | None:
    """Return the snapshot to drop next; None: none is worth it yet."""
    largest_first = sorted(held, key=lambda item: -item.size_bytes)
    for item in largest_first:
        if item.snapshot_id.startswith(RELEASE_PREFIX):
            return item
    overdue = [item for item in largest_first if item.known_s >= PARENT_GRACE_S]
    # The snapshots of one volume mostly hold the same data, so only its largest counts.
    gain_bytes = sum({item.name: item.size_bytes for item in reversed(overdue)}.values())
    needed_bytes = max(shortage.available_bytes, shortage.reserve_bytes * PARENT_RESERVE_SHARE_MIN)
    return overdue[0] if gain_bytes >= needed_bytes else None


class Reclaimer:
    """Frees the space of one pool's snapshots."""

    def __init__(self, pool: Pool, clock: Clock) -> None:
        self._pool = pool
        self._clock = clock
        self._snapshots = Snapshots(pool)
        self._known_since_s: dict[tuple[str, str], float] = {}

    async def run(self) -> None:
        """Act whenever the pool reports a shortage, until cancelled."""
        while True:
            began_s = self._clock.monotonic_s()
            if self._pool.shortage is None:
                self._known_since_s.clear()
            else:
                with log_failure(self._pool.log, "space of snapshots not freed", DrayError):
                    await self.drop_next()
            pause_s = (self._clock.monotonic_s() - began_s) / PASS_SHARE_MAX
            await self._clock.sleep(min(max(pause_s, POLL_INTERVAL_S), PASS_INTERVAL_MAX_S))

    async def drop_next(self) -> None:
        """Drop at most one snapshot; the kernel needs a while to show what that has freed."""
        await call(btrfs.free_deleted, self._pool.root)
        held = await self._measure()
        with contextlib.suppress(ResourceExhausted):  # it only renews the shortage
            await self._pool.ensure_space()
        shortage = self._pool.shortage
        if shortage is None or (chosen := choose_snapshot(held, shortage)) is None:
            return
        name, snapshot_id = chosen.name, chosen.snapshot_id
        if (lock := self._pool.get_volume_lock(name)).locked():  # it may be about to be cloned
            return
        async with lock:
            if snapshot_id in await self._list_own(name):
                await self._snapshots.remove(name, [snapshot_id])
                self._pool.log.warning(
                    "snapshot dropped for lack of space",
                    volume=name,
                    snapshot=snapshot_id,
                    size_bytes=chosen.size_bytes,
                )
        await call(btrfs.free_deleted, self._pool.root)

    async def _measure(self) -> list[HeldSpace]:
        names = await call(os.listdir, self._pool.root / "volumes")
        keys = [(name, snapshot_id) for name in names for snapshot_id in await self._list_own(name)]
        groups = [[self._snapshots.get_subvolume(*key)] for key in keys]
        sizes = await measure_held(
            self._pool.root, groups, list(map(self._pool.get_subvolume, names))
        )
        held = {key: size for key, size in zip(keys, sizes, strict=True) if size >= HELD_BYTES_MIN}
        now_s = self._clock.monotonic_s()
        self._known_since_s = {key: self._known_since_s.get(key, now_s) for key in held}
        return [HeldSpace(*key, held[key], now_s - self._known_since_s[key]) for key in held]

    async def _list_own(self, name: str) -> list[str]:
        """Return the snapshots that a writable copy has superseded, and that nothing reads."""
        writable, own = self._pool.get_subvolume(name), []
        for snapshot_id in await self._snapshots.read_records(name):
            path = self._snapshots.get_subvolume(name, snapshot_id)
            if path not in self._pool.readers and await call(_is_superseded, path, writable):
                own.append(snapshot_id)
        return own


def _is_superseded(snapshot_path: Path, writable_path: Path) -> bool:
    snapshot, writable = btrfs.read_subvolume(snapshot_path), btrfs.read_subvolume(writable_path)
    if snapshot is None or writable is None:
        return False
    # One that arrived after the promotion is a replica of a later copy, on another node.
    is_from_before_promotion = writable.is_clone and snapshot.number < writable.number
    return not snapshot.is_received or is_from_before_promotion
