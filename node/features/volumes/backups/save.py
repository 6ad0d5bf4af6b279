"""Backs up volumes: runs the hooks, captures the files at one moment, and uploads them."""

from __future__ import annotations

import asyncio
import contextlib
import os
import stat
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.backup_jobs import (
    BackupHook,
    BackupReport,
    BackupSource,
    SavedSnapshot,
    StoredSnapshot,
    VolumeBackupJob,
)
from dray.cluster.backup_sizes import describe_shrinkage, select_references
from dray.cluster.backup_tags import format_size_tag, format_tags, parse_number, parse_tags
from dray.errors import DrayError, FailedPrecondition, NotFound
from dray.node.agent.tasks.lifecycle import execute_hook
from dray.node.features.volumes.backups.context import JobContext
from dray.node.volumes.capture import CaptureSource, capture_directories
from dray.node.volumes.directories import resolve_volume_directory
from dray.node.volumes.pool.runtime import find_pool, locate_disk, locate_scratch
from dray.node.volumes.pool.snapshots import SUBVOLUME, snapshot_together
from dray.restic.repository import Repository
from dray.restic.snapshots import Snapshot

_CANCELLED_HOOKS_TIMEOUT_S: Final = 10.0  # the daemon may be stopping

_STAT_BLOCK_BYTES = 512


async def back_up_volumes(context: JobContext, job: VolumeBackupJob) -> None:
    """Make one snapshot of each source, all with the same time, and report each.

    Raises:
        DrayError: It failed. Snapshots that were reported before are complete.
    """
    async with contextlib.AsyncExitStack() as stack:
        directories: dict[BackupSource, str] = {}
        for source in job.sources:
            stack.enter_context(context.volumes.lock(source.name))
            if directory := await _locate_source(context, job, source):
                directories[source] = directory
        if not directories:
            return
        # A target that cannot be reached is no reason to run hooks or to pause a container.
        directories = await _tag_expected_sizes(context, job, directories)
        journals = context.agent.steps.journals
        add_journals = await journals.prepare_copy([*directories.values()]) if journals else None
        if not job.pause_s:
            async with _run_hooks_around(context, job):
                if add_journals:
                    await add_journals()
                now_s = context.clock.unix_s()
                for source, directory in directories.items():
                    await _upload(context, source, directory, unix_s=now_s)
            return
        pools = [await find_pool(context.runtime, source.name) for source in directories]
        if (pool := pools[0]) and all(pools):
            await pool.ensure_space()
            paths = {
                s: await stack.enter_async_context(pool.stage()) / SUBVOLUME for s in directories
            }
            targets = {pool.get_subvolume(source.name): path for source, path in paths.items()}
            async with _run_hooks_around(context, job):
                paused_s = await snapshot_together(
                    targets,
                    context.runtime,
                    context.agent.pauses,
                    add_journals,
                    list(targets),
                    job.pause_s,
                )
                now_s = context.clock.unix_s()
            for source, directory in directories.items():
                await _upload(context, source, directory, now_s, f"{paths[source]}/data", paused_s)
            return
        copies = {}
        for source, directory in directories.items():
            near = await locate_scratch(context.runtime, source.name, directory)
            parent = await stack.enter_async_context(context.scratch.create(near))
            copies[source] = CaptureSource(directory, f"{parent}/data")
        async with _run_hooks_around(context, job):
            result = await capture_directories(
                list(copies.values()),
                runtime=context.runtime,
                pauses=context.agent.pauses,
                clock=context.clock,
                pause_timeout_s=job.pause_s,
                on_progress=context.begin_step("copying"),
                while_paused=add_journals,
            )
            now_s = context.clock.unix_s()
        size_bytes = result.size_bytes if len(copies) == 1 else None
        for source, copy in copies.items():
            await _upload(
                context, source, copy.directory, now_s, copy.copy, result.paused_s, size_bytes
            )


async def _tag_expected_sizes(
    context: JobContext, job: VolumeBackupJob, directories: Mapping[BackupSource, str]
) -> dict[BackupSource, str]:
    """Read the repository, and give each source the tag with the size of its earlier backups."""
    repository = context.repository
    snapshots = await repository.list_snapshots(format_tags(project=job.project))
    if not job.instance_ids:
        return dict(directories)
    tagged = {}
    for source, directory in directories.items():
        earlier = () if job.accepts_size else snapshots
        size_bytes = await find_expected_bytes(repository, earlier, source, job.instance_ids)
        tagged[replace(source, tags=(*source.tags, f"expected={size_bytes}"))] = directory
    return tagged


async def _locate_source(context: JobContext, job: VolumeBackupJob, source: BackupSource) -> str:
    """Return a source's directory; empty: there is nothing to save before a restore."""
    try:
        owner = "" if source.is_external else job.project
        if pool := await find_pool(context.runtime, source.name, owner):  # it needs no engine
            path = str(pool.get_data_directory(source.name))
            directory = await asyncio.to_thread(resolve_volume_directory, source.name, path)
        else:
            directory = await context.volumes.locate_data(owner, source.name)
    except NotFound:
        if job.is_unused:
            return ""
        raise
    if job.is_unused:
        await context.volumes.check_unused(source.name)
        return directory if await asyncio.to_thread(_has_entries, directory) else ""
    return directory


