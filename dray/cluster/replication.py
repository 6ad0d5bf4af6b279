"""Defines the leader's commands for replicated volumes, and the leases that fence writers."""

from __future__ import annotations

import enum
import hashlib
from dataclasses import dataclass, field
from typing import Final

from dray.model import VolumeSpec
from dray.names import NodeId

__all__ = [
    "REVOCATION_SILENCE_S",
    "WRITE_LEASE_S",
    "HeldLeases",
    "LeaseAssignment",
    "LeaseState",
    "PoolSnapshot",
    "PoolVolume",
    "ReplicaAction",
    "ReplicaCommand",
    "ReplicaReport",
    "ReplicaSession",
    "ReplicaVolume",
    "WitnessAddress",
    "WriteLease",
]

WRITE_LEASE_S: Final = 10.0  # from when the holder sent the renewal request
REVOCATION_SILENCE_S: Final = WRITE_LEASE_S + 2.0  # 2 s allow for clock drift and the kill


class ReplicaAction(enum.Enum):
    """What a `ReplicaCommand` does."""

    INSPECT = 1
    """Changes nothing, and creates no pool."""
    PREPARE = 2
    """Checks that the unused volumes could be converted; creates the pool if they are not in it."""
    MOVE_INTO_POOL = 3
    """Converts unused volumes, so that they can be replicated."""
    MOVE_OUT_OF_POOL = 4
    """Converts unused volumes back, and removes their snapshots."""
    SNAPSHOT = 5
    """Takes a snapshot of all volumes at one instant."""
    SEND = 6
    """Sends a snapshot of one volume as `archive` pieces, before the report."""
    RECEIVE = 7
    """Stores the snapshot that follows as `archive` pieces. It was taken after the relay opened."""
    PRUNE = 8
    """Removes snapshots."""
    CLONE = 9
    """Makes a snapshot the volume's writable copy, once for each lineage."""
    DEMOTE = 10
    """Removes the writable copy; it is kept as another volume unless it equals the snapshot."""
    ASSIGN_LEASES = 11
    """Replaces the node's leases."""


@dataclass(frozen=True, slots=True)
class ReplicaSession:
    """Opens a relay on which the leader sends `ReplicaCommand`s, one at a time."""


@dataclass(frozen=True, slots=True)
class WriteLease:
    """The permission to write to a volume, which lasts while its witnesses renew it.

    Attributes:
        secret: Random, 32 bytes. Identifies the lease and authenticates its datagrams.
        witnesses: The other nodes that renew it; half of them, rounded up, suffice. Without any, it
            never expires.
        is_acquired: The volume's node has reported that it enforces the lease.
        is_revoked: The leader may have revoked it at a witness.
    """

    secret: bytes = field(default=b"", repr=False)
    witnesses: tuple[NodeId, ...] = ()
    is_acquired: bool = False
    is_revoked: bool = False

    @property
    def lease_id(self) -> str:
        """Return its public name: 16 hexadecimal digits."""
        return hashlib.sha256(self.secret).hexdigest()[:16]

    @property
    def quorum(self) -> int:
        """Return how many witnesses must renew it; with the holder they are a majority."""
        return (len(self.witnesses) + 1) // 2


@dataclass(frozen=True, slots=True)
class HeldLeases:
    """The leases of one volume, on the node that writes to it.

    Attributes:
        volume: Docker's name of the volume.
        leases: Oldest first. The node enforces the newest that it has ever acquired.
    """

    volume: str = ""
    leases: tuple[WriteLease, ...] = ()


@dataclass(frozen=True, slots=True)
class WitnessAddress:
    """Where a witness receives renewals.

    Attributes:
        node_id: The witness.
        address: Its IP address.
    """

    node_id: NodeId
    address: str = ""


