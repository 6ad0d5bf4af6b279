"""Runs the leader's backup jobs on this node: each is one operation on a restic repository."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import stat
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from dray.clock import Clock
from dray.cluster.backup_jobs import (
    BackupJob,
    BackupReport,
    ExpiryJob,
    FileBackupJob,
    ImageLoadJob,
    ImageSaveJob,
    RepairJob,
    RepositorySetup,
    SavedSnapshot,
    SnapshotQuery,
    StoredSnapshot,
    VerificationJob,
    VolumeBackupJob,
    VolumeRestoreJob,
)
from dray.cluster.verification import CHECKSUMS_VERIFIED
from dray.daemon.log import Logger
from dray.errors import DrayError, FailedPrecondition, NotFound
from dray.machine.disk_space import free_bytes_min
from dray.names import TaskId
from dray.node.agent.agent import Agent
from dray.node.features.volumes.backups.context import JobContext, ScratchDirectories
from dray.node.features.volumes.backups.health_check import (
    check_restored_data,
    is_database_server,
    remove_leftover_containers,
)
from dray.node.features.volumes.backups.save import back_up_volumes
from dray.node.runtime.image_export import export_image
from dray.node.runtime.interface import Runtime
from dray.node.session.relays import make_unsupported_error
from dray.node.volumes.pool.runtime import locate_scratch
from dray.node.volumes.staging import sync_file_system
from dray.node.volumes.transfers import VolumeTransfers
from dray.restic.access import RepositoryAccess
from dray.restic.location import parse_location
from dray.restic.repository import Repository
from dray.utils.timeouts import cancel_and_wait
from dray.views import ImageLookup, TransferProgress

PROGRESS_INTERVAL_S: Final = 1.0
SNAPSHOTS_PER_REPORT_MAX: Final = 1_000
REPORT_TAG_BYTES_MAX: Final = 2**20  # a backup of the cluster names all its images
IMAGE_FILE_NAME: Final = "image.tar"  # in a snapshot; `docker load` reads it
_CLEANUP_RETRY_INTERVAL_S: Final = 10.0

_SPACE_POLL_INTERVAL_S: Final = 0.2


class BackupJobs:
    """The backup jobs of a node."""

    def __init__(
        self, agent: Agent, runtime: Runtime, volumes: VolumeTransfers, clock: Clock, log: Logger
    ) -> None:
        """Store the dependencies; `run` cleans up after jobs."""
        self._agent = agent
        self._runtime = runtime
        self._volumes = volumes
        self._clock = clock
        self._directory = agent.data_directory / "volume-backups"
        self._scratch = ScratchDirectories(self._directory / "temporary", log)

    async def run(self) -> None:
        """Remove what interrupted jobs have left, until cancelled."""
        # Containers first: they may use the directories. Only a job creates this directory.
        has_run_jobs = await asyncio.to_thread(self._directory.exists)
        while has_run_jobs and (cluster_id := self._agent.cluster_id):
            try:
                await remove_leftover_containers(self._runtime, cluster_id)
                break
            except DrayError:  # the engine is down
                await self._clock.sleep(_CLEANUP_RETRY_INTERVAL_S)
        await self._scratch.run()

    async def execute(
        self,
        job: BackupJob,
        send: Callable[[BackupReport], Awaitable[None]],
        archive: AsyncIterator[bytes],
        tunnel_command: tuple[str, ...],
    ) -> None:
        """Run a job, and report its progress every second, which also shows that it is alive.

        Args:
            archive: The file that the leader sends, for a job that stores one.
            tunnel_command: Reaches a repository on another node; empty: it is not on one.

        Raises:
            DrayError: The job failed.
        """
        secrets = job.credentials
        access = RepositoryAccess(
            job.url,
            secrets.passphrase,
            s3_access_key=secrets.s3_access_key,
            s3_secret_key=secrets.s3_secret_key,
            s3_region=secrets.s3_region,
            ca_certificates=secrets.ca_certificates,
            ssh_key=secrets.ssh_key,
            known_hosts=secrets.known_hosts,
            tunnel_command=tunnel_command,
        )
        context = JobContext(
            *(self._agent, self._runtime, self._volumes, self._scratch, self._clock),
            Repository(access, self._directory / "restic"),
            node_name=job.node_name,
            local_path="" if tunnel_command else parse_location(job.url).path,
            send=send,
            progress=TransferProgress("connecting"),
        )
        work = asyncio.create_task(_dispatch(context, job, archive), name="backup job")
        try:
            while not (await asyncio.wait({work}, timeout=PROGRESS_INTERVAL_S))[0]:
                await send(BackupReport(progress=context.progress))
            work.result()
        finally:
            await cancel_and_wait(work)


async def _dispatch(context: JobContext, job: BackupJob, archive: AsyncIterator[bytes]) -> None:
    repository = context.repository
    match job:
        case BackupJob(setup=RepositorySetup() as setup):
            is_new = await repository.initialize(setup.node_password)
            summary = "created a new repository" if is_new else "opened the existing repository"
            await context.send(BackupReport(summary=summary))
        case BackupJob(query=SnapshotQuery() as query):
            await _list_snapshots(context, query)
        case BackupJob(back_up=VolumeBackupJob() as backup):
            await back_up_volumes(context, backup)
        case BackupJob(store=FileBackupJob() as file):
            await _store_file(context, file, archive)
        case BackupJob(save_image=ImageSaveJob() as saving):
            await _save_image(context, saving)
        case BackupJob(load_image=ImageLoadJob() as loading):
            await _load_image(context, loading)
        case BackupJob(restore=VolumeRestoreJob() as restore):
            await restore_volume(context, restore)
        case BackupJob(verify=VerificationJob() as verification):
            await context.send(BackupReport(summary=await verify_backups(context, verification)))
        case BackupJob(repair=RepairJob() as repair):
            await _repair(context, repair)
        case BackupJob(expire=ExpiryJob() as expiry):
            if expiry.snapshot_ids:
                await repository.forget(expiry.snapshot_ids)
            if expiry.frees_space:
                await repository.prune()
        case _:
            raise make_unsupported_error()


async def _list_snapshots(context: JobContext, query: SnapshotQuery) -> None:
    snapshots = [
        StoredSnapshot(snapshot.snapshot_id, snapshot.unix_s, snapshot.host, snapshot.tags)
        for snapshot in await context.repository.list_snapshots(query.tags)
    ]
    largest_bytes = max((sum(map(len, snapshot.tags)) for snapshot in snapshots), default=0)
    count = min(SNAPSHOTS_PER_REPORT_MAX, 1 + REPORT_TAG_BYTES_MAX // (largest_bytes + 1))
    for first in range(0, len(snapshots), count):
        part = tuple(snapshots[first : first + count])
        await context.send(BackupReport(snapshots=part))


async def _repair(context: JobContext, job: RepairJob) -> None:
    context.begin_step("repairing the target")
    if not job.only_lists:
        async with context.scratch.create() as cache:
            await context.repository.repair(cache)
    damaged_ids = await context.repository.list_damaged()
    if damaged_ids is None and job.only_lists:
        raise FailedPrecondition(f"the restic of {context.node_name} cannot list damaged backups")
    # An old restic gets here only if its check has found nothing.
    newest = tuple(damaged_ids or ())[-SNAPSHOTS_PER_REPORT_MAX:]
    await context.send(BackupReport(summary="it is repaired", damaged_ids=newest))


async def _store_file(
    context: JobContext, job: FileBackupJob, archive: AsyncIterator[bytes]
) -> None:
    context.begin_step("uploading")
    now_s, host = context.clock.unix_s(), context.node_name
    summary = await context.repository.back_up_stream(
        archive, job.name, tags=job.tags, host=host, unix_s=now_s
    )
    await _read_through(context, summary.snapshot_id)  # it is small, and has no other verification
    snapshot = StoredSnapshot(summary.snapshot_id, now_s, host, job.tags)
    warning = await context.describe_shared_disk(str(context.agent.data_directory))
    saved = SavedSnapshot(job.name, snapshot, summary.added_bytes, warning=warning)
    await context.send(BackupReport(saved=saved))


async def _save_image(context: JobContext, job: ImageSaveJob) -> None:
    context.begin_step("uploading")
    now_s, host = context.clock.unix_s(), context.node_name
    async with contextlib.aclosing(export_image(context.runtime, ImageLookup(job.name))) as archive:
        await context.repository.back_up_stream(
            archive, IMAGE_FILE_NAME, tags=job.tags, host=host, unix_s=now_s
        )


async def _load_image(context: JobContext, job: ImageLoadJob) -> None:
    """Load an image as a copy from another node is loaded, which verifies every layer."""
    if (await context.runtime.inspect_image(ImageLookup(job.name))).image_id:
        return
    context.begin_step("downloading")
    reading = context.repository.read_stream(job.snapshot_id, IMAGE_FILE_NAME)
    async with contextlib.aclosing(reading) as archive:
        await context.runtime.assemble_image(job.name, archive, ())


async def restore_volume(context: JobContext, job: VolumeRestoreJob) -> None:
    """Replace a volume or directory by a snapshot, once that is complete on disk.

    Raises:
        DrayError: The volume is as it was, unless the message says otherwise.
    """

    async def fill(directory: str, staging: str) -> None:
        async with context.scratch.create(directory) as parent:
            restored = await _download(context, job.snapshot_id, parent)
            context.begin_step("writing to disk")
            try:
                await asyncio.to_thread(_move_and_flush, restored, staging)
            except OSError as error:
                raise FailedPrecondition(f"cannot write {staging}: {error.strerror}") from error

    cluster_id = context.agent.cluster_id
    assert cluster_id is not None
    await context.volumes.replace_data(job.volume, cluster_id, fill)


async def verify_backups(context: JobContext, job: VerificationJob) -> str:
    """Check the checksums of snapshots, start a database on them, and say what was checked.

    Raises:
        DrayError: They cannot be restored, or the database does not become healthy on them.
    """
    if job.task_id is not None and (summary := await _restore_and_start(context, job, job.task_id)):
        return summary
    for source in job.sources:
        await _read_through(context, source.snapshot_id)
    if job.task_id is None:
        return CHECKSUMS_VERIFIED
    return f"{CHECKSUMS_VERIFIED}; {context.node_name} lacks the space to start a service on it"


async def _read_through(context: JobContext, snapshot_id: str) -> None:
    on_progress = context.begin_step("verifying")
    async with context.scratch.create() as cache:
        await context.repository.read_through(snapshot_id, cache, on_progress=on_progress)


async def _restore_and_start(context: JobContext, job: VerificationJob, task_id: TaskId) -> str:
    """Verify copies beside the volumes; return the summary, or "" if they do not fit there."""
    async with contextlib.AsyncExitStack() as stack:
        directories: dict[str, str] = {}
        for source in job.sources:
            near = ""
            with contextlib.suppress(NotFound, FailedPrecondition):  # any directory will do
                near = await context.volumes.locate_data("", source.name)
                near = await locate_scratch(context.runtime, source.name, near)
            async with context.scratch.create() as cache:  # the usual one hides damaged metadata
                size_bytes = await context.repository.measure(source.snapshot_id, cache)
            parent = await stack.enter_async_context(context.scratch.create(near))
            disk = await asyncio.to_thread(shutil.disk_usage, parent)
            if disk.free - size_bytes < free_bytes_min(disk.total):
                return ""
            directories[source.name] = await _download(context, source.snapshot_id, parent)
        agent = context.agent
        if not await is_database_server(agent, task_id, directories):
            return CHECKSUMS_VERIFIED
        context.begin_step("starting the database")
        proof = await check_restored_data(
            agent, context.runtime, context.clock, task_id=task_id, directories=directories
        )
        return f"{CHECKSUMS_VERIFIED}; {proof}"


async def _download(context: JobContext, snapshot_id: str, parent: str) -> str:
    """Restore a snapshot, but stop before the disk is full: running services may write to it."""
    on_progress = context.begin_step("downloading")
    work = asyncio.create_task(
        context.repository.restore(snapshot_id, parent, on_progress=on_progress), name="restore"
    )
    try:
        while not (await asyncio.wait({work}, timeout=_SPACE_POLL_INTERVAL_S))[0]:
            disk = await asyncio.to_thread(shutil.disk_usage, parent)
            if disk.free < free_bytes_min(disk.total):
                raise FailedPrecondition(
                    f"{context.node_name} has too little disk space for the backup",
                    hint=f"free space in {os.path.dirname(parent)}, or use another node",
                )
        restored = work.result()
    finally:
        await cancel_and_wait(work)
    if not stat.S_ISDIR((await asyncio.to_thread(os.lstat, restored)).st_mode):
        raise FailedPrecondition(f"backup {snapshot_id[:8]} does not contain a directory")
    return restored


def _move_and_flush(restored: str, staging: str) -> None:
    os.rename(restored, staging)
    descriptor = os.open(staging, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file_system(descriptor)
    finally:
        os.close(descriptor)
