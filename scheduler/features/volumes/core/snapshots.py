"""Decides which snapshots are sent and promoted, and which snapshots and copies are removed."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from dray.cluster.replication import (
    PoolSnapshot,
    PoolVolume,
    ReplicaAction,
    ReplicaCommand,
    ReplicaReport,
    ReplicaVolume,
)
from dray.model import VolumeSpec
from dray.names import NodeId
from dray.scheduler.planning.reconcile.data.copies import is_copy_unreadable, stale_copy_on
from dray.scheduler.planning.replication.groups import GroupVolume, lineage_of
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import VolumeReplication

RELEASE_PREFIX: Final = "release"  # of snapshots from before a deployment, which no round removes
_FINAL_SUFFIX: Final = "final"
_HOLDER_CHARS: Final = 12

# A cluster that was restored from an old backup may have forgotten a volume that nobody removed.
UNKNOWN_REPLICA_TTL_S: Final = 7 * 86_400.0


def name_snapshot(holder: NodeId, unique: str, *, is_final: bool = False) -> str:
    """Return the id of a snapshot for one holder. Each has its own, so none waits for another."""
    return f"{holder[-_HOLDER_CHARS:]}-{unique}{_FINAL_SUFFIX if is_final else ''}"


def is_final_snapshot(snapshot_id: str) -> bool:
    """Return whether a snapshot was taken after a host's shutdown had stopped its containers."""
    return snapshot_id.endswith(_FINAL_SUFFIX)


def name_diverged_suffix(generation: int) -> str:
    """Return the suffix of the volume that keeps a copy from which a replica has taken over."""
    return f"diverged-{generation}"


def find_in_report(report: ReplicaReport, name: str) -> PoolVolume:
    """Return what a node has of a volume, which may be nothing."""
    return next((item for item in report.volumes if item.name == name), PoolVolume(name))


def find_replica(
    volumes: Sequence[GroupVolume], report: ReplicaReport, *, with_origin: bool = False
) -> PoolSnapshot | None:
    """Return the newest instant at which a node has the current copies of all these volumes.

    With `with_origin`, the snapshot from which a move or a failover made them also counts.
    """
    ages = [
        {
            snapshot.snapshot_id: snapshot.age_s
            for snapshot in find_in_report(report, volume.pin.volume).snapshots
            if snapshot.lineage == lineage_of(volume.pin)
            or (with_origin and _is_origin(volume, snapshot))
        }
        for volume in volumes
    ]
    complete = [
        PoolSnapshot(snapshot_id, age_s=max(age[snapshot_id] for age in ages))
        for snapshot_id in (ages[0] if ages else ())
        if all(snapshot_id in age for age in ages)
    ]
    return min(complete, key=lambda snapshot: snapshot.age_s, default=None)


