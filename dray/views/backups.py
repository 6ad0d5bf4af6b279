"""Defines API messages for backup targets, and for backups, restores and copies of volumes."""

from __future__ import annotations

from dataclasses import dataclass, field

from dray.views.header import NO_HEADER, ResponseHeader

__all__ = [
    "BackUpClusterResponse",
    "BackUpVolumeResponse",
    "Backup",
    "BackupCredentials",
    "BackupSelection",
    "BackupTarget",
    "BackupTargetSpec",
    "CopyVolumeResponse",
    "ListBackupTargetsResponse",
    "ListBackupsResponse",
    "ListProtectedVolumesResponse",
    "ProtectedVolume",
    "RemoveBackupTargetResponse",
    "RestoreVolumeResponse",
    "RunHistory",
    "SavedBackup",
    "SetBackupTargetResponse",
    "TransferProgress",
    "VerifyBackupResponse",
]


@dataclass(frozen=True, slots=True)
class BackupTargetSpec:
    """Where backups are stored, and when the cluster's own state is saved there.

    Attributes:
        url: The restic repository: s3://…, sftp://…, node://NODE/PATH or a directory.
        cluster_schedule: When the cluster's state is saved, as a job's schedule in UTC; empty:
            never.
        cluster_keep: How many backups of the cluster's state are kept, 1 to 1,000.
    """

    url: str
    cluster_schedule: str = ""
    cluster_keep: int = 14


@dataclass(frozen=True, slots=True)
class BackupCredentials:
    """The secrets of a backup target.

    They are encrypted at rest, never returned, and have at most 64 KiB together.

    Attributes:
        passphrase: Opens the repository.
        s3_access_key: The id of an S3 access key.
        s3_secret_key: Its secret.
        s3_region: The bucket's region; empty: it is detected.
        ca_certificates: CAs of the S3 server, PEM; empty: the system's.
        ssh_key: A private key without a passphrase, for SFTP.
        known_hosts: The SFTP server's host keys, in OpenSSH's format.
    """

    passphrase: str = field(default="", repr=False)
    s3_access_key: str = field(default="", repr=False)
    s3_secret_key: str = field(default="", repr=False)
    s3_region: str = ""
    ca_certificates: str = field(default="", repr=False)
    ssh_key: str = field(default="", repr=False)
    known_hosts: str = field(default="", repr=False)


@dataclass(frozen=True, slots=True)
class RunHistory:
    """The results of a recurring operation, such as the backups of one volume.

    Attributes:
        succeeded_unix_s: When the last successful run began; 0: never.
        failed_unix_s: When the last run ended, if it failed; 0: it did not.
        failures: Failed runs since the last successful one.
        problem: Why the last run failed; empty: it did not.
    """

    succeeded_unix_s: float = 0.0
    failed_unix_s: float = 0.0
    failures: int = 0
    problem: str = ""


@dataclass(frozen=True, slots=True)
class TransferProgress:
    """How far a backup, restore, verification or copy is.

    Attributes:
        step: What is being done, such as "uploading".
        done_bytes: Bytes processed in this step.
        total_bytes: Bytes that this step has to process; 0: not known.
    """

    step: str = ""
    done_bytes: int = 0
    total_bytes: int = 0


@dataclass(frozen=True, slots=True)
class BackupTarget:
    """A place for backups, and its status.

    Attributes:
        name: Its name.
        spec: Where it is. None: the caller may not see that.
        volume_count: Volumes that are backed up to it.
        cluster_backups: The backups of the cluster's state.
        problem: Why old backups could not be removed; empty: they could.
    """

    name: str
    spec: BackupTargetSpec | None = None
    volume_count: int = 0
    cluster_backups: RunHistory = RunHistory()
    problem: str = ""


@dataclass(frozen=True, slots=True)
class ProtectedVolume:
    """A volume or bind mount that has a backup policy, and its status.

    Attributes:
        project: Its project.
        volume: Its key in the Compose file, the Docker name of one replica's volume, or a path.
        name: Docker's name of it, or its path.
        node: The node that has its data; empty: it has no data yet.
        target: The backup target.
        schedule: When it is backed up.
        backups: Its backups.
        verifications: The verifications of its backups.
        warning: Why its backups protect less than they seem to; empty: they do not.
        running: The operation that runs on it. None: none, or there is no leader.
        is_suspect: Its newest backup is empty or much smaller than the earlier ones.
    """

    project: str
    volume: str
    name: str = ""
    node: str = ""
    target: str = ""
    schedule: str = ""
    backups: RunHistory = RunHistory()
    verifications: RunHistory = RunHistory()
    warning: str = ""
    running: TransferProgress | None = None
    is_suspect: bool = False


