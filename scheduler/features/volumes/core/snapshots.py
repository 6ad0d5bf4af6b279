"""Decides which snapshots are sent, promoted and removed."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from dray.cluster.replication import PoolSnapshot, PoolVolume, ReplicaReport
from dray.names import NodeId
from dray.scheduler.planning.replication.groups import GroupVolume, lineage_of
from dray.scheduler.store.core.records import VolumePin

__all__ = [
    "RELEASE_PREFIX",
    "RoundPlan",
    "find_in_report",
    "find_only_remnant",
    "find_replica",
    "name_snapshot",
    "plan_round",
]

RELEASE_PREFIX: Final = "release"  # of snapshots from before a deployment, which no round removes
_HOLDER_CHARS: Final = 12


def name_snapshot(holder: NodeId, unique: str) -> str:
    """Return the id of a snapshot for one holder. Each has its own, so none waits for another."""
    return f"{holder[-_HOLDER_CHARS:]}-{unique}"


def find_in_report(report: ReplicaReport, name: str) -> PoolVolume:
    """Return what a node has of a volume, which may be nothing."""
    return next((item for item in report.volumes if item.name == name), PoolVolume(name))


def find_replica(volumes: Sequence[GroupVolume], report: ReplicaReport) -> PoolSnapshot | None:
    """Return the newest instant at which a node has the current copies of all these volumes."""
    ages = [
        {
            snapshot.snapshot_id: snapshot.age_s
            for snapshot in find_in_report(report, volume.pin.volume).snapshots
            if snapshot.lineage == lineage_of(volume.pin)
        }
        for volume in volumes
    ]
    complete = [
        PoolSnapshot(snapshot_id, age_s=max(age[snapshot_id] for age in ages))
        for snapshot_id in (ages[0] if ages else ())
        if all(snapshot_id in age for age in ages)
    ]
    return min(complete, key=lambda snapshot: snapshot.age_s, default=None)


def find_only_remnant(pin: VolumePin, stored: PoolVolume) -> PoolSnapshot | None:
    """Return a replica that may be all that is left of a copy, which the current one replaced.

    That happens when a volume starts empty or is restored. Such a replica is never just removed.
    """
    if stored.is_writable or not stored.snapshots:
        return None
    promotions = pin.replication.promotions if pin.replication else ()
    continued = {lineage_of(pin), *(promotion.lineage for promotion in promotions)}
    newest = stored.snapshots[-1]
    return None if newest.lineage in continued else newest


@dataclass(frozen=True, slots=True)
class RoundPlan:
    """One volume's part of a round.

    Attributes:
        volume: The volume.
        parent_id: The newest snapshot that both nodes have; empty: there is none.
        obsolete_on_source: Snapshots that its own node no longer needs.
        obsolete_on_holder: Snapshots that the holder no longer needs.
    """

    volume: GroupVolume
    parent_id: str
    obsolete_on_source: tuple[str, ...]
    obsolete_on_holder: tuple[str, ...]


def plan_round(
    volumes: Sequence[GroupVolume],
    source: ReplicaReport,
    holder: ReplicaReport,
    *,
    other_holders: Collection[NodeId],
    are_others_synced: bool,
) -> list[RoundPlan]:
    """Return what a round removes before it sends a snapshot.

    The holder keeps its newest replica until the round after this one, so a failover that has
    chosen it is safe from a round that finishes late.

    Args:
        volumes: The volumes of one group.
        source: What their node has.
        holder: What the holder has.
        other_holders: The group's other holders.
        are_others_synced: None of them needs the snapshot that was promoted as its parent.
    """
    replica = find_replica(volumes, holder)
    in_use = (*(name_snapshot(node, "") for node in other_holders), f"{RELEASE_PREFIX}-")
    plans = []
    for volume in volumes:
        sent = _list_ids(find_in_report(source, volume.pin.volume).snapshots)
        received = _list_ids(find_in_report(holder, volume.pin.volume).snapshots)
        parent_id = next((item for item in reversed(received) if item in sent), "")
        promoted = [promotion.snapshot_id for promotion in volume.state.promotions[-1:]]
        on_source = {parent_id, *(() if are_others_synced else promoted)}
        on_holder = {parent_id, *received[-1:], replica.snapshot_id if replica else ""}
        plans.append(
            RoundPlan(
                volume,
                parent_id,
                tuple(item for item in sent if not (item in on_source or item.startswith(in_use))),
                tuple(item for item in received if item not in on_holder),
            )
        )
    return plans


def _list_ids(snapshots: Iterable[PoolSnapshot]) -> list[str]:
    return [snapshot.snapshot_id for snapshot in snapshots]
