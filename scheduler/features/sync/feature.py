"""Declares the RPCs, loops and checks of syncs; the leader runs a worker for each active one."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from dray.model import StoreRevision
from dray.scheduler.application.feature import Daemon, Feature, LeadingDaemon, Loops
from dray.scheduler.features.sync.core.changes import SYNCS_MAX
from dray.scheduler.features.sync.core.status import list_sync_symptoms
from dray.scheduler.features.sync.handlers import SyncHandlers
from dray.scheduler.features.sync.statuses import StatusReporter
from dray.scheduler.features.sync.webhooks import WebhookServer
from dray.scheduler.features.sync.worker import SyncContext, SyncWorker
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.symptoms import Checks
from dray.scheduler.store.core.records import SyncRecord
from dray.scheduler.store.core.snapshot import differing_keys
from dray.views import EtcdStatus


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