@dataclass(frozen=True, slots=True)
class Backup:
    """One backup of a volume or of the cluster's state.

    Attributes:
        backup_id: The id of restic's snapshot.
        unix_s: The moment that it shows.
        volume: As `ProtectedVolume.volume`; empty: the cluster's state.
        target: The backup target.
        node: The node that it was taken on.
        size_bytes: Size of its files. None: not known.
        is_before_restore: It has the data that a restore replaced, and is selected only by its id.
        is_of_other_cluster: Another cluster made it, or a restored copy of this one.
        is_suspect: It is empty or much smaller than the backups before it.
        warning: If it was selected by time: which newer backups were skipped, and why.
    """

    backup_id: str
    unix_s: float = 0.0
    volume: str = ""
    target: str = ""
    node: str = ""
    size_bytes: int | None = None
    is_before_restore: bool = False
    is_of_other_cluster: bool = False
    is_suspect: bool = False
    warning: str = ""


@dataclass(frozen=True, slots=True)
class SavedBackup:
    """A backup that was just made.

    Attributes:
        backup: The backup.
        added_bytes: Bytes that the target did not have before.
        paused_s: How long containers were paused for it.
        warning: As `ProtectedVolume.warning`.
    """

    backup: Backup
    added_bytes: int = 0
    paused_s: float = 0.0
    warning: str = ""


@dataclass(frozen=True, slots=True)
class BackupSelection:
    """Selects one backup of a volume.

    Attributes:
        backup_id: The beginning of its id; empty: it is selected by time.
        until_unix_s: The newest backup that is not after this time. None: the newest of all.
        target: The backup target; empty: that of the volume's policy, or the only one.
    """

    backup_id: str = ""
    until_unix_s: float | None = None
    target: str = ""


@dataclass(frozen=True, slots=True)
class SetBackupTargetResponse:
    """Progress, and finally the confirmation that a backup target is stored.

    Attributes:
        progress: How far it is. Absent in a result.
        summary: Whether the repository is new; set in the last response.
    """

    header: ResponseHeader = NO_HEADER
    progress: TransferProgress | None = None
    summary: str = ""


@dataclass(frozen=True, slots=True)
class ListBackupTargetsResponse:
    """The backup targets.

    Attributes:
        targets: Sorted by name; at most 20.
    """

    header: ResponseHeader = NO_HEADER
    targets: tuple[BackupTarget, ...] = ()


@dataclass(frozen=True, slots=True)
class RemoveBackupTargetResponse:
    """Confirms that a backup target is removed."""

    header: ResponseHeader = NO_HEADER


@dataclass(frozen=True, slots=True)
class BackUpClusterResponse:
    """Progress, and finally the backup.

    Attributes:
        progress: How far it is. Absent in a result.
        saved: The backup. Absent until it is complete.
    """

    header: ResponseHeader = NO_HEADER
    progress: TransferProgress | None = None
    saved: SavedBackup | None = None


@dataclass(frozen=True, slots=True)
class ListProtectedVolumesResponse:
    """The volumes with a backup policy that the caller may see.

    Attributes:
        volumes: Sorted by project and volume.
    """

    header: ResponseHeader = NO_HEADER
    volumes: tuple[ProtectedVolume, ...] = ()


@dataclass(frozen=True, slots=True)
class ListBackupsResponse:
    """Some of the backups.

    Attributes:
        backups: Oldest first; at most 1,000.
    """

    header: ResponseHeader = NO_HEADER
    backups: tuple[Backup, ...] = ()


@dataclass(frozen=True, slots=True)
class BackUpVolumeResponse:
    """Progress, or the backup of one volume.

    Attributes:
        progress: How far it is. Absent in a result.
        saved: A complete backup. Absent in a progress report.
    """

    header: ResponseHeader = NO_HEADER
    progress: TransferProgress | None = None
    saved: SavedBackup | None = None


@dataclass(frozen=True, slots=True)
class RestoreVolumeResponse:
    """The plan first, then progress. The restore is done when the stream ends.

    Attributes:
        progress: How far it is. Absent in a result.
        backup: In the plan: the backup that is restored. Absent otherwise.
        node: In the plan: the node that gets it.
        previous_node: In the plan: the node that has the volume now; empty: none.
        is_previous_node_lost: In the plan: that node is down or was removed.
        saved: The backup of the data that is replaced. Absent otherwise.
    """

    header: ResponseHeader = NO_HEADER
    progress: TransferProgress | None = None
    backup: Backup | None = None
    node: str = ""
    previous_node: str = ""
    is_previous_node_lost: bool = False
    saved: SavedBackup | None = None


@dataclass(frozen=True, slots=True)
class VerifyBackupResponse:
    """Progress, and finally what was proven.

    Attributes:
        progress: How far it is. Absent in a result.
        backup: The backup that passed. Absent until then.
        summary: One sentence on the check; set with `backup`.
    """

    header: ResponseHeader = NO_HEADER
    progress: TransferProgress | None = None
    backup: Backup | None = None
    summary: str = ""


@dataclass(frozen=True, slots=True)
class CopyVolumeResponse:
    """Progress. The copy is complete when the stream ends.

    Attributes:
        progress: How far it is.
    """

    header: ResponseHeader = NO_HEADER
    progress: TransferProgress = TransferProgress()