def _has_entries(directory: str) -> bool:
    try:
        with os.scandir(directory) as entries:
            return any(True for _ in entries)
    except OSError:  # restic says what is wrong
        return True


async def _upload(
    context: JobContext,
    source: BackupSource,
    directory: str,
    unix_s: float,
    copy: str = "",
    paused_s: float = 0.0,
    size_bytes: int | None = None,
) -> None:
    """Store the copy of a directory, or the directory itself, and report the snapshot."""
    if not size_bytes:
        context.begin_step("measuring")
        size_bytes = await asyncio.to_thread(measure_directory, copy or directory)
    tags = (*source.tags, format_size_tag(size_bytes))
    summary = await context.repository.back_up(
        copy or directory,
        tags=tags,
        host=context.node_name,
        unix_s=unix_s,
        on_progress=context.begin_step("uploading"),
        may_change=not copy,
    )
    snapshot = StoredSnapshot(summary.snapshot_id, unix_s, context.node_name, tags)
    disk = await locate_disk(context.runtime, source.name, directory)
    warning = describe_shrinkage(parse_tags(tags)) or await context.describe_shared_disk(disk)
    saved = SavedSnapshot(source.name, snapshot, summary.added_bytes, paused_s, warning)
    await context.send(BackupReport(saved=saved))


@contextlib.asynccontextmanager
async def _run_hooks_around(context: JobContext, job: VolumeBackupJob) -> AsyncIterator[None]:
    """Run the `before` hooks, the block, and in any case the `after` hooks, which may undo them."""
    try:
        await _run_hooks(context, "before", job.before)
        yield
    except BaseException as error:
        is_cancelled = isinstance(error, asyncio.CancelledError)
        with contextlib.suppress(DrayError, TimeoutError):  # the first failure is the cause
            async with asyncio.timeout(_CANCELLED_HOOKS_TIMEOUT_S if is_cancelled else None):
                await _run_hooks(context, "after", job.after)
        raise
    await _run_hooks(context, "after", job.after)


async def _run_hooks(context: JobContext, name: str, hooks: Sequence[BackupHook]) -> None:
    for hook in hooks:
        context.begin_step(f"running the {name} hook")
        container_id = context.agent.container_ids.get(hook.task_id)
        hidden = context.agent.steps.secrets.get_values(hook.task_id)
        try:
            if container_id is None:
                raise NotFound("no container")
            async with asyncio.timeout(hook.timeout_s):
                failure = await execute_hook(context.runtime, container_id, hook.hook, hidden)
        except NotFound:
            failure = "could not run: its container is not running"
        except TimeoutError:
            failure = f"did not finish within {hook.timeout_s:g} s, and may still run"
        if failure:
            raise FailedPrecondition(f"the {name} hook {failure}")


async def find_expected_bytes(
    repository: Repository,
    snapshots: Iterable[Snapshot],
    source: BackupSource,
    instance_ids: Sequence[str],
) -> int:
    """Return the size of the largest recent good backup of a source; 0: there is none."""
    stored = (
        StoredSnapshot(item.snapshot_id, item.unix_s, item.host, item.tags) for item in snapshots
    )
    expected_bytes = 0
    for reference in select_references(stored, parse_tags(source.tags), instance_ids):
        size_bytes = parse_number(parse_tags(reference.tags), "size")
        if size_bytes is None:  # earlier releases did not always record it
            with contextlib.suppress(DrayError):  # a damaged backup must not prevent new ones
                size_bytes = await repository.measure(reference.snapshot_id)
        expected_bytes = max(expected_bytes, size_bytes or 0)
    return expected_bytes


def measure_directory(directory: str) -> int:
    """Return the size of a tree's files, without holes, and with hard links counted once."""
    size_bytes, linked, pending = 0, set(), [directory]
    while pending:
        # Files may vanish meanwhile, and restic reports those that cannot be read.
        with contextlib.suppress(OSError), os.scandir(pending.pop()) as entries:
            for entry in entries:
                with contextlib.suppress(OSError):  # only an estimate; files come and go
                    status = entry.stat(follow_symlinks=False)
                    inode = (status.st_dev, status.st_ino)
                    if stat.S_ISDIR(status.st_mode):
                        pending.append(entry.path)
                    elif stat.S_ISREG(status.st_mode) and inode not in linked:
                        # At least a block: some file systems keep a small file in its inode.
                        used_bytes = max(status.st_blocks, 1) * _STAT_BLOCK_BYTES
                        size_bytes += min(status.st_size, used_bytes)
                        if status.st_nlink > 1:
                            linked.add(inode)
    return size_bytes
