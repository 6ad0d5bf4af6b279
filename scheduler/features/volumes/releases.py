"""Takes the snapshot from before a deployment, which a revert can return to."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final

from dray.cluster.replication import ReplicaAction, ReplicaCommand, ReplicaReport
from dray.errors import DrayError, FailedPrecondition, Unavailable
from dray.images import abbreviate_digests, is_sent
from dray.model import EventKind, EventLevel, ServiceKey
from dray.names import NodeId
from dray.scheduler.features.volumes.core import releases
from dray.scheduler.features.volumes.core.snapshots import RELEASE_PREFIX, find_in_report
from dray.scheduler.features.volumes.term import Term
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.keys import project_key
from dray.views import ImageLookup, ServiceChange, SnapshotProjectResponse

SNAPSHOT_TIMEOUT_S: Final = 5.0  # a deployment waits for it
FOLLOW_UP_TIMEOUT_S: Final = 1.0  # for pruning, or for the event of a failure
_INSPECT_TIMEOUT_S: Final = 10.0


async def snapshot_project(term: Term, project: str) -> SnapshotProjectResponse:
    """Take a snapshot of each group of a project, and remove old ones.

    One that fails has no id, since a node may still complete it after the migration has begun.
    """
    snapshot = term.view().snapshot
    groups = releases.list_project_groups(term.list_groups(snapshot), project)
    if not groups:
        return SnapshotProjectResponse()
    revision = snapshot.mod_revisions.get(project_key(project), 0)
    snapshot_id = f"{RELEASE_PREFIX}-{revision}-{term.environment.random_bytes(6).hex()}"
    results = await asyncio.gather(*(_take(term, group, snapshot_id) for group in groups))
    problem = next((result for result in results if isinstance(result, str)), "")
    with contextlib.suppress(DrayError, TimeoutError):  # the next deployment prunes again
        async with asyncio.timeout(FOLLOW_UP_TIMEOUT_S):
            if problem:
                text = f"project {project} has no snapshot from before this deployment: {problem}"
                level = EventLevel.WARNING
                await term.emit(
                    [EventDraft(EventKind.VOLUME, level, project, text, "snapshot failed")]
                )
            for group, result in zip(groups, results, strict=True):
                if isinstance(result, ReplicaReport):
                    await _prune(term, group, result)
    return SnapshotProjectResponse(snapshot_id="" if problem else snapshot_id, problem=problem)


async def _take(term: Term, group: VolumeGroup, snapshot_id: str) -> ReplicaReport | str:
    """Return the node's report after a snapshot, or why that failed."""
    if any(volume.pin.is_reverting for volume in group.volumes):
        return f"{group.display_name} is being reverted"
    volumes = tuple(volume.for_node for volume in group.replicated)
    try:
        async with asyncio.timeout(SNAPSHOT_TIMEOUT_S):
            _require_node(term.view(), group)
            command = ReplicaCommand(ReplicaAction.SNAPSHOT, volumes, snapshot_id)
            return await term.execute(group.node_id, command)
    except TimeoutError:
        return f"that of {group.display_name} took more than {SNAPSHOT_TIMEOUT_S:g} s"
    except DrayError as error:
        return error.message


async def _prune(term: Term, group: VolumeGroup, report: ReplicaReport) -> None:
    for volume in group.replicated:
        view = term.view()
        term.refresh(view, group)  # it fails if a revert has begun, which needs its snapshot
        needed_id = releases.get_undo_snapshot_id(view.snapshot, group.key.project)
        last_id = releases.get_last_snapshot_id(view.snapshot, group.key.project)
        stored = find_in_report(report, volume.pin.volume)
        if ids := releases.list_obsolete(stored, needed_id, last_id):
            command = ReplicaCommand(ReplicaAction.PRUNE, (volume.for_node,), remove_ids=ids)
            await term.execute(group.node_id, command)


def _require_node(view: ReplicationView, group: VolumeGroup) -> None:
    if not view.is_connected(group.node_id):
        raise Unavailable(
            f"{group.display_name} is on {view.name_of(group.node_id)}, which does not respond",
            hint="see `dray node ls`",
        )


async def inspect_groups(term: Term, groups: Sequence[VolumeGroup]) -> dict[NodeId, ReplicaReport]:
    """Return what the nodes of these groups have of their volumes."""
    reports = {}
    for group in groups:
        _require_node(term.view(), group)
    for node_id in {group.node_id for group in groups}:
        volumes = tuple(v.for_node for g in groups if g.node_id == node_id for v in g.volumes)
        command = ReplicaCommand(ReplicaAction.INSPECT, volumes)
        reports[node_id] = await term.execute(node_id, command, _INSPECT_TIMEOUT_S)
    return reports


async def require_built_images(term: Term, project: str, changes: Sequence[ServiceChange]) -> None:
    """Refuse a revert with data to a built image that is gone: it could not be rolled back.

    A revert is often urgent, so it goes ahead if a node that may have the image does not respond.

    Raises:
        FailedPrecondition: Every connected node has responded that it lacks an image.
    """
    view = term.view()
    restored = {
        (ServiceKey(project, service.service), change.after)
        for service in changes
        for change in service.changes
        if change.path in ("image", "image.digest")
    }
    names = {
        (key, reference): record.local_image_names
        for record in view.snapshot.revisions.values()
        for key, image in restored
        if key == ServiceKey(record.project, record.spec.name)
        and is_sent(reference := record.spec.pinned_image.reference)
        and image in (reference, abbreviate_digests(record.spec.image_content))
    }
    nodes = list(filter(view.is_connected, view.snapshot.nodes))
    for (key, reference), local_names in sorted(names.items()):
        lookups = list(map(ImageLookup, local_names))
        queries = (term.images.find_image_id(node_id, lookups) for node_id in nodes)
        if not any(await asyncio.gather(*queries, return_exceptions=True)):
            raise FailedPrecondition(
                f"no ready node has {reference}, the built image of {project}/{key.service}; "
                "nothing was changed",
                hint="check out that release's source and run `dray up --build`",
            )
