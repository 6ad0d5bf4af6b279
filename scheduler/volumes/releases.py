"""Takes the snapshot from before a deployment, and puts it in place when a revert asks for it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.replication import ReplicaAction, ReplicaCommand, ReplicaReport
from dray.errors import DeadlineExceeded, DrayError, FailedPrecondition, Unavailable
from dray.model import EventKind, EventLevel
from dray.names import NodeId
from dray.scheduler.api.core.events import EventDraft
from dray.scheduler.store.core.keys import project_key
from dray.scheduler.volumes.core import releases
from dray.scheduler.volumes.core.groups import VolumeGroup
from dray.scheduler.volumes.core.nodes import ClusterView
from dray.scheduler.volumes.core.snapshots import RELEASE_PREFIX, find_in_report
from dray.scheduler.volumes.operations import STOP_MARGIN_S, Operations
from dray.scheduler.volumes.term import Change, Term
from dray.views import SnapshotProjectResponse

__all__ = [
    "FOLLOW_UP_TIMEOUT_S",
    "SNAPSHOT_TIMEOUT_S",
    "finish_revert",
    "inspect_groups",
    "resume_revert",
    "snapshot_project",
]

SNAPSHOT_TIMEOUT_S: Final = 5.0  # a deployment waits for it
FOLLOW_UP_TIMEOUT_S: Final = 1.0  # for pruning, or for the event of a failure
RETRY_INTERVAL_S: Final = 5.0
KEPT_SUFFIX: Final = "before-revert"
_INSPECT_TIMEOUT_S: Final = 10.0
_POLL_INTERVAL_S: Final = 0.1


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
        if ids := releases.list_obsolete(find_in_report(report, volume.pin.volume), needed_id):
            command = ReplicaCommand(ReplicaAction.PRUNE, (volume.for_node,), remove_ids=ids)
            await term.execute(group.node_id, command)


def _require_node(view: ClusterView, group: VolumeGroup) -> None:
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


async def finish_revert(term: Term, group: VolumeGroup) -> list[str]:
    """Put the snapshots in place that a claimed group's pins name; return the kept volumes.

    Raises:
        DrayError: The volumes stay held, and the call may be repeated.
    """
    group, project = term.refresh(term.view(), group), group.key.project
    await _wait_until_stopped(term, group)
    kept: list[str] = []
    for volume in group.volumes:
        if volume.pin.is_reverting:
            snapshot_id = volume.state.reverting_to
            command = ReplicaCommand(
                ReplicaAction.CLONE,
                (volume.for_node,),
                snapshot_id,
                suffix=KEPT_SUFFIX,
                always_keeps=True,
            )
            report = await term.execute(group.node_id, command)
            kept += (f"{project}/{key}" for key in report.kept_volumes)

    def build(_: ClusterView, now: VolumeGroup) -> Change:
        text = "has its data from before the undone deployment again"
        text += f"; later writes are kept in {', '.join(kept)}" if kept else ""
        names = (volume.display_name for volume in now.volumes if volume.pin.is_reverting)
        level = EventLevel.WARNING
        events = [
            EventDraft(EventKind.VOLUME, level, name, f"volume {name} {text}", "volume reverted")
            for name in names
        ]
        return [v.with_state(replace(v.state, reverting_to="")) for v in now.volumes], events

    await term.commit(group, build)
    return kept


async def _wait_until_stopped(term: Term, group: VolumeGroup) -> None:
    view, project = term.view(), group.key.project
    graces = (
        record.spec.task.container.stop_grace_s
        for key, record in view.snapshot.services.items()
        if key.project == project
    )
    deadline_s = term.clock.monotonic_s() + 2 * max(graces, default=0.0) + STOP_MARGIN_S
    while service := releases.find_blocking_service(view := term.view(), group):
        if view.is_lost(group.node_id):
            raise FailedPrecondition(f"{view.name_of(group.node_id)} is down")
        if term.clock.monotonic_s() > deadline_s:
            raise DeadlineExceeded(f"{project}/{service} has not stopped")
        await term.clock.sleep(_POLL_INTERVAL_S)


async def resume_revert(operations: Operations, group: VolumeGroup) -> None:
    """Finish a revert whose call has ended; a failure becomes the group's problem."""
    try:
        await finish_revert(operations.term, group)
    except DrayError as error:
        health = operations.health_of(group)
        health.operation_problem = f"its data is not reverted yet: {error}"
        health.operation_due_at_s = operations.term.clock.monotonic_s() + RETRY_INTERVAL_S
