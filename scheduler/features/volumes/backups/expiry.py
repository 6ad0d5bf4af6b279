"""Removes the backups that a target no longer has to keep, and frees their space."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.cluster.backup_jobs import ExpiryJob
from dray.cluster.backup_tags import format_tags
from dray.errors import DrayError
from dray.model import ONLY_BY_HAND
from dray.scheduler.features.volumes.backups.core.catalog import find_expired
from dray.scheduler.features.volumes.backups.core.status import find_status
from dray.scheduler.features.volumes.backups.core.volumes import list_policy_volumes
from dray.scheduler.features.volumes.backups.operations import BackupOperations
from dray.scheduler.store.core.backup_records import BackupTargetRecord

__all__ = ["expire_backups"]

PRUNE_INTERVAL_S: Final = 6 * 3_600.0  # it reads the metadata of all backups
IDS_PER_JOB_MAX: Final = 1_000


async def expire_backups(operations: BackupOperations, target: BackupTargetRecord) -> None:
    """Apply the `keep` of all policies to a target that nothing else uses; store a failure."""
    environment, repositories = operations.environment, operations.repositories
    started_s = environment.clock.unix_s()
    try:
        cluster = environment.mirror.snapshot.cluster
        job = await repositories.prepare_job(target)
        node, snapshots = await repositories.list_snapshots(
            repositories.rank_nodes(target.spec.url), job, format_tags(cluster=cluster.cluster_id)
        )
        state = environment.mirror.snapshot
        volumes = {
            (volume.key.project, volume.label): volume
            for volume in list_policy_volumes(state)
            if volume.policy.target == target.name
        }
        expired = find_expired(
            snapshots,
            {series: volume.policy.keep for series, volume in volumes.items()},
            cluster,
            cluster_keep=target.spec.cluster_keep,
            now_unix_s=started_s,
            statuses={
                series: status
                for series, volume in volumes.items()
                if (status := find_status(state, volume)) is not None
                and (
                    volume.policy.verify not in ("", ONLY_BY_HAND) or status.verifications.failures
                )
            },
        )
        history = target.expiries
        is_prune_due = abs(started_s - history.succeeded_unix_s) >= PRUNE_INTERVAL_S
        is_full = target.name in operations.activity.full_targets
        frees_space = is_full or bool(history.failures) or (is_prune_due and bool(expired))
        steps = [
            ExpiryJob(tuple(expired[first : first + IDS_PER_JOB_MAX]))
            for first in range(0, len(expired), IDS_PER_JOB_MAX)
        ]
        for step in [*steps, ExpiryJob(frees_space=True)] if frees_space else steps:
            await repositories.run(node, replace(job, expire=step), lambda _: None)
    except DrayError as error:
        await operations.results.record_expiry(target, error)
    else:
        if frees_space:
            operations.activity.full_targets.discard(target.name)
            await operations.results.record_expiry(target, started_s)
