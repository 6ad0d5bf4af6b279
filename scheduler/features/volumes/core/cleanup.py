"""Decides what a node does with the copies and replicas that it no longer needs."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from dray.cluster.replication import (
    PoolVolume,
    ReplicaAction,
    ReplicaCommand,
    ReplicaVolume,
)
from dray.model import VolumeSpec
from dray.names import NodeId
from dray.scheduler.features.volumes.core.snapshots import find_only_remnant
from dray.scheduler.planning.reconcile.data.copies import stale_copy_on
from dray.scheduler.planning.replication.groups import lineage_of
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.replication_records import VolumeReplication
from dray.scheduler.store.core.snapshot import VolumeKey

__all__ = ["keep_remnant", "plan_cleanup"]

# A cluster that was restored from an old backup may have forgotten a volume that nobody removed.
UNKNOWN_REPLICA_TTL_S: Final = 7 * 86_400.0


def plan_cleanup(
    view: ReplicationView, node_id: NodeId, stored: PoolVolume, removed_lineages: Collection[str]
) -> list[ReplicaCommand] | None:
    """Return the commands for one volume on one node; None: they wait for the current copy's node.

    Args:
        view: The cluster.
        node_id: The node.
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
    if pin.node_id == node_id:
        return []
    if _is_abandoned_clone(view, pin, node_id, stored):
        volumes, newest_id = (_name_for_node(stored),), stored.snapshots[-1].snapshot_id
        return [ReplicaCommand(ReplicaAction.DEMOTE, volumes, newest_id, suffix="unused")]
    commands = list(_retire(view, pin, node_id, stored))
    is_present = (
        view.is_connected(pin.node_id) and pin.volume in view.observed.nodes[pin.node_id].volumes
    )
    return commands if is_present or not commands else None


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
                    suffix=f"diverged-{copy.generation}",
                )
    elif stored.snapshots and node_id not in state.holders:
        yield from keep_remnant(pin, stored)
        yield _remove_snapshots(stored)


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
