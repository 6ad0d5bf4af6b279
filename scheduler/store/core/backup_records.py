"""Defines the stored records of backup targets and of backup results."""

from __future__ import annotations

from dataclasses import dataclass, field

from dray.views import BackupTargetSpec, RunHistory

__all__ = [
    "BackupStatus",
    "BackupTargetRecord",
]


@dataclass(frozen=True, slots=True)
class BackupTargetRecord:
    """A place for backups.

    Attributes:
        name: Its name.
        spec: Where it is.
        credentials: A `BackupCredentials`, encrypted.
        sealed_by: Number of the key that encrypted them; 0: they are not encrypted.
        created_unix_s: When it was added with this URL.
        cluster_backups: The backups of the cluster's state.
        expiries: The removals of old backups that also freed their space.
    """

    name: str
    spec: BackupTargetSpec
    credentials: bytes = field(default=b"", repr=False)
    sealed_by: int = 0
    created_unix_s: float = 0.0
    cluster_backups: RunHistory = RunHistory()
    expiries: RunHistory = RunHistory()


@dataclass(frozen=True, slots=True)
class BackupStatus:
    """The results of a volume's backup policy.

    Attributes:
        project: The project.
        volume: Docker's name of the volume, or the path of the bind mount.
        url: The repository that the results refer to.
        since_unix_s: When the policy first applied with that repository.
        backups: Its backups.
        verifications: The verifications of its backups.
        warning: Why its last backup protects less than it seems to; empty: it does not.
        shrinkage: Why its newest backup is suspect; empty: it is not.
        verified_backup_id: The backup that last passed a verification; empty: none, or unknown.
        doubted_since_unix_s: While verifications fail: when the first backup that failed one
            began; else 0.
        label: The name under which its backups are tagged; empty: unknown.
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
