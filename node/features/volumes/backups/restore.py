"""Restores snapshots: in place of a volume, or temporarily for a health check."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import stat
from typing import Final

from dray.cluster.backup_jobs import VerificationJob, VolumeRestoreJob
from dray.errors import FailedPrecondition, NotFound
from dray.machine.disk_space import free_bytes_min
from dray.node.features.volumes.backups.context import JobContext
from dray.node.features.volumes.backups.health_check import check_restored_data
from dray.node.volumes.pool.backups import locate_scratch
from dray.node.volumes.staging import sync_file_system

__all__ = ["restore_volume", "verify_backups"]

_SPACE_POLL_INTERVAL_S: Final = 0.2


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
    """Restore snapshots beside their volumes, and return what the health check has proven.

    Raises:
        DrayError: They cannot be restored, or the service does not become healthy on them.
    """
    async with contextlib.AsyncExitStack() as stack:
        directories = {}
        for source in job.sources:
            near = ""
            with contextlib.suppress(NotFound):
                near = await context.volumes.locate_data("", source.name)
                near = await locate_scratch(context.runtime, source.name, near)
            parent = await stack.enter_async_context(context.scratch.create(near))
            directories[source.name] = await _download(context, source.snapshot_id, parent)
        context.begin_step("running the health check")
        return await check_restored_data(
            context.agent,
            context.runtime,
            context.clock,
            task_id=job.task_id,
            directories=directories,
        )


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
        work.cancel()
        await asyncio.wait({work})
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
