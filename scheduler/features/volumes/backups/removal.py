"""Deletes the backups that a user names."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import batched

from dray.cluster.backup_jobs import ExpiryJob
from dray.cluster.backup_tags import DRAY_TAG
from dray.scheduler.features.volumes.backups.operations import IDS_PER_JOB_MAX, BackupOperations
from dray.scheduler.features.volumes.core.backups.catalog import describe_snapshot
from dray.scheduler.features.volumes.core.backups.expiry import select_removed
from dray.scheduler.features.volumes.core.backups.volumes import list_policy_volumes
from dray.scheduler.store.core.volume_records import BackupTargetRecord
from dray.views import Backup


async def remove_backups(
    operations: BackupOperations,
    target: BackupTargetRecord,
    backup_ids: Sequence[str],
    *,
    dry_run: bool,
) -> tuple[Backup, ...]:
    """Delete backups with the rest of their groups, and return them. An expiry frees their space.

    Raises:
        DrayError: It is refused, or restic has failed.
    """
    repositories, activity = operations.repositories, operations.activity
    async with activity.share(target.name):
        job = await repositories.prepare_job(target)
        nodes = repositories.rank_nodes(target.spec.url)
        node, snapshots = await repositories.list_snapshots(nodes, job, (DRAY_TAG,))
        state = operations.environment.mirror.snapshot
        protected = {
            (volume.key.project, volume.label)
            for volume in list_policy_volumes(state)
            if volume.policy.target == target.name
        }
        removed = select_removed(snapshots, backup_ids, protected, target.damaged_backup_ids)
        snapshot_ids = () if dry_run else (snapshot.snapshot_id for snapshot in removed)
        for batch in batched(snapshot_ids, IDS_PER_JOB_MAX, strict=False):
            await repositories.run(node, replace(job, expire=ExpiryJob(batch)), lambda _: None)
            await operations.results.record_removal(target, batch)
            activity.changed_targets.add(target.name)
            activity.full_targets.add(target.name)
    return tuple(describe_snapshot(snapshot, target.name, state.cluster) for snapshot in removed)
