"""Saves the cluster's state to a backup target, in the format of `dray cluster save-state`."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from dray.cluster.backup_jobs import BackupReport, FileBackupJob
from dray.cluster.backup_tags import SnapshotKind, format_tags
from dray.convert import CHUNK_BYTES_MAX
from dray.errors import DrayError, FailedPrecondition, PeerMisbehaved
from dray.scheduler.features.cluster_backups.feature import BACKUP_TIMEOUT_S
from dray.scheduler.features.volumes.backups.operations import BackupOperations
from dray.scheduler.features.volumes.backups.repositories import OnProgress
from dray.scheduler.features.volumes.core.backups.catalog import (
    format_start_tag,
    tag_cluster_backup,
)
from dray.scheduler.features.volumes.core.backups.images import tag_needed_images
from dray.scheduler.store.core.volume_records import BackupTargetRecord
from dray.utils.processes import run_and_get_error
from dray.views import SavedBackup, TransferProgress

FILE_NAME: Final = (
    "cluster.backup"  # in the snapshot; `dray cluster restore-state --from` expects it
)


class ClusterStateBackups:
    """Makes one backup of the cluster's state at a time."""

    def __init__(self, operations: BackupOperations) -> None:
        self._operations = operations
        self._lock = asyncio.Lock()

    async def back_up(
        self, target: BackupTargetRecord, on_progress: OnProgress, *, is_manual: bool = False
    ) -> SavedBackup:
        """Save the state, encrypted with the target's passphrase, which workers never get.

        Raises:
            DrayError: It failed.
        """
        operations = self._operations
        async with operations.activity.share(target.name), self._lock:
            started_s = operations.environment.clock.unix_s()
            try:
                saved = await self._save(target, on_progress, is_manual=is_manual)
            except DrayError as error:
                await operations.repairs.note_failure(target, error)
                await operations.results.record_cluster_backup(target, error)
                raise
            operations.activity.changed_targets.add(target.name)
            await operations.results.record_cluster_backup(target, started_s)
            return saved

    async def _save(
        self, target: BackupTargetRecord, on_progress: OnProgress, *, is_manual: bool
    ) -> SavedBackup:
        environment, repositories = self._operations.environment, self._operations.repositories
        if not environment.has_managed_etcd or environment.scratch_directory is None:
            raise FailedPrecondition(
                "the state of this cluster is in an external etcd", hint="use etcd's snapshots"
            )
        job = await repositories.prepare_job(target)
        nodes = repositories.rank_nodes(target.spec.url)
        node, _ = await repositories.list_snapshots(
            nodes, job, format_tags(kind=SnapshotKind.CLUSTER)
        )
        on_progress(TransferProgress("saving the state"))
        passphrase = repositories.read_credentials(target).passphrase
        reports: list[BackupReport] = []
        before = environment.mirror.snapshot
        async with _write_backup_file(
            environment.scratch_directory / "cluster-backup", passphrase
        ) as path:
            tags = tag_cluster_backup(environment.mirror.snapshot.cluster, is_manual=is_manual)
            tags += (format_start_tag(environment.clock.unix_s()),)
            tags += await asyncio.to_thread(tag_needed_images, before, environment.mirror.snapshot)
            job = replace(job, store=FileBackupJob(FILE_NAME, tags))
            await repositories.run(node, job, on_progress, reports.append, _read_file(path))
        if not reports or reports[-1].saved is None:
            raise PeerMisbehaved(f"node {node.name} reported no backup")
        return self._operations.describe_saved(reports[-1].saved, target)


def build_save_command(path: Path) -> tuple[str, ...]:
    """Return the command line that saves the state; it reads the passphrase from its input."""
    dray = ("nice", "-n", "19", sys.executable, "-P", "-m", "dray.cli")
    return (*dray, "cluster", "save-state", str(path), "--passphrase-file", "/dev/stdin")


@contextlib.asynccontextmanager
async def _write_backup_file(directory: Path, passphrase: str) -> AsyncIterator[Path]:
    path = directory / FILE_NAME
    try:
        await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)  # after a crash
        try:
            await asyncio.to_thread(directory.mkdir, 0o700)
        except OSError as error:
            raise FailedPrecondition(f"cannot create {directory}: {error.strerror}") from error
        argv = build_save_command(path)
        if problem := await run_and_get_error(argv, BACKUP_TIMEOUT_S, passphrase.encode()):
            raise FailedPrecondition(problem)
        yield path
    finally:
        await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)


async def _read_file(path: Path) -> AsyncIterator[bytes]:
    try:
        with await asyncio.to_thread(path.open, "rb") as file:
            while piece := await asyncio.to_thread(file.read, CHUNK_BYTES_MAX):
                yield piece
    except OSError as error:
        raise FailedPrecondition(f"cannot read {path}: {error.strerror}") from error
