"""Follows the branches of each sync with previews, and removes obsolete previews, on the leader."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from concurrent.futures import Executor
from dataclasses import replace
from functools import partial
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.cluster.relay_messages import OpenRelay
from dray.convert import to_bytes
from dray.daemon.failures import log_failure
from dray.errors import DrayError, ResourceExhausted, Unavailable
from dray.model import EventKind, EventLevel
from dray.names import NodeId, id_bytes
from dray.scheduler.commands.event_commit import commit_with_events
from dray.scheduler.features.sync.core.previews import branches, removal
from dray.scheduler.features.sync.git import Repository
from dray.scheduler.features.sync.storage import read_credentials
from dray.scheduler.features.sync.worker import SyncContext, call_git
from dray.scheduler.nodes.images import ask_node
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.keys import project_key, sync_key, sync_record_key
from dray.scheduler.store.core.records import SyncRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Delete, Operation, Put
from dray.utils.backoff import Backoff
from dray.views import StorageAnswer, StorageQuery, StorageRemoval, StorageRemoved

_BACKOFF: Final = Backoff(0.5, 60.0)
_WRITE_ATTEMPTS_MAX: Final = 5
_NODE_TIMEOUT_S: Final = 120.0
_SALT_BYTES: Final = 16


class BranchFollower:
    """Keeps one sync's previews at its branches. It does not wait for the sync's own builds."""

    def __init__(self, context: SyncContext, project: str, executor: Executor) -> None:
        self.wake = asyncio.Event()
        self._context = context
        self._environment = context.api.environment
        self._project = project
        self._executor = executor
        self._has_listed = False

    async def run(self) -> None:
        """List the branches at each interval and request, until cancelled."""
        environment, backoff_s = self._environment, 0.0
        while (parent := environment.mirror.snapshot.syncs.get(self._project)) is not None:
            self.wake.clear()
            backoff_s = _BACKOFF.step_after_s(backoff_s)
            # Even a bug must not stop the other syncs.
            with log_failure(environment.log, "previews failed", Exception, project=self._project):
                await self._poll(parent)
                backoff_s = 0.0
            await environment.clock.sleep(self._context.run_gap_s)
            delay_s = (backoff_s or parent.spec.interval_s) - self._context.run_gap_s
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.wake.wait(), delay_s)

    async def _poll(self, began_as: SyncRecord) -> None:
        mirror = self._environment.mirror
        listing = await call_git(self._context, self._executor, began_as, Repository.list_heads)
        heads = branches.select_heads(mirror.snapshot, began_as, listing)
        dates = await self._read_dates(began_as, heads)
        for _ in range(_WRITE_ATTEMPTS_MAX):  # the workers write the same records
            snapshot, now_unix_s = mirror.snapshot, self._environment.clock.unix_s()
            old = snapshot.syncs.get(self._project)
            if old is None or old.request_id != began_as.request_id or old.is_paused:
                return
            parent = replace(old, branches=branches.track_branches(old, heads, dates, now_unix_s))
            if await self._write(snapshot, parent, now_unix_s):
                self._has_listed = True
                return
            await self._environment.clock.sleep(self._context.run_gap_s)
        raise Unavailable("the previews conflicted with other writes")

    async def _read_dates(self, parent: SyncRecord, heads: dict[str, str]) -> dict[str, float]:
        """Date the branches that were there before, so that abandoned ones get no preview."""
        unknown = heads.keys() - {branch.name for branch in parent.branches}
        if unknown and not self._has_listed:
            with contextlib.suppress(ResourceExhausted):  # then they count as new
                read = partial(Repository.read_commit_times, heads={n: heads[n] for n in unknown})
                return await call_git(self._context, self._executor, parent, read)
        return {}

    async def _write(self, snapshot: Snapshot, parent: SyncRecord, now_unix_s: float) -> bool:
        records = list(branches.plan_previews(snapshot, parent, now_unix_s))
        events = [
            _build_event(sync, "created", f"branch {sync.spec.branch} gets a preview")
            for sync in records
            if not sync.salt
        ]
        records = [self._complete(snapshot, sync, parent) for sync in records]
        records += [parent] if parent != snapshot.syncs[self._project] else []
        puts = [Put(sync_record_key(sync), encode(sync)) for sync in records]
        return not puts or await _commit(
            self._context, snapshot, sync_record_key(parent), puts, events
        )

    def _complete(self, snapshot: Snapshot, sync: SyncRecord, parent: SyncRecord) -> SyncRecord:
        """Give a preview its salt, and the credentials that fetch and pull, but none to decrypt."""
        environment = self._environment
        if sync.salt and snapshot.syncs[sync.project].request_id == sync.request_id:
            return sync
        inherited = read_credentials(environment.sealer, parent)
        credentials = to_bytes(replace(inherited, age_key="", webhook_secret=""))
        salt = sync.salt or environment.random_bytes(_SALT_BYTES)
        return environment.sealer.seal(replace(sync, credentials=credentials, salt=salt))


class PreviewRemover:
    """Removes one preview. Its record goes last, so any leader can resume."""

    def __init__(self, context: SyncContext, project: str, _executor: Executor) -> None:
        self.wake = asyncio.Event()
        self._context = context
        self._environment = context.api.environment
        self._project = project
        self._has_removed_project = False
        self._clean_nodes: set[NodeId] = set()

    async def run(self) -> None:
        """Retry until the preview is gone, or until cancelled."""
        environment, backoff_s = self._environment, 0.0
        while (sync := environment.mirror.snapshot.syncs.get(self._project)) is not None:
            # Even a bug must not stop the other syncs.
            with log_failure(
                environment.log, "preview not removed", Exception, project=sync.project
            ):
                if await self._advance(environment.mirror.snapshot, sync):
                    continue
            backoff_s = _BACKOFF.step_after_s(backoff_s)
            await environment.clock.sleep(backoff_s)

    async def _advance(self, snapshot: Snapshot, sync: SyncRecord) -> bool:
        """Take the next step; return whether it has succeeded."""
        assert sync.preview is not None
        project, parent, mirror = (
            sync.project,
            sync_key(sync.preview.parent),
            self._environment.mirror,
        )
        if not sync.preview.is_removing:  # its parent is gone
            put = Put(sync_record_key(sync), encode(branches.mark_removing(sync)))
            return await _commit(self._context, snapshot, parent, [put])
        is_deployed = project_key(project) in snapshot.mod_revisions
        if not self._has_removed_project:
            if is_deployed or removal.list_volumes(snapshot, project):
                await self._remove_project()
            self._has_removed_project = True
            return True
        if snapshot.is_preview(project):
            if is_deployed:  # the planner deletes it after its containers and volumes
                await mirror.wait_changed(snapshot.revision)
                return True
            await asyncio.gather(
                *map(self._remove_images, snapshot.nodes.keys() - self._clean_nodes)
            )
            # Images must not keep new branches waiting; a node drops them when its disk fills.
            may_wait = branches.count_free_previews(mirror.snapshot) > 0
            if may_wait and not snapshot.nodes.keys() <= self._clean_nodes:
                return False
        snapshot = mirror.snapshot
        if snapshot.syncs.get(project) != sync:
            return True
        if keys := removal.list_leftover_keys(snapshot, sync):
            return await _commit(
                self._context, snapshot, project_key(project), [*map(Delete, keys)]
            )
        event = _build_event(sync, "removed", f"the preview of {sync.spec.branch} was removed")
        return await _commit(
            self._context, snapshot, parent, [Delete(sync_record_key(sync))], [event]
        )

    async def _remove_project(self) -> None:
        request = cluster_pb2.RemoveProjectRequest(project=self._project, remove_volumes=True)
        request.write.request_id = id_bytes(self._environment.ids.new())
        await self._context.api.app.writer.commit_or_dry_run(
            request,
            lambda view, call: removal.draft_removal(
                view, self._project, self._context.fence, call
            ),
        )

    async def _remove_images(self, node_id: NodeId) -> None:
        environment = self._environment
        ask = partial(ask_node, environment.relays, node_id)
        with log_failure(environment.log, "preview's images stay", DrayError, node_id=node_id):
            parts = await ask(OpenRelay(storage=StorageQuery()), StorageAnswer, _NODE_TIMEOUT_S)
            images = [image for part in parts for image in part.images]
            names = await asyncio.to_thread(
                removal.list_image_names, environment.mirror.snapshot, self._project, images
            )
            request = OpenRelay(remove_storage=StorageRemoval(tuple(names)))
            for result in await ask(request, StorageRemoved, _NODE_TIMEOUT_S) if names else ():
                if result.problem:
                    raise Unavailable(f"{result.name}: {result.problem}")
            self._clean_nodes.add(node_id)


def _build_event(sync: SyncRecord, outcome: str, text: str) -> EventDraft:
    return EventDraft(EventKind.PROJECT, EventLevel.INFO, sync.project, text, f"preview {outcome}")


async def _commit(
    context: SyncContext,
    snapshot: Snapshot,
    read_key: str,
    operations: Sequence[Operation],
    events: Sequence[EventDraft] = (),
) -> bool:
    """Write unless these keys or `read_key` have changed, and wait until the mirror shows it."""
    environment = context.api.environment
    store, now_unix_s = environment.store, environment.clock.unix_s()
    revision = await commit_with_events(
        store, snapshot, context.fence, now_unix_s, operations, events, [read_key]
    )
    if revision is not None:
        await environment.mirror.wait_revision(revision)
    return revision is not None
