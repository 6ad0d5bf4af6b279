"""Defines the backup jobs that the leader gives to nodes, and the reports of nodes."""

from __future__ import annotations

from dataclasses import dataclass, field

from dray.model import Hook
from dray.names import TaskId
from dray.views import BackupCredentials, TransferProgress, VolumeTarget

__all__ = [
    "BackupHook",
    "BackupJob",
    "BackupReport",
    "BackupSource",
    "ExpiryJob",
    "FileBackupJob",
    "RepositoryDirectory",
    "RepositorySetup",
    "SavedSnapshot",
    "SnapshotQuery",
    "StoredSnapshot",
    "TunnelData",
    "VerificationJob",
    "VerifiedSource",
    "VolumeBackupJob",
    "VolumeRestoreJob",
]


@dataclass(frozen=True, slots=True)
class RepositorySetup:
    """Creates a repository, or checks the passphrase of an existing one.

    Attributes:
        node_password: The password of nodes, which is added as a second key.
    """

    node_password: str = field(default="", repr=False)


@dataclass(frozen=True, slots=True)
class SnapshotQuery:
    """Lists the snapshots of a repository.

    Attributes:
        tags: Only those with all of these tags.
    """

    tags: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class StoredSnapshot:
    """A snapshot in a repository.

    Attributes:
        snapshot_id: restic's id of it.
        unix_s: The moment that it shows.
        host: The node that it was taken on.
        tags: Its tags.
    """

    snapshot_id: str
    unix_s: float = 0.0
    host: str = ""
    tags: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class BackupSource:
    """A volume or directory to back up.

    Attributes:
        name: Docker's name of the volume, or an absolute path.
        tags: The tags of its snapshot.
    """

    name: str
    tags: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class BackupHook:
    """A command that runs in a container before or after a backup.

    Attributes:
        task_id: The container's task.
        hook: The command.
        timeout_s: Its timeout.
    """

    task_id: TaskId
    hook: Hook
    timeout_s: float


@dataclass(frozen=True, slots=True)
class VolumeBackupJob:
    """Backs up volumes and directories, as they are at one moment.

    Attributes:
        project: The project that the volumes belong to.
        sources: What to back up.
        pause_s: The longest time for which writers may be paused; 0: the files are read in place.
        before: Run first; a failure ends the job.
        after: Run once the files have been read, also after a failure.
        is_unused: Fail if a container uses a source, and skip those that are missing or empty.
        instance_ids: Compare each source's size with its backups by these instances of the
            cluster; empty: do not.
        accepts_size: The present sizes are right, however small.
    """

    project: str
    sources: tuple[BackupSource, ...] = ()
    pause_s: float = 0.0
    before: tuple[BackupHook, ...] = ()
    after: tuple[BackupHook, ...] = ()
    is_unused: bool = False
    instance_ids: tuple[str, ...] = ()
    accepts_size: bool = False


@dataclass(frozen=True, slots=True)
class FileBackupJob:
    """Stores the archive that the leader sends on the relay.

    Attributes:
        name: The file's name in the snapshot.
        tags: The tags of the snapshot.
    """

    name: str
    tags: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class VolumeRestoreJob:
    """Replaces a volume or directory by a snapshot, or creates it.

    Attributes:
        volume: The volume; a name that starts with "/" is a directory.
        snapshot_id: The snapshot.
    """

    volume: VolumeTarget
    snapshot_id: str


@dataclass(frozen=True, slots=True)
class VerifiedSource:
    """A volume or directory of a service, and the snapshot that stands in for it.

    Attributes:
        name: Docker's name of the volume, or an absolute path.
        snapshot_id: The snapshot.
    """

    name: str
    snapshot_id: str


@dataclass(frozen=True, slots=True)
class VerificationJob:
    """Restores snapshots into temporary directories, and runs a health check on them.

    Attributes:
        task_id: A task of the node, on which the checked container is modelled.
        sources: What to restore.
    """

    task_id: TaskId
    sources: tuple[VerifiedSource, ...] = ()


@dataclass(frozen=True, slots=True)
class ExpiryJob:
    """Removes snapshots.

    Attributes:
        snapshot_ids: The snapshots; at most 1,000.
        frees_space: Also remove the data that no snapshot needs.
    """

    snapshot_ids: tuple[str, ...] = ()
    frees_space: bool = False


@dataclass(frozen=True, slots=True)
class BackupJob:
    """One operation of a node on a restic repository. It has exactly one of the jobs.

    Attributes:
        url: The repository.
        credentials: Its secrets. The passphrase is that of nodes, except with `setup`.
        is_tunneled: The repository is on another node, and is reached by `TunnelData` on this
            relay.
        setup: Create or check the repository.
        query: List snapshots.
        back_up: Back up volumes.
        store: Store a file.
        restore: Restore a volume.
        verify: Verify backups.
        expire: Remove snapshots.
        node_name: The name of the node that runs it, which snapshots record.
    """

    url: str
    credentials: BackupCredentials
    is_tunneled: bool = False
    setup: RepositorySetup | None = None
    query: SnapshotQuery | None = None
    back_up: VolumeBackupJob | None = None
    store: FileBackupJob | None = None
    restore: VolumeRestoreJob | None = None
    verify: VerificationJob | None = None
    expire: ExpiryJob | None = None
    node_name: str = ""


@dataclass(frozen=True, slots=True)
class SavedSnapshot:
    """A snapshot that a job has made.

    Attributes:
        name: The volume, directory or file.
        snapshot: The snapshot.
        added_bytes: Bytes that the repository did not have before.
        paused_s: How long containers were paused.
        warning: Why it protects less than it seems to; empty: it does not.
    """

    name: str
    snapshot: StoredSnapshot
    added_bytes: int = 0
    paused_s: float = 0.0
    warning: str = ""


@dataclass(frozen=True, slots=True)
class BackupReport:
    """A node's progress or result in a `BackupJob`.

    Attributes:
        progress: How far it is; sent every second.
        snapshots: Some of the listed snapshots; at most 1,000.
        saved: A new snapshot.
        summary: One sentence on the result of a setup or a verification.
    """

    progress: TransferProgress | None = None
    snapshots: tuple[StoredSnapshot, ...] = ()
    saved: SavedSnapshot | None = None
    summary: str = ""


@dataclass(frozen=True, slots=True)
class RepositoryDirectory:
    """Asks a node to serve a repository, as `rclone serve restic --stdio` does.

    Attributes:
        path: The repository's directory.
    """

    path: str


@dataclass(frozen=True, slots=True)
class TunnelData:
    """Bytes between restic and the node that serves its repository.

    Attributes:
        connection: Number of the connection, from 1. restic's side opens it by using a new one.
        data: At most 64 KiB.
        is_end: The sender has closed the connection.
    """

    connection: int
    data: bytes = b""
    is_end: bool = False
