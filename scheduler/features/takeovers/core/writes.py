"""Drafts the writes that begin a takeover, return its project to Compose, and close it."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.errors import AlreadyExists, FailedPrecondition, NotFound, ResourceExhausted
from dray.model import NodeRecord, StoreRevision
from dray.names import check_project_name
from dray.scheduler.commands.core import projects
from dray.scheduler.commands.core.draft import Draft, WriteContext, add_pins
from dray.scheduler.commands.core.long_operations import LongOperation, check_may_start
from dray.scheduler.features.takeovers.core.progress import find_closing_reason
from dray.scheduler.planning.reconcile.data.copies import pin_volume_to_node
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import takeover_key
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.scheduler.store.interface import Compare, CompareField, Put
from dray.views import EndTakeoverResponse, Takeover, TakeoverPhase

RECORD_BYTES_MAX: Final = 300_000  # it shares a transaction with the project's record


def check_importable(snapshot: Snapshot, project: str, node: NodeRecord) -> tuple[Compare, ...]:
    """Raise unless a project may begin a takeover on a node; return the write's conditions."""
    takeover = snapshot.takeovers.get(project)
    if takeover is not None and (takeover.is_running or takeover.phase is TakeoverPhase.CLOSING):
        raise FailedPrecondition(
            f"the last import of {project} has not ended",
            hint=f"`dray import compose {project}` waits for it",
        )
    if _is_deployed(snapshot, project):
        raise AlreadyExists(
            f"the cluster has a project {project} already",
            hint=f"`dray down -p {project}` removes it, and keeps its data",
        )
    for pin in _list_pins(snapshot, project):
        if pin.node_id != node.node_id and pin.node_id in snapshot.nodes:
            raise FailedPrecondition(
                f"an earlier project {project} has left {pin.volume} on {pin.node_name}, so its "
                f"services would not use the data on {node.name}",
                hint=f"`dray volume failover {project} --from {node.name}` chooses the data on "
                f"{node.name}, and keeps the other copy",
            )
    return check_may_start(snapshot, LongOperation.IMPORT)


def _list_pins(snapshot: Snapshot, project: str) -> list[VolumePin]:
    pins = snapshot.volume_pins.values()
    return [pin for pin in pins if pin.project == project and not pin.is_removed]


def begin_takeover(
    takeover: Takeover, snapshot: Snapshot, wanted: projects.ApplyRequest, call: WriteContext
) -> Draft:
    """Draft the first apply of a project together with its takeover, which holds its tasks."""
    if takeover.node_id not in snapshot.nodes:
        raise NotFound(f"node {takeover.node} has been removed")
    conditions = check_importable(snapshot, takeover.project, snapshot.nodes[takeover.node_id])
    if (earlier := snapshot.takeovers.get(takeover.project)) and earlier.keeps_containers:
        # They were started by hand, and still lack their restart policies.
        policies = {c.container_id: c.restart_policy for c in earlier.containers}
        containers = (
            replace(c, restart_policy=policies.get(c.container_id, c.restart_policy))
            for c in takeover.containers
        )
        takeover = replace(takeover, containers=tuple(containers))
    takeover = replace(takeover, started_unix_s=call.now_unix_s, by=call.user)
    put = _build_put(takeover)
    if len(put.value) > RECORD_BYTES_MAX:
        raise ResourceExhausted(
            f"the containers of {takeover.project} have too many volumes and ports to be imported",
            hint="remove those that have exited, or scale the project down",
        )
    draft = projects.apply_project(snapshot, wanted, replace(call, extra_put=lambda _: put))
    draft = replace(draft, compares=(*draft.compares, *conditions))
    # Data that has left the cluster with its node continues in Compose's containers.
    returned = [
        pin_volume_to_node(
            snapshot, VolumeKey(pin.project, pin.volume), takeover.node_id, call.now_unix_s
        )
        for pin in _list_pins(snapshot, takeover.project)
        if pin.node_id not in snapshot.nodes
    ]
    return _with_takeover(snapshot, add_pins(snapshot, draft, returned), takeover)


def end_takeover(snapshot: Snapshot, project: str, call: WriteContext, *, is_undo: bool) -> Draft:
    """Draft a user's order to return a project to Compose, or to remove Compose's containers."""
    takeover = snapshot.takeovers.get(check_project_name(project))
    if takeover is None:
        raise NotFound(f"project {project} was not imported from `docker compose`")
    phase = takeover.phase
    if not is_undo:
        if takeover.is_running or phase is TakeoverPhase.RETURNED:
            raise FailedPrecondition(f"the import of {project} has not succeeded")
        if phase is TakeoverPhase.DONE:
            reason = "it was finished with --finish"
            takeover = replace(takeover, phase=TakeoverPhase.CLOSING, closing_reason=reason)
        return store_takeover(snapshot, takeover)
    if phase is TakeoverPhase.STOPPING and not takeover.problem:
        raise FailedPrecondition(
            f"the containers of {project} are being stopped", hint="try again in a moment"
        )
    if phase is TakeoverPhase.RETURNED and (
        not takeover.problem or _is_deployed(snapshot, project)
    ):
        raise FailedPrecondition(f"project {project} has returned to `docker compose` already")
    reason = takeover.closing_reason
    if phase in (TakeoverPhase.DONE, TakeoverPhase.RETURNED):
        reason = find_closing_reason(snapshot, takeover)
    if reason:
        raise FailedPrecondition(
            f"the import of {project} can no longer be undone: {reason}",
            hint="`dray volume cp` copies the current data out",
        )
    # The record of an old import would expire before anyone has read how its return ended.
    takeover = replace(takeover, problem="", started_unix_s=call.now_unix_s)
    return return_project(snapshot, takeover, call)


def return_project(snapshot: Snapshot, takeover: Takeover, call: WriteContext) -> Draft:
    """Draft the removal of a project, without its data, so that Compose's containers may start."""
    takeover = replace(takeover, phase=TakeoverPhase.RETURNING)
    if not _is_deployed(snapshot, takeover.project):
        return store_takeover(snapshot, takeover)
    call = replace(call, if_revision=None, extra_put=lambda _: _build_put(takeover))
    draft = projects.remove_project(snapshot, takeover.project, call, remove_volumes=False)
    return _with_takeover(snapshot, replace(draft, reply=EndTakeoverResponse()), takeover)


def store_takeover(snapshot: Snapshot, takeover: Takeover) -> Draft:
    """Draft the write of a takeover alone."""
    draft = Draft((), (_build_put(takeover),), snapshot, EndTakeoverResponse())
    return _with_takeover(snapshot, draft, takeover)


def _is_deployed(snapshot: Snapshot, project: str) -> bool:
    return (record := snapshot.projects.get(project)) is not None and not record.is_removing


def _build_put(takeover: Takeover) -> Put:
    return Put(takeover_key(takeover.project), encode(takeover))


def _with_takeover(snapshot: Snapshot, draft: Draft, takeover: Takeover) -> Draft:
    """Let a draft that writes a takeover hold only if the stored one has not changed."""
    key = takeover_key(takeover.project)
    revision = snapshot.mod_revisions.get(key, StoreRevision(0))
    takeovers = {**snapshot.takeovers, takeover.project: takeover}
    return replace(
        draft,
        compares=(*draft.compares, Compare(key, CompareField.MOD_REVISION, revision)),
        snapshot_after=replace(draft.snapshot_after, takeovers=takeovers),
    )
