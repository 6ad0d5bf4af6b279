"""Keeps new backups from reusing a target's damaged data: reads them back, and repairs it."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import replace

from dray.cluster.backup_jobs import (
    BackupReport,
    RepairJob,
    SavedSnapshot,
    VerificationJob,
    VerifiedSource,
)
from dray.cluster.backup_tags import format_tags
from dray.errors import DrayError, PeerMisbehaved
from dray.model import NodeRecord
from dray.restic.failures import DAMAGE_TEXT, Failure, build_error, has_failure
from dray.restic.location import parse_location
from dray.scheduler.features.volumes.backups.repositories import Activity, OnProgress, Repositories
from dray.scheduler.features.volumes.backups.results import ResultStore
from dray.scheduler.features.volumes.core.backups.damage import (
    advise_on_blocked_prune,
    find_lost_kinds,
    has_damage,
    is_repair_due,
    list_affected_volumes,
)
from dray.scheduler.features.volumes.core.backups.images import format_image_filter
from dray.scheduler.features.volumes.core.backups.status import find_status
from dray.scheduler.features.volumes.core.backups.volumes import PolicyVolume
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.store.core.volume_records import BackupTargetRecord
from dray.views import TransferProgress


class Repairs:
    """Handles the damage of all targets. What is known about it is in their records."""

    def __init__(
        self,
        environment: SchedulerEnvironment,
        repositories: Repositories,
        activity: Activity,
        results: ResultStore,
    ) -> None:
        self._environment = environment
        self._repositories = repositories
        self._activity = activity
        self._results = results
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    def is_running(self, target: BackupTargetRecord) -> bool:
        """Return whether a target is being repaired."""
        return self._locks[target.name].locked()

    def has_damage(self, volume: PolicyVolume) -> bool:
        """Return whether a volume has no whole backup since damage was found."""
        return has_damage(find_status(self._environment.mirror.snapshot, volume))

    def is_doubted(self, volume: PolicyVolume, target: BackupTargetRecord) -> bool:
        """Return whether a volume's new backup counts only once it has been read back."""
        return bool(self._reload(target).damage) or self.has_damage(volume)

    async def note_failure(
        self, target: BackupTargetRecord, error: DrayError, backup_id: str = ""
    ) -> None:
        """Store that a target and one of its backups are damaged, if an error shows that."""
        if has_failure(error, Failure.DAMAGED):
            await self._results.record_damage(target, error.message, backup_id)

    async def note_expiry_failure(self, target: BackupTargetRecord, error: DrayError) -> None:
        """Store damage that is new, and give the error the next step."""
        if not has_failure(error, Failure.DAMAGED):
            return
        target = self._reload(target)
        error.hint = advise_on_blocked_prune(target)
        # A repair leaves the backups that lack data, so each later prune fails too.
        if not target.damaged_backup_ids and DAMAGE_TEXT not in target.expiries.problem:
            await self.note_failure(target, error)

    async def read_back(
        self,
        volume: PolicyVolume,
        target: BackupTargetRecord,
        node: NodeRecord,
        saved: SavedSnapshot,
        on_progress: OnProgress,
    ) -> None:
        """Make sure that a new backup is whole.

        Raises:
            DrayError: It is not, or could not be read.
        """
        backup_id = saved.snapshot.snapshot_id
        job = await self._repositories.prepare_job(target)
        job = replace(job, verify=VerificationJob(None, (VerifiedSource(saved.name, backup_id),)))
        try:
            await self._repositories.run(node, job, on_progress)
        except DrayError as error:
            if has_failure(error, Failure.DAMAGED):
                await self.note_failure(target, error, backup_id)
                problem = self._reload(target).repairs.problem
                error.hint = (
                    f"the repair has failed: {problem}"
                    if problem
                    else "dray now repairs the target; try again"
                )
                await self._results.record_verification(volume, target.spec.url, error)
            raise

    async def end_damage(
        self, volume: PolicyVolume, target: BackupTargetRecord, backup_id: str
    ) -> None:
        """Store that a volume has a whole backup again; its data may have completed older ones."""
        now_s = self._environment.clock.unix_s()
        await self._results.record_verification(volume, target.spec.url, now_s, backup_id)
        target = self._reload(target)
        if target.damaged_backup_ids and not target.damage:
            try:
                await self._run(target, RepairJob(only_lists=True), lambda _: None)
            except DrayError as error:  # they stay marked
                self._environment.log.warning("damaged backups not listed", error=str(error))

    async def repair(
        self, target: BackupTargetRecord, on_progress: OnProgress, *, is_forced: bool = False
    ) -> None:
        """Repair a damaged target, or wait for the running repair; store the result.

        With `is_forced`, it does not wait for the delay after a failed repair.
        """
        if has_waited := self.is_running(target):
            on_progress(TransferProgress("waiting for the target's repair"))
        async with self._locks[target.name], self._activity.share(target.name):
            target = self._reload(target)
            is_wanted = bool(target.damage) and is_forced and not has_waited
            if is_wanted or is_repair_due(target, self._environment.clock.unix_s()):
                try:
                    await self._run(target, RepairJob(), on_progress)
                except DrayError as error:
                    await self._results.record_repair(target, error)

    async def _run(
        self, target: BackupTargetRecord, repair: RepairJob, on_progress: OnProgress
    ) -> None:
        """Run a repair job, and store which backups and volumes lack data afterwards."""
        repositories, environment, url = self._repositories, self._environment, target.spec.url
        job = await repositories.prepare_job(target)
        nodes = repositories.rank_nodes(url)
        tags = format_tags(cluster=environment.mirror.snapshot.cluster.cluster_id)
        node, _ = await repositories.list_snapshots(nodes, job, tags)
        reports: list[BackupReport] = []
        await repositories.run(node, replace(job, repair=repair), on_progress, reports.append)
        if not reports or not reports[-1].summary:
            raise PeerMisbehaved(f"node {node.name} reported no result")
        damaged_ids = reports[-1].damaged_ids
        _, backups = await repositories.list_snapshots([node], job, tags)  # it may have taken hours
        affected = list_affected_volumes(
            environment.mirror.snapshot, target.name, backups, set(damaged_ids)
        )
        for volume, backup_id in affected:
            if not self.has_damage(volume):
                cause = f"backup {backup_id[:8]} is incomplete"
                error = build_error(Failure.DAMAGED, cause, url, parse_location(url).kind)
                await self._results.record_verification(volume, url, error)
        if repair.only_lists:
            await self._results.record_damaged_backups(target, damaged_ids)
            return
        if damaged_ids:
            tags = format_image_filter(environment.mirror.snapshot.cluster.cluster_id)
            backups += (await repositories.list_snapshots([node], job, tags))[1]
        lost = find_lost_kinds(backups, set(damaged_ids))
        await self._results.record_repair(target, environment.clock.unix_s(), damaged_ids, lost)

    def _reload(self, target: BackupTargetRecord) -> BackupTargetRecord:
        current = self._environment.mirror.snapshot.backup_targets.get(target.name, target)
        return current if current.spec.url == target.spec.url else target
