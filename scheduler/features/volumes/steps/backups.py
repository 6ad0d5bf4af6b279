"""Backs up a volume, verifies a backup, and restores one after saving the data that it replaces."""

from __future__ import annotations

from dataclasses import replace

from dray.cluster.backup_jobs import BackupReport, BackupSource, VolumeBackupJob, VolumeRestoreJob
from dray.cluster.backup_tags import SnapshotKind
from dray.errors import DrayError, FailedPrecondition
from dray.model import EventKind, EventLevel
from dray.restic.failures import Failure, has_failure
from dray.scheduler.features.volumes.attempt import Attempt
from dray.scheduler.features.volumes.backups.operations import BackupOperations
from dray.scheduler.features.volumes.core.backups.catalog import format_start_tag, tag_volume_backup
from dray.scheduler.features.volumes.core.backups.targets import find_target
from dray.scheduler.features.volumes.core.backups.volumes import PolicyVolume, find_policy_volume
from dray.scheduler.features.volumes.core.facts import key_of
from dray.scheduler.features.volumes.core.restore_plan import (
    build_restored_pin,
    describe_destination,
)
from dray.scheduler.features.volumes.term import PinChange
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.volume_records import BackupTargetRecord
from dray.views import BackupSelection, TransferProgress


async def back_up(jobs: BackupOperations, attempt: Attempt) -> None:
    """Back up all volumes of the operation at one instant."""
    volume, target, _ = _resolve(attempt)
    snapshot = attempt.term.view().snapshot
    others = (pin for pin in attempt.pins if key_of(pin) != volume.key)
    group = [volume, *(find_policy_volume(snapshot, pin.project, pin.volume) for pin in others)]
    await jobs.back_up(
        group,
        target,
        attempt.show,
        attempt.report.saved.append,
        accepts_size=attempt.operation.accepts_size,
        is_manual=not attempt.operation.is_automatic,
    )
    await attempt.finish()


async def verify(jobs: BackupOperations, attempt: Attempt) -> None:
    """Restore a backup temporarily, and check it."""
    attempt.report.verified = await jobs.verify(*_resolve(attempt), attempt.show)
    await attempt.finish()


async def save_replaced_data(jobs: BackupOperations, attempt: Attempt) -> None:
    """Back up what the node has in the volume's place, if it has anything."""
    if attempt.operation.discards_old_data:
        await attempt.finish()
        return
    (volume, target, _), snapshot = _resolve(attempt), attempt.term.view().snapshot
    tags = tag_volume_backup(snapshot.cluster, volume, SnapshotKind.BEFORE_RESTORE)
    tags += (format_start_tag(jobs.environment.clock.unix_s()),)
    source = BackupSource(volume.source, tags, volume.is_external)
    backup = VolumeBackupJob(volume.key.project, (source,), is_unused=True)

    node, reports = snapshot.nodes[attempt.node_id], list[BackupReport]()

    def show(progress: TransferProgress) -> None:
        attempt.show(replace(progress, step=attempt.operation.step))

    try:
        async with jobs.activity.share(target.name):
            is_doubted = jobs.repairs.is_doubted(volume, target)
            job = replace(await jobs.repositories.prepare_job(target), back_up=backup)
            await jobs.repositories.run(node, job, show, reports.append)
            for saved in (report.saved for report in reports if report.saved is not None):
                if is_doubted or jobs.repairs.is_doubted(volume, target):
                    await jobs.repairs.read_back(volume, target, node, saved, show)
                attempt.report.saved.append(jobs.describe_saved(saved, target))
    except DrayError as error:
        error.message = f"nothing was restored, as the present data was not saved: {error.message}"
        error.hint = "; ".join(filter(None, (error.hint, "--discard-present-data skips that")))
        raise
    await attempt.finish()


async def restore(jobs: BackupOperations, attempt: Attempt) -> None:
    """Have the node replace or create the volume, and make that copy the current one."""
    (volume, target, selection), snapshot = _resolve(attempt), attempt.term.view().snapshot
    node, operation = snapshot.nodes[attempt.node_id], attempt.operation
    destination = describe_destination(snapshot, volume, may_be_undeclared=True)
    job = VolumeRestoreJob(replace(destination, node=node.name), selection.backup_id)
    project, _, label = operation.source.partition("/")
    source = find_policy_volume(snapshot, project, label)
    try:
        async with jobs.activity.share(target.name):
            prepared = await jobs.repositories.prepare_job(target)
            await jobs.repositories.run(node, replace(prepared, restore=job), attempt.show)
    except DrayError as error:
        await jobs.repairs.note_failure(target, error, selection.backup_id)
        if has_failure(error, Failure.DAMAGED):  # newer backups may share the damaged data
            await jobs.results.record_verification(source, target.spec.url, error)
        raise
    text = f"restored on {node.name} from backup {selection.backup_id[:8]}"
    level, name = EventLevel.INFO, volume.display_name
    event = EventDraft(EventKind.VOLUME, level, name, text, "volume restored", by=operation.by)

    def build(view: ReplicationView) -> PinChange:
        origin = f"restore-{operation.operation_id}"
        return [build_restored_pin(view, volume.key, node.node_id, origin)], [event]

    await attempt.finish(build)


def _resolve(attempt: Attempt) -> tuple[PolicyVolume, BackupTargetRecord, BackupSelection]:
    snapshot, operation = attempt.term.view().snapshot, attempt.operation
    assert operation.backup is not None
    volume = find_policy_volume(snapshot, attempt.pins[0].project, operation.label)
    if volume.key not in map(key_of, attempt.pins):
        raise FailedPrecondition("its project was changed meanwhile", hint="try again")
    return volume, find_target(snapshot, operation.backup.target), operation.backup
