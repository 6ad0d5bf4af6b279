"""Defines what the store keeps about a replicated volume, as a part of its `VolumePin`."""

from __future__ import annotations

from dataclasses import dataclass

from dray.cluster.replication import WitnessAddress, WriteLease
from dray.names import NodeId

__all__ = [
    "AnonymousPath",
    "ReplicaPromotion",
    "VolumeReplication",
]


@dataclass(frozen=True, slots=True, order=True)
class AnonymousPath:
    """The path at which the containers of a service have an anonymous volume."""

    project: str = ""
    service: str = ""
    path: str = ""


@dataclass(frozen=True, slots=True)
class ReplicaPromotion:
    """The record that a replica took over from an earlier copy of a volume.

    Attributes:
        generation: Of the earlier copy.
        lineage: Of the earlier copy.
        snapshot_id: Its snapshot that became the next copy.
        leases: Its leases. No witness renews them, so they keep its node from writing.
    """

    generation: int = 0
    lineage: str = ""
    snapshot_id: str = ""
    leases: tuple[WriteLease, ...] = ()


@dataclass(frozen=True, slots=True)
class VolumeReplication:
    """The replication state of a volume's current copy.

    Attributes:
        is_pooled: The copy is in its node's storage pool.
        holders: The nodes that receive its snapshots.
        leases: The leases that its node may be enforcing, oldest first.
        promotions: The earlier copies that it continues, oldest first, at most 16.
        is_held: No task may use the volume; repeats its operation's hold for leaders of 8a848b55.
        problem: Why it is less protected than it should be; empty: it is not.
        addresses: Where the witnesses of `leases` were last seen.
        reverting_to: The snapshot that must replace its data before any task uses it; empty: none.
        anonymous_paths: Where its services keep files in anonymous volumes, at most 16.
        has_host_outlived_daemon: Its node's host has responded long after its daemon, and the
            node has not connected since.
        conversion_error: Why its conversion failed. Until the next apply, none stops its services.
    """

    is_pooled: bool = False
    holders: tuple[NodeId, ...] = ()
    leases: tuple[WriteLease, ...] = ()
    promotions: tuple[ReplicaPromotion, ...] = ()
    is_held: bool = False
    problem: str = ""
    addresses: tuple[WitnessAddress, ...] = ()
    reverting_to: str = ""
    conversion_error: str = ""
    anonymous_paths: tuple[AnonymousPath, ...] = ()
    has_host_outlived_daemon: bool = False
