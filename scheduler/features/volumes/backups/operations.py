"""Backs up, restores and verifies volumes, and removes their expired backups."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.backup_instances import list_instance_ids
from dray.cluster.backup_jobs import (
    BackupHook,
    BackupReport,
    BackupSource,
    ExpiryJob,
    SavedSnapshot,
    StoredSnapshot,
    VerificationJob,
    VerifiedSource,
    VolumeBackupJob,
)
from dray.cluster.backup_tags import SnapshotKind, format_tags
from dray.cluster.verification import CHECKSUMS_VERIFIED, FAILED_START_KEY
from dray.errors import DrayError, FailedPrecondition, PeerMisbehaved, Unavailable
from dray.model import ONLY_BY_HAND, Hook, NodeRecord
from dray.model.retention import resolve_retention
from dray.scheduler.features.volumes.backups.images import ImageBackups
from dray.scheduler.features.volumes.backups.repairs import Repairs
from dray.scheduler.features.volumes.backups.repositories import Activity, OnProgress, Repositories
from dray.scheduler.features.volumes.backups.results import ResultStore
from dray.scheduler.features.volumes.core.backups import catalog
from dray.scheduler.features.volumes.core.backups.expiry import find_expired
from dray.scheduler.features.volumes.core.backups.status import find_status
from dray.scheduler.features.volumes.core.backups.volumes import (
    PolicyVolume,
    describe_unrestored_mounts,
    find_service_task,
    find_trial_task,
    group_with,
    list_policy_volumes,
    needs_other_services,
    require_pin,
)
from dray.scheduler.features.volumes.core.inventory.findings import (
    ANONYMOUS_DATABASE_FIX,
    describe_anonymous_database,
)
from dray.scheduler.planning.reconcile.data.copies import is_node_lost, pinned_node_name
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.volume_records import BackupTargetRecord
from dray.views import Backup, BackupSelection, SavedBackup

PRUNE_INTERVAL_S: Final = 6 * 3_600.0  # it reads the metadata of all backups
IDS_PER_JOB_MAX: Final = 1_000


class BackupOperations:
    """One scheduler's backup operations; they work while it leads.

    Attributes:
        environment: The scheduler's dependencies.
        activity: The running operations.
        repositories: Runs jobs on nodes.
        results: Stores results and events.
        repairs: Handles damaged targets.
        images: Saves and loads the images that no registry has.
    """

    def __init__(self, environment: SchedulerEnvironment) -> None:
        """Start without operations."""
        self.environment = environment
        self.activity = Activity()
        self.repositories = Repositories(environment)
        self.results = ResultStore(environment)
        self.repairs = Repairs(environment, self.repositories, self.activity, self.results)
        self.images = ImageBackups(environment, self.repositories, self.activity, self.results)

    async def back_up(
        self,
        group: Sequence[PolicyVolume],
        target: BackupTargetRecord,
        on_progress: OnProgress,
        on_saved: Callable[[SavedBackup], None],
        *,
        accepts_size: bool = False,
        is_manual: bool = False,
    ) -> None:
        """Back up some volumes of one node at one instant, and store the results.

        With `accepts_size`, the backups are not suspect, however small they are. With `is_manual`,
        they never expire. While the target is damaged, a backup counts once it has been read back.

        Raises:
            DrayError: It failed; `on_saved` has got the backups that are complete.
        """
        repairs = self.repairs
        if any(map(repairs.has_damage, group)):
            await repairs.repair(target, on_progress, is_forced=is_manual)
        damaged = [member for member in group if repairs.has_damage(member)]
        is_doubted = any(repairs.is_doubted(member, target) for member in group)
        snapshot = self.environment.mirror.snapshot
        saved: dict[str, SavedSnapshot] = {}
        gaps = {volume.source: self._describe_gap(snapshot, volume) for volume in group}

        def collect(report: BackupReport) -> None:
            if report.saved is not None:
                warnings = filter(None, (gaps.get(report.saved.name), report.saved.warning))
                made = saved[report.saved.name] = replace(report.saved, warning="; ".join(warnings))
                self.activity.changed_targets.add(target.name)
                if not is_doubted:
                    on_saved(self.describe_saved(made, target))

        async with self.activity.share(target.name):
            started_s = self.environment.clock.unix_s()
            try:
                node = self._find_data_node(snapshot, group[0])
                job = await self.repositories.prepare_job(target)
                plan = self._plan_backup(snapshot, group, is_manual=is_manual)
                job = replace(job, back_up=replace(plan, accepts_size=accepts_size))
                await self.repositories.run(node, job, on_progress, collect)
                if any(member.source not in saved for member in group):
                    raise PeerMisbehaved(f"node {node.name} reported no backup")
                for member in group:
                    made = saved[member.source]
                    if is_doubted or repairs.is_doubted(member, target):
                        await repairs.read_back(member, target, node, made, on_progress)
                    if is_doubted:
                        on_saved(self.describe_saved(made, target))
            except DrayError as error:
                self.activity.note_failure(target.name, error)
                await repairs.note_failure(target, error)
                for member in group:
                    await self.results.record_backup(member, target.spec.url, error)
                raise
            for member in group:
                made = saved[member.source]
                await self.results.record_backup(
                    member, target.spec.url, started_s, made.warning, made.snapshot.tags
                )
            for member in damaged:
                backup_id = saved[member.source].snapshot.snapshot_id
                await repairs.end_damage(member, target, backup_id)

    def _describe_gap(self, snapshot: Snapshot, volume: PolicyVolume) -> str:
        gap = describe_anonymous_database(snapshot, self.repositories.observe_nodes(), volume.key)
        return gap and f"{gap}, which this backup does not contain"

    def _plan_backup(
        self, snapshot: Snapshot, group: Sequence[PolicyVolume], *, is_manual: bool
    ) -> VolumeBackupJob:
        group_tag = f"{self.environment.random_bytes(8).hex()}:{len(group)}" if group[1:] else ""
        start_tag = catalog.format_start_tag(self.environment.clock.unix_s())

        def describe_source(volume: PolicyVolume) -> BackupSource:
            tags = catalog.tag_volume_backup(
                snapshot.cluster, volume, SnapshotKind.VOLUME, group_tag, is_manual=is_manual
            )
            return BackupSource(volume.source, (*tags, start_tag), volume.is_external)

        def list_hooks(select: Callable[[PolicyVolume], Hook | None]) -> tuple[BackupHook, ...]:
            hooks = (
                BackupHook(
                    find_service_task(snapshot, volume, "the backup hook").task.task_id,
                    hook,
                    volume.policy.hook_timeout_s,
                )
                for volume in group
                if (hook := select(volume)) is not None
            )
            return tuple(dict.fromkeys(hooks))

        policies = [volume.policy for volume in group]
        return VolumeBackupJob(
            group[0].key.project,
            tuple(map(describe_source, group)),
            min(policy.pause_s for policy in policies) if policies[0].is_consistent else 0.0,
            list_hooks(lambda volume: volume.policy.before),
            list_hooks(lambda volume: volume.policy.after),
            instance_ids=list_instance_ids(snapshot.cluster),
        )

    async def verify(
        self,
        volume: PolicyVolume,
        target: BackupTargetRecord,
        selection: BackupSelection,
        on_progress: OnProgress,
        *,
        only_reads: bool = False,
    ) -> tuple[Backup, str]:
        """Verify a backup; return it, and one sentence on what was checked.

        With `only_reads`, it is neither stored nor given to a container.

        Raises:
            DrayError: It could not be restored or checked, or the check failed.
        """
        is_newest = not selection.backup_id and selection.until_unix_s is None
        async with self.activity.share(target.name):
            started_s = self.environment.clock.unix_s()
            try:
                result = await self._run_verification(
                    volume, target, selection, on_progress, only_reads=only_reads
                )
            except DrayError as error:
                if is_newest:
                    await self.results.record_verification(
                        volume, target.spec.url, error, only_reads=only_reads
                    )
                raise
            if is_newest:
                await self.results.record_verification(
                    volume, target.spec.url, started_s, result[0].backup_id
                )
            return result

    async def _run_verification(
        self,
        volume: PolicyVolume,
        target: BackupTargetRecord,
        selection: BackupSelection,
        on_progress: OnProgress,
        *,
        only_reads: bool,
    ) -> tuple[Backup, str]:
        snapshot = self.environment.mirror.snapshot
        node = self._find_data_node(snapshot, volume)
        if not only_reads and (gap := self._describe_gap(snapshot, volume)):
            raise FailedPrecondition(
                f"a verification would prove nothing: {gap}", hint=ANONYMOUS_DATABASE_FIX
            )
        snapshots = await self.list_project_snapshots(target, volume.key.project, [node])
        chosen = catalog.select_backup(snapshots, volume, selection, snapshot.cluster)
        backup = catalog.describe_snapshot(chosen, target.name, snapshot.cluster)
        user = None if only_reads else find_trial_task(snapshot, volume)
        sources = [VerifiedSource(volume.name_on_node, chosen.snapshot_id)]
        sources += (
            VerifiedSource(other.name_on_node, member.snapshot_id)
            for other in group_with(snapshot, volume)[1:]
            if (member := catalog.find_group_member(snapshots, chosen, other)) is not None
            and user is not None
            and other.name_on_node in user.names
        )
        names = [source.name for source in sources]
        caveat = describe_unrestored_mounts(user, names) if user else ""
        job = await self.repositories.prepare_job(target)
        task_id = user.task.task_id if user else None
        job = replace(job, verify=VerificationJob(task_id, tuple(sources)))
        reports: list[BackupReport] = []
        try:
            await self.repositories.run(node, job, on_progress, reports.append)
        except DrayError as error:
            await self.repairs.note_failure(target, error, chosen.snapshot_id)
            if user and FAILED_START_KEY in error.context and needs_other_services(snapshot, user):
                note = f"{user.spec.name} does not start without the services that it needs"
                return backup, f"{CHECKSUMS_VERIFIED}; {note}"
            raise
        if not reports or not (summary := reports[-1].summary):
            raise PeerMisbehaved(f"node {node.name} reported no result")
        return backup, summary + caveat

    async def list_project_snapshots(
        self, target: BackupTargetRecord, project: str, nodes: Sequence[NodeRecord]
    ) -> list[StoredSnapshot]:
        """Return a project's snapshots, oldest first; without a project, the cluster's state's."""
        job = await self.repositories.prepare_job(target)
        tags = format_tags(project=project) if project else format_tags(kind=SnapshotKind.CLUSTER)
        return (await self.repositories.list_snapshots(nodes, job, tags))[1]

    def describe_saved(self, saved: SavedSnapshot, target: BackupTargetRecord) -> SavedBackup:
        """Return a node's new snapshot as users see it."""
        cluster = self.environment.mirror.snapshot.cluster
        backup = catalog.describe_snapshot(saved.snapshot, target.name, cluster)
        return SavedBackup(backup, saved.added_bytes, saved.paused_s, saved.warning)

    def _find_data_node(self, snapshot: Snapshot, volume: PolicyVolume) -> NodeRecord:
        pin = require_pin(volume)
        if is_node_lost(snapshot, self.repositories.observe_nodes(), pin.node_id):
            # This is stored, and read when the node may be back: advice to restore would lose data.
            raise Unavailable(
                f"{pinned_node_name(snapshot, pin)}, the node of {volume.display_name}, was "
                f"{'down' if pin.node_id in snapshot.nodes else 'removed'}",
                hint="`dray status` shows its present state",
            )
        return snapshot.nodes[pin.node_id]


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
            {series: volume.policy for series, volume in volumes.items()},
            cluster,
            cluster_retention=resolve_retention(
                target.spec.cluster_keep, target.spec.cluster_keep_tiers
            ),
            now_unix_s=started_s,
            statuses={
                series: status
                for series, volume in volumes.items()
                if (status := find_status(state, volume)) is not None
                and (volume.policy.verify != ONLY_BY_HAND or status.verifications.failures)
            },
            damaged_ids=target.damaged_backup_ids,
        )
        expired += await operations.images.list_expired(node, job, snapshots, expired)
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
            await operations.results.record_removal(target, step.snapshot_ids)
    except DrayError as error:
        await operations.repairs.note_expiry_failure(target, error)
        await operations.results.record_expiry(target, error)
    else:
        if frees_space:
            operations.activity.full_targets.discard(target.name)
            await operations.results.record_expiry(target, started_s)
