"""Keeps one worker running for each active sync, during a leader term."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

from dray.model import StoreRevision
from dray.scheduler.features.sync.core.changes import SYNCS_MAX
from dray.scheduler.features.sync.worker import SyncContext, SyncWorker
from dray.scheduler.store.core.records import SyncRecord
from dray.scheduler.store.core.snapshot import differing_keys

__all__ = ["run_syncs"]


async def run_syncs(context: SyncContext) -> None:
    """Start, wake and stop workers as the stored syncs change, until cancelled."""
    mirror = context.api.environment.mirror
    await asyncio.to_thread(shutil.rmtree, context.directory, ignore_errors=True)  # after a crash
    # Threads start on demand. There are enough for all remotes to hang at once.
    executor = ThreadPoolExecutor(2 * SYNCS_MAX, thread_name_prefix="sync")
    workers: dict[str, tuple[SyncWorker, asyncio.Task[None]]] = {}
    known: Mapping[str, SyncRecord] = {}
    revision = StoreRevision(0)
    try:
        async with asyncio.TaskGroup() as group:
            while True:
                await mirror.wait_changed(revision)
                snapshot = mirror.snapshot
                for project in differing_keys(known, snapshot.syncs):
                    old, new = known.get(project), snapshot.syncs.get(project)
                    is_active = new is not None and not new.is_paused
                    if project in workers:
                        if old and new and is_active and old.request_id == new.request_id:
                            if old.requested_run != new.requested_run:
                                workers[project][0].wake.set()
                            continue
                        workers.pop(project)[1].cancel()
                    if is_active:
                        worker = SyncWorker(context, project, executor)
                        workers[project] = worker, group.create_task(worker.run(), name="sync")
                known, revision = snapshot.syncs, snapshot.revision
    finally:
        executor.shutdown(wait=False, cancel_futures=True)
