"""Declares the RPCs, loops and checks of syncs; the leader runs a worker for each active one."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final, TypeAlias

from dray.model import StoreRevision
from dray.scheduler.application.feature import Daemon, Feature, LeadingDaemon, Loops
from dray.scheduler.features.sync.core.changes import SYNCS_MAX
from dray.scheduler.features.sync.core.previews import branches
from dray.scheduler.features.sync.core.status import list_sync_symptoms
from dray.scheduler.features.sync.handlers import SyncHandlers
from dray.scheduler.features.sync.previews import BranchFollower, PreviewRemover
from dray.scheduler.features.sync.statuses import StatusReporter
from dray.scheduler.features.sync.webhooks import WebhookServer
from dray.scheduler.features.sync.worker import SyncContext, SyncWorker
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.symptoms import Checks
from dray.scheduler.store.core.records import SyncRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import EtcdStatus

_Worker: TypeAlias = SyncWorker | BranchFollower | PreviewRemover
_Job: TypeAlias = tuple[type[_Worker], str, object]  # a worker restarts when the last part changes


def _list_jobs(snapshot: Snapshot) -> Iterator[_Job]:
    parents = {sync.preview.parent for sync in snapshot.syncs.values() if sync.preview}
    for project, sync in snapshot.syncs.items():
        identity = (sync.request_id, sync.salt)
        if branches.is_obsolete(snapshot, sync):
            yield PreviewRemover, project, identity
        elif not branches.find_pause(snapshot, sync):
            yield SyncWorker, project, identity
            if sync.spec.previews or sync.branches or project in parents:
                yield BranchFollower, project, identity


async def run_syncs(context: SyncContext) -> None:
    """Start, wake and stop workers as the stored syncs change, until cancelled."""
    mirror = context.api.environment.mirror
    await asyncio.to_thread(shutil.rmtree, context.directory, ignore_errors=True)  # after a crash
    # Threads start on demand. There are enough for all remotes to hang at once.
    threads_max = 2 * (2 * SYNCS_MAX + branches.PREVIEWS_MAX)
    executor = ThreadPoolExecutor(threads_max, thread_name_prefix="sync")
    workers: dict[_Job, tuple[_Worker, asyncio.Task[None]]] = {}
    known: Mapping[str, SyncRecord] = {}
    revision = StoreRevision(0)
    try:
        async with asyncio.TaskGroup() as group:
            while True:
                await mirror.wait_changed(revision)
                snapshot = mirror.snapshot
                revision, syncs = snapshot.revision, snapshot.syncs
                if syncs is known:
                    continue
                jobs = set(_list_jobs(snapshot))
                for job in workers.keys() - jobs:
                    workers.pop(job)[1].cancel()
                for job in jobs:
                    kind, project, _ = job
                    if job not in workers:
                        worker = kind(context, project, executor)
                        workers[job] = worker, group.create_task(worker.run(), name="sync")
                    elif known[project].requested_run != syncs[project].requested_run:
                        workers[job][0].wake.set()
                known = syncs
    finally:
        executor.shutdown(wait=False, cancel_futures=True)


def _list_loops(daemon: Daemon) -> Loops:
    server, address = daemon.app.get(WebhookServer), daemon.settings.sync_webhook_listen
    # For git servers that cannot reach the ingress, and clusters without one.
    listener = {"webhook port": partial(server.listen, address)} if address else {}
    return {"webhooks": server.store_triggers, **listener}


def _list_leader_loops(daemon: LeadingDaemon) -> Loops:
    directory, hosts = daemon.settings.data_dir / "sync-repositories", daemon.settings.sync_hosts
    context = SyncContext(daemon.app.get(SyncHandlers), daemon.term.fence, directory, hosts.split())
    return {
        "syncs": partial(run_syncs, context),
        "commit statuses": StatusReporter(daemon.app, context).run,
    }


def _list_checks(state: ClusterState, _: Sequence[EtcdStatus]) -> Checks:
    return {"syncs": partial(list_sync_symptoms, state)}


SYNC: Final = Feature(
    handlers=(SyncHandlers,),
    loops=_list_loops,
    leader_loops=_list_leader_loops,
    checks=_list_checks,
)
