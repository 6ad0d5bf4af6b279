"""Restores a volume on a node, after saving the data that it replaces."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from dray.cluster.backup_jobs import (
    BackupReport,
    BackupSource,
    StoredSnapshot,
    VolumeBackupJob,
    VolumeRestoreJob,
)
from dray.cluster.backup_tags import SnapshotKind
from dray.errors import DrayError, ErrorCode
from dray.model import NodeRecord
from dray.scheduler.store.core.backup_records import BackupTargetRecord
from dray.scheduler.volumes.backups.activity import OnProgress
from dray.scheduler.volumes.backups.core.catalog import tag_volume_backup
from dray.scheduler.volumes.backups.core.volumes import PolicyVolume
from dray.scheduler.volumes.backups.operations import BackupOperations
from dray.views import SavedBackup, VolumeTarget

__all__ = ["RestorePlan", "restore_on_node", "save_replaced_data"]


@dataclass(frozen=True, slots=True)
class RestorePlan:
    """A restore that was checked.

    Attributes:
        volume: The volume that is written.
        destination: The same for its node.
        node: That node.
        target: The backup's target.
        snapshot: The backup.
    """

    volume: PolicyVolume
    destination: VolumeTarget
    node: NodeRecord
    target: BackupTargetRecord
    snapshot: StoredSnapshot


async def save_replaced_data(
    operations: BackupOperations,
    plan: RestorePlan,
    on_progress: OnProgress,
    on_saved: Callable[[SavedBackup], None],
) -> None:
    """Back up what the node has in the volume's place, if it has anything.

    Raises:
        DrayError: It could not be saved.
    """
    cluster = operations.environment.mirror.snapshot.cluster
    tags = tag_volume_backup(cluster, plan.volume, SnapshotKind.BEFORE_RESTORE)
    source = BackupSource(plan.destination.name, tags)
    backup = VolumeBackupJob(plan.destination.project, (source,), is_unused=True)
    job = replace(await operations.repositories.prepare_job(plan.target), back_up=backup)

    def report_saved(report: BackupReport) -> None:
        if report.saved is not None:
            on_saved(operations.describe_saved(report.saved, plan.target))

    try:
        await operations.repositories.run(
            plan.node,
            job,
            lambda progress: on_progress(replace(progress, step="saving the present data")),
            report_saved,
        )
    except DrayError as error:
        error.message = f"nothing was restored, as the present data was not saved: {error.message}"
        error.hint = "; ".join(filter(None, (error.hint, "--discard-present-data skips that")))
        raise


async def restore_on_node(
    operations: BackupOperations, plan: RestorePlan, on_progress: OnProgress
) -> None:
    """Have the node replace or create the volume.

    Raises:
        DrayError: The node has all of the old data or all of the backup.
    """
    restore = VolumeRestoreJob(plan.destination, plan.snapshot.snapshot_id)
    job = replace(await operations.repositories.prepare_job(plan.target), restore=restore)
    try:
        await operations.repositories.run(plan.node, job, on_progress)
    except DrayError as error:
        if error.code is ErrorCode.UNAVAILABLE:
            error.hint = "the volume has all of its old data or all of the backup; retry"
        raise