@dataclass(frozen=True, slots=True)
class LeaseAssignment:
    """All leases that a node holds or witnesses. It replaces the previous assignment.

    Attributes:
        epoch: Term of the leader.
        revision: Store revision that it was built from. A node refuses a lower (epoch, revision)
            than it has seen.
        held: Those of the volumes that the node writes to.
        witnessed: Those that it renews for other nodes.
        addresses: Of the witnesses of `held`.
        to_revoke: Ids of witnessed leases to revoke for good, unless a renewal may still be in
            force.
    """

    epoch: int = 0
    revision: int = 0
    held: tuple[HeldLeases, ...] = ()
    witnessed: tuple[WriteLease, ...] = ()
    addresses: tuple[WitnessAddress, ...] = ()
    to_revoke: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class LeaseState:
    """What a node knows of a lease that it holds or witnesses.

    Attributes:
        lease_id: The lease's id, which is derived from its secret.
        is_acquired: Holder: it enforces this lease, also after a reboot, and no earlier one.
        is_revoked: Witness: its last renewal has expired, and it never renews the lease again.
        silent_s: Witness: it has not renewed the lease for at least this long.
    """

    lease_id: str = ""
    is_acquired: bool = False
    is_revoked: bool = False
    silent_s: float = 0.0


@dataclass(frozen=True, slots=True)
class ReplicaVolume:
    """A volume that a command applies to.

    Attributes:
        project: Its project.
        spec: Its name, key and labels.
        lineage: Identifies its current copy; it changes whenever another copy takes over.
    """

    project: str
    spec: VolumeSpec
    lineage: str = ""


@dataclass(frozen=True, slots=True)
class ReplicaCommand:
    """One step on a node's storage pool or leases. The node responds with a `ReplicaReport`.

    Attributes:
        action: What to do.
        volumes: The volumes.
        snapshot_id: The snapshot: 1 to 64 characters of [a-z0-9-].
        parent_id: SEND: the snapshot that the receiver has; empty: everything is sent.
        remove_ids: PRUNE: the snapshots to remove.
        source: CLONE: Docker's name of the volume with the snapshot; empty: the volume itself.
        suffix: CLONE, DEMOTE: data that is replaced is kept as the volume NAME.SUFFIX.
        leases: ASSIGN_LEASES: the leases.
        always_keeps: CLONE: replaced data is kept even if it equals a snapshot, which a round may
            remove.
    """

    action: ReplicaAction
    volumes: tuple[ReplicaVolume, ...] = ()
    snapshot_id: str = ""
    parent_id: str = ""
    remove_ids: tuple[str, ...] = ()
    source: str = ""
    suffix: str = ""
    leases: LeaseAssignment | None = None
    always_keeps: bool = False


@dataclass(frozen=True, slots=True)
class PoolSnapshot:
    """A complete, read-only snapshot in a node's pool.

    Attributes:
        snapshot_id: Its id, which the snapshots of other volumes from the same instant share.
        lineage: That of the copy that it was taken of.
        age_s: It was taken at most this long ago.
    """

    snapshot_id: str = ""
    lineage: str = ""
    age_s: float = 0.0


@dataclass(frozen=True, slots=True)
class PoolVolume:
    """What a node's pool has of a volume.

    Attributes:
        name: Docker's name of the volume.
        project: Its project.
        key: Its key in the Compose file.
        is_writable: The pool has a writable copy, which containers mount as a Docker volume.
        snapshots: Oldest first.
    """

    name: str = ""
    project: str = ""
    key: str = ""
    is_writable: bool = False
    snapshots: tuple[PoolSnapshot, ...] = ()


@dataclass(frozen=True, slots=True)
class ReplicaReport:
    """A node's state after a command.

    Attributes:
        volumes: Those of the command; all of them if it names none.
        leases: ASSIGN_LEASES: all that the node holds or witnesses.
        kept_volumes: Keys of the volumes in which the command has kept replaced data.
        paused_s: SNAPSHOT: how long containers were paused.
        pool_warning: Completes "the storage pool …" if it will soon be full; otherwise empty.
    """

    volumes: tuple[PoolVolume, ...] = ()
    leases: tuple[LeaseState, ...] = ()
    kept_volumes: tuple[str, ...] = ()
    paused_s: float = 0.0
    pool_warning: str = ""