def _is_origin(volume: GroupVolume, snapshot: PoolSnapshot) -> bool:
    return any(
        (last.snapshot_id, last.lineage) == (snapshot.snapshot_id, snapshot.lineage)
        and last.generation + 1 == volume.pin.generation
        for last in volume.state.promotions[-1:]
    )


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
        parent_id: The newest snapshot that both nodes have; empty: there is none.
        obsolete_on_source: Snapshots that its own node no longer needs.
        obsolete_on_holder: Snapshots that the holder no longer needs.
    """

    volume: GroupVolume
    parent_id: str
    obsolete_on_source: tuple[str, ...]
    obsolete_on_holder: tuple[str, ...]


def plan_replication_round(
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
        if source.sends_changes and parent_id:  # the node may be sending a later one
            on_source.update(sent[sent.index(parent_id) :])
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


def plan_cleanup(
    view: ReplicationView, node_id: NodeId, stored: PoolVolume, removed_lineages: Collection[str]
) -> list[ReplicaCommand] | None:
    """Return the commands for one volume on one node; None: they wait for the current copy's node.

    Args:
        stored: What its pool has of the volume.
        removed_lineages: Those of the volumes that users have removed in this term.
    """
    pin = view.snapshot.volume_pins.get(VolumeKey(stored.project, stored.name))
    if pin is None:
        is_removed = any(
            snapshot.lineage in removed_lineages or snapshot.age_s > UNKNOWN_REPLICA_TTL_S
            for snapshot in stored.snapshots[-1:]
        )
        return [_remove_snapshots(stored)] if is_removed and not stored.is_writable else []
    is_forgotten = pin.is_forgotten and not pin.running_operation  # a restore may be filling it
    if pin.node_id == node_id:
        return list(_keep_orphan(stored)) if is_forgotten else []
    if _is_abandoned_clone(view, pin, node_id, stored):
        volumes, newest_id = (_name_for_node(stored),), stored.snapshots[-1].snapshot_id
        return [ReplicaCommand(ReplicaAction.DEMOTE, volumes, newest_id, suffix="unused")]
    commands = list(_retire(view, pin, node_id, stored))
    is_present = (
        view.is_connected(pin.node_id)
        and pin.volume in view.observed.nodes[pin.node_id].volumes
        and not is_copy_unreadable(view.observed.nodes, pin)
    )
    return commands if is_present or is_forgotten or not commands else None


def _keep_orphan(stored: PoolVolume) -> Iterator[ReplicaCommand]:
    """Yield the commands that make a volume of the files which `docker volume rm` has left."""
    if not stored.is_writable:  # it has no Docker volume
        yield ReplicaCommand(ReplicaAction.DEMOTE, (_name_for_node(stored),), suffix="orphaned")
        yield _remove_snapshots(stored)


def _is_abandoned_clone(
    view: ReplicationView, pin: VolumePin, node_id: NodeId, stored: PoolVolume
) -> bool:
    """Return whether a replica was made writable for a promotion that was never committed."""
    if not stored.is_writable or not stored.snapshots or pin.replication is None:
        return False
    lineages = {lineage_of(pin), *(item.lineage for item in pin.replication.promotions)}
    is_replica = stored.snapshots[-1].lineage in lineages
    return is_replica and stale_copy_on(view.snapshot, pin, node_id) is None


def _retire(
    view: ReplicationView, pin: VolumePin, node_id: NodeId, stored: PoolVolume
) -> Iterator[ReplicaCommand]:
    state = pin.replication or VolumeReplication()
    if stored.is_writable:
        copy = stale_copy_on(view.snapshot, pin, node_id)
        for promotion in state.promotions:
            if copy is not None and promotion.generation == copy.generation:
                yield ReplicaCommand(
                    ReplicaAction.DEMOTE,
                    (_name_for_node(stored),),
                    promotion.snapshot_id,
                    suffix=name_diverged_suffix(copy.generation),
                )
    elif stored.snapshots and node_id not in state.holders:
        yield from keep_remnant(pin, stored)
        yield _remove_snapshots(stored)
    elif stored.snapshots and is_copy_unreadable(view.observed.nodes, pin, node_id):
        # A new pool has replaced a lost one, whose Docker volume now refers to nothing.
        yield ReplicaCommand(ReplicaAction.DEMOTE, (_name_for_node(stored),), suffix="diverged")


def keep_remnant(pin: VolumePin, stored: PoolVolume) -> Iterator[ReplicaCommand]:
    """Yield the command that turns a replica into a volume, if no other copy has its data."""
    if (remnant := find_only_remnant(pin, stored)) is not None:
        suffix = f"replaced-{remnant.lineage.partition('-')[0]}"
        spec = VolumeSpec(f"{stored.key}.{suffix}", f"{stored.name}.{suffix}")
        yield ReplicaCommand(
            ReplicaAction.CLONE,
            (ReplicaVolume(stored.project, spec, remnant.lineage),),
            remnant.snapshot_id,
            source=stored.name,
            suffix="earlier",
        )


def _remove_snapshots(stored: PoolVolume) -> ReplicaCommand:
    ids = tuple(snapshot.snapshot_id for snapshot in stored.snapshots)
    return ReplicaCommand(ReplicaAction.PRUNE, (_name_for_node(stored),), remove_ids=ids)


def _name_for_node(stored: PoolVolume) -> ReplicaVolume:
    return ReplicaVolume(stored.project, VolumeSpec(stored.key, stored.name))
