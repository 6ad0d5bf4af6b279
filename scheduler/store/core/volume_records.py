"""Defines what the store keeps about the replicas, operations and backups of volumes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from dray.cluster.replication import WitnessAddress, WriteLease
from dray.model import SlotKey
from dray.names import NodeId
from dray.views import BackupSelection, BackupTargetSpec, ProtectionDefaults, RunHistory


@dataclass(frozen=True, slots=True, order=True)
class AnonymousPath:
    """The path at which the containers of a service have an anonymous volume."""

    project: str = ""
    service: str = ""
    path: str = ""


@dataclass(frozen=True, slots=True)
class DatabasePin:
    """Where a slot has a database that no volume pin covers.

    Attributes:
        task_id: The task in whose container it is; empty: it is in an anonymous volume, which only
            earlier releases record in this way.
    """

    slot: SlotKey
    node_id: NodeId
    path: str
    task_id: str = ""


@dataclass(frozen=True, slots=True)
class ReplicaPromotion:
    """The record that a replica took over from an earlier copy of a volume.

    Attributes:
        snapshot_id: Its snapshot that became the next copy.
        leases: Its leases. No witness renews them, so they keep its node from writing.
        drain_revision: The store revision at which its node was drained; 0: it was not.
    """

    generation: int = 0
    lineage: str = ""
    snapshot_id: str = ""
    leases: tuple[WriteLease, ...] = ()
    drain_revision: int = 0


@dataclass(frozen=True, slots=True)
class LostWrites:
    """The writes that a failover has left behind on a volume's earlier node.

    Attributes:
        generation: That of the earlier copy.
        since_unix_s: When the promoted snapshot was taken, at the earliest.
        until_unix_s: When the node stopped writing, at the latest.
        kept_volume: The key of the volume that has them; empty: the node has not reported one.
        unreachable_unix_s: When the node became unreachable, at the latest; 0: unknown.
        has_node_left: The node had left the cluster, so it may write after `until_unix_s` too.
    """

    generation: int = 0
    node_name: str = ""
    since_unix_s: float = 0.0
    until_unix_s: float = 0.0
    kept_volume: str = ""
    unreachable_unix_s: float = 0.0
    has_node_left: bool = False


@dataclass(frozen=True, slots=True)
class VolumeReplication:
    """The replication state of a volume's current copy.

    Attributes:
        is_pooled: The copy is in its node's storage pool.
        holders: The nodes that receive its snapshots.
        leases: The leases that its node may be enforcing, oldest first.
        promotions: The earlier copies that it continues, oldest first, at most 16.
        problem: Why it is less protected than it should be; empty: it is not.
        addresses: Where the witnesses of `leases` were last seen.
        reverting_to: The snapshot that must replace its data before any task uses it; empty: none.
        anonymous_paths: Where its services keep files in anonymous volumes, at most 16.
        cache_paths: Likewise for caches and logs, which hold up a drain but no failover.
        has_host_outlived_daemon: Its node's host has responded long after its daemon, and the
            node has not connected since.
        conversion_error: Why its conversion failed or was postponed.
        retries_conversion: That conversion is retried after a back-off. Otherwise none stops its
            services until the next apply.
        converted_unix_s: When a conversion last released its services; 0: none has.
        lost_writes: What failovers have lost and no user has dismissed, oldest first, at most 16.
    """

    is_pooled: bool = False
    holders: tuple[NodeId, ...] = ()
    leases: tuple[WriteLease, ...] = ()
    promotions: tuple[ReplicaPromotion, ...] = ()
    problem: str = ""
    addresses: tuple[WitnessAddress, ...] = ()
    reverting_to: str = ""
    conversion_error: str = ""
    anonymous_paths: tuple[AnonymousPath, ...] = ()
    has_host_outlived_daemon: bool = False
    lost_writes: tuple[LostWrites, ...] = ()
    retries_conversion: bool = False
    converted_unix_s: float = 0.0
    cache_paths: tuple[AnonymousPath, ...] = ()


@dataclass(frozen=True, slots=True)
class OperationError:
    """Why an operation failed; `code` is a gRPC status code."""

    code: int = 0
    message: str = ""
    hint: str = ""


@dataclass(frozen=True, slots=True)
class VolumeOperation:
    """An intent and its progress. The pins of all its volumes have the same record.

    Kinds and steps are text, so that a pin with those of a later release stays readable.

    Attributes:
        operation_id: Its id; that of the request, if a user has asked for it.
        kind: What is done.
        step: What is done next; empty: it has ended.
        is_holding: No task may use its volumes during this step.
        by: The user who asked for it.
        is_automatic: The leader has started it.
        node_id: The node that gets the data.
        label: Restore, fork: the name in commands of the volume that is written.
        source: Restore, fork: PROJECT/VOLUME of the volume whose data is read.
        backup: The backup target, and the backup that is read.
        discards_old_data: Restore: the data that is replaced is not backed up.
        snapshot_id: Move: the snapshot with the last changes.
        has_held: It has kept tasks from its volumes.
        resumptions: How often another leader has had to repeat this step.
        problem: What this step waits for, or why it is retried; at the end, what was left behind.
        is_cancelled: A user has asked to end it.
        error: None: it has not failed.
        kept_volumes: The volumes that have the data which it replaced, as PROJECT/KEY.
        age_s: Recovery: the age of the replica.
        loss_max_s: Recovery: the seconds of writes that are lost at most; None: unknown.
        accepts_size: Backup: it is not suspect, however small it is.
    """

    operation_id: str = ""
    kind: str = ""
    step: str = ""
    is_holding: bool = False
    by: str = ""
    is_automatic: bool = False
    node_id: NodeId | None = None
    label: str = ""
    source: str = ""
    backup: BackupSelection | None = None
    discards_old_data: bool = False
    snapshot_id: str = ""
    has_held: bool = False
    resumptions: int = 0
    problem: str = ""
    is_cancelled: bool = False
    error: OperationError | None = None
    kept_volumes: tuple[str, ...] = ()
    age_s: float = 0.0
    loss_max_s: float | None = None
    accepts_size: bool = False


@dataclass(frozen=True, slots=True)
class BackupTargetRecord:
    """A place for backups.

    Attributes:
        spec: Where it is.
        credentials: A `BackupCredentials`, encrypted.
        sealed_by: Number of the key that encrypted them; 0: they are not encrypted.
        created_unix_s: When it was added with this URL.
        cluster_backups: The backups of the cluster's state.
        expiries: The removals of old backups that also freed their space.
        damage: What has shown that the repository is damaged; empty: nothing, since its last
            repair.
        repairs: The repairs of such damage.
        repair_delay_s: How long after a failed repair the next one starts.
        damaged_backup_ids: The backups that cannot be restored.
        lacks_state: A repair has left the newest state backup damaged, and it is not replaced.
        lacks_images: A repair has left an image damaged, and it is not replaced.
        image_backups: The saving of images; its time of success is that of `cluster_backups` once
            the newest backup has its images.
    """

    name: str
    spec: BackupTargetSpec
    credentials: bytes = field(default=b"", repr=False)
    sealed_by: int = 0
    created_unix_s: float = 0.0
    cluster_backups: RunHistory = RunHistory()
    expiries: RunHistory = RunHistory()
    damage: str = ""
    repairs: RunHistory = RunHistory()
    repair_delay_s: float = 0.0
    damaged_backup_ids: tuple[str, ...] = ()
    lacks_state: bool = False
    lacks_images: bool = False
    image_backups: RunHistory = RunHistory()


@dataclass(frozen=True, slots=True)
class BackupStatus:
    """The results of a volume's backups.

    Attributes:
        volume: Docker's name of the volume, or the path of the bind mount.
        url: The repository that the results refer to.
        since_unix_s: When the policy first applied with that repository.
        warning: Why its last backup protects less than it seems to; empty: it does not.
        shrinkage: Why its newest backup is suspect; empty: it is not.
        verified_backup_id: The backup that last passed a verification; empty: none, or unknown.
        doubted_since_unix_s: While verifications fail: when the first backup that failed one
            began; else 0.
        label: The name under which its backups are tagged; empty: unknown.
        weekly_since_unix_s: When weekly verifications began to apply; 0: an earlier release has
            written this.
        is_read_failure: The failed verifications have only read the backup.
        is_file: A backup has found that the path is no directory, so the default leaves it out.
        is_unscheduled: The volume has no policy, so these are the results of backups by hand.
    """

    project: str
    volume: str
    url: str
    since_unix_s: float = 0.0
    backups: RunHistory = RunHistory()
    verifications: RunHistory = RunHistory()
    warning: str = ""
    shrinkage: str = ""
    verified_backup_id: str = ""
    doubted_since_unix_s: float = 0.0
    label: str = ""
    weekly_since_unix_s: float = 0.0
    is_read_failure: bool = False
    is_file: bool = False
    is_unscheduled: bool = False


@dataclass(frozen=True, slots=True)
class ProtectionRecord:
    """The defaults for data whose Compose file sets no keys: the cluster's, then by project.

    Attributes:
        changed_unix_s: When they were last stored; 0: unknown.
    """

    defaults: tuple[ProtectionDefaults, ...] = ()
    changed_unix_s: float = 0.0


def is_armed(leases: Sequence[WriteLease]) -> bool:
    """Return whether witnesses can stop the node from writing."""
    return any(lease.is_acquired for lease in leases) and all(lease.witnesses for lease in leases)
