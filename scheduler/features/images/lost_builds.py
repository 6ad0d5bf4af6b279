"""Finds the revisions whose built image no node or backup has, and refuses a revert to them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any, Final

from dray.api.v1 import cluster_pb2
from dray.convert import from_proto
from dray.errors import DrayError, FailedPrecondition
from dray.images import is_sent
from dray.model import NodeCondition, ServiceRecord, ServiceRevision
from dray.names import NodeId
from dray.scheduler.application.feature import Application
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.writer import DraftMaker
from dray.scheduler.nodes.images import ImagePuller
from dray.scheduler.state.environment import HandlerResult, SchedulerEnvironment
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ImageLookup, ListRevisionsResponse

SEARCH_TIMEOUT_S: Final = 2.0  # for all nodes together; a forwarded call has 3 s
LEADER_TIMEOUT_S: Final = 3.0
CONCURRENT_QUERIES_MAX: Final = 16
# A scheduler that asks the leader recognizes an incomplete search by this text.
UNKNOWN_BUILD_WARNING: Final = (
    "not all nodes could be asked for built images; a revision whose image is gone cannot start"
)


async def find_lost_builds(
    environment: SchedulerEnvironment, records: Sequence[ServiceRecord]
) -> list[ServiceRecord] | None:
    """Return the revisions whose build is on no node that is up and no target; None: unknown."""
    state, nodes = environment.leadership.leader_state(), environment.mirror.snapshot.nodes
    built = [record for record in records if is_sent(record.spec.pinned_image.reference)]
    lost = {ImageLookup(record.local_image_names[0]) for record in built}
    if not lost or not nodes:
        return []
    if state is None:
        return None
    observed = state.observed.nodes
    unasked = {
        n for n in nodes if n not in observed or observed[n].condition is not NodeCondition.DOWN
    }
    puller = ImagePuller(environment, ProjectContentStore(environment).read_credentials)

    async def ask(queue: Iterator[NodeId]) -> None:
        for node_id in queue:
            with contextlib.suppress(DrayError):  # it may have them
                lost.difference_update(await puller.find_images(node_id, list(lost)))
                unasked.remove(node_id)

    queue, is_certain = iter(sorted(unasked)), False
    with contextlib.suppress(TimeoutError, DrayError):  # the result is unknown
        async with asyncio.timeout(SEARCH_TIMEOUT_S):
            async with asyncio.TaskGroup() as group:
                for _ in range(CONCURRENT_QUERIES_MAX):
                    group.create_task(ask(queue))
            if lost and (backups := environment.transfers.images.backups) is not None:
                lost.difference_update(map(ImageLookup, await backups.list_names()))
            is_certain = not unasked
    if lost and not is_certain:
        return None
    return [record for record in built if ImageLookup(record.local_image_names[0]) in lost]


class _SearchNeededError(Exception):
    """Leaves a draft, which cannot wait for the nodes."""

    def __init__(self, records: Sequence[ServiceRecord]) -> None:
        self.records = records


async def commit_revert(
    app: Application,
    request: Any,
    draft_of: DraftMaker,
    commit: Callable[[DraftMaker], Awaitable[HandlerResult]],
) -> HandlerResult:
    """Commit a revert. It is often urgent, so it goes ahead unless a build is known to be gone.

    Raises:
        FailedPrecondition: No node has the built image of a revision that it restores.
    """
    lost: list[ServiceRecord] | None = None

    def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
        made = draft_of(snapshot, call)
        restored = list(_list_restored_builds(snapshot, made))
        if restored and lost is None:
            raise _SearchNeededError(restored)
        if record := next((record for record in lost or () if record in restored), None):
            name = f"{record.project}/{record.spec.name}"
            raise FailedPrecondition(
                f"no ready node has {record.spec.pinned_image.reference}, the built image of "
                f"revision {record.revision} of {name}; nothing was changed",
                hint=f"choose another revision from `dray history {name}`, or check out that "
                "release's source and run `dray up --build`",
            )
        return made

    try:
        return await commit(draft)
    except _SearchNeededError as needed:
        lost, is_certain = await _ask_leader(app, request, needed.records)
        result = await commit(draft)
        return result if is_certain else result.with_warnings([UNKNOWN_BUILD_WARNING])


def _list_restored_builds(snapshot: Snapshot, draft: Draft) -> Iterator[ServiceRecord]:
    """Yield the older revisions with a built image that a draft brings back."""
    for key, after in draft.snapshot_after.services.items():
        if key.project == draft.project and after != snapshot.services.get(key):
            older = snapshot.service_revision(key, ServiceRevision(after.reverted_from))
            if older is not None and is_sent(older.spec.pinned_image.reference):
                yield older


async def _ask_leader(
    app: Application, request: Any, records: Sequence[ServiceRecord]
) -> tuple[list[ServiceRecord], bool]:
    """Return the revisions whose build is gone, and whether the others are known to have theirs."""
    if app.environment.leadership.leader_state() is not None:
        found = await find_lost_builds(app.environment, records)
        return found or [], found is not None
    lost: list[ServiceRecord] = []
    is_certain = True
    try:
        for record in records:
            query = cluster_pb2.ListRevisionsRequest(
                header=request.header,
                project=record.project,
                service=record.spec.name,
                with_image_check=True,
            )
            message = await app.peers.call_leader("ListRevisions", query, LEADER_TIMEOUT_S)
            response = from_proto(message, ListRevisionsResponse)
            lost += [record] if record.revision in response.without_image else []
            is_certain &= UNKNOWN_BUILD_WARNING not in response.header.warnings
    except DrayError:  # writes must work without a leader
        is_certain = False
    return lost, is_certain
