"""Tells users which replicated volumes a drain moves; the planner does not know of these moves."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from dray.names import NodeId
from dray.scheduler.planning.reconcile.data.member_sets import list_peer_nodes
from dray.scheduler.planning.replication.groups import VolumeGroup, list_group_tasks, list_groups
from dray.scheduler.planning.replication.layers import find_layer_refusal
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.planning.replication.remains import list_anonymous_paths
from dray.scheduler.planning.replication.trial_placement import list_sidecars, list_slots
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.volume_records import AnonymousPath
from dray.views import PlannedAction, PlannedActionKind


def list_drain_moves(view: ReplicationView) -> Iterator[PlannedAction]:
    """Yield the moves of the tasks that leave drained nodes together with their volumes."""
    for group in list_groups(view.snapshot):
        if not (view.is_drained(group.node_id) and view.is_connected(group.node_id)):
            continue
        holders = list_drain_targets(view.snapshot, group)
        targets = [node for node in holders if not view.explain_unsuitable(group, node)]
        if not targets or explain_immovable(group) or explain_caches(group):
            continue
        if find_layer_refusal(view.snapshot, view.observed.nodes, group.keys):
            continue
        names = view.name_of(group.node_id), view.name_of(targets[0])
        for task in list_group_tasks(view.snapshot, group):
            reason = "its node is drained; it pauses while its volumes move"
            yield PlannedAction(PlannedActionKind.MOVE, task.slot, *names, reason)
        for slot in list_slots(view.snapshot, list_sidecars(view.snapshot, group.running_services)):
            reason = "it follows the service whose namespace it shares"
            yield PlannedAction(PlannedActionKind.MOVE, slot, *names, reason)


def list_movable_volumes(
    snapshot: Snapshot, node_id: NodeId, *, is_leaving: bool = False
) -> tuple[str, ...]:
    """Return the volumes that a drain of a node has yet to move.

    With `is_leaving`, also those of members that a drain leaves, and a user has to move.
    """
    return tuple(
        volume.display_name
        for group in list_groups(snapshot)
        if group.node_id == node_id
        and (group.holders if is_leaving else list_drain_targets(snapshot, group))
        and not (explain_immovable(group) or explain_caches(group))
        for volume in group.volumes
    )


def list_drain_targets(snapshot: Snapshot, group: VolumeGroup) -> list[NodeId]:
    """Return the holders that a group may move to: a member stays rather than join its peers."""
    peers = [node for key in group.services for node in list_peer_nodes(snapshot, key)]
    return [node for node in group.holders if peers.count(node) <= peers.count(group.node_id)]


def explain_immovable(group: VolumeGroup) -> str:
    """Return why a group's services cannot run on any other node; empty: they can."""
    if not group.unreplicated_data:
        return explain_anonymous_data(group)
    return f"its services also need {', '.join(group.unreplicated_data[:5])}, without a replica"


def explain_caches(group: VolumeGroup) -> str:
    """Return the anonymous volumes that only a user's own move may leave behind; empty: none."""
    paths = list_anonymous_paths(group, of_caches=True)
    if not paths:
        return ""
    return (
        f"the files in {_name_paths(paths)} are in an anonymous volume, which has no replica; to "
        f"go on without them, run `dray volume move {group.volumes[0].display_name} NODE`"
    )


def _name_paths(paths: Sequence[AnonymousPath]) -> str:
    return ", ".join(f"{item.path} of {item.project}/{item.service}" for item in paths[:3])


def explain_anonymous_data(group: VolumeGroup, view: ReplicationView | None = None) -> str:
    """Return the anonymous volumes that would start empty on another node; empty: none."""
    paths = list_anonymous_paths(group, view)
    if not paths:
        return ""
    places = _name_paths(paths)
    return (
        f"the files in {places} are in an anonymous volume, which has no replica; copy them to a "
        "replicated volume and mount it at exactly that path, or mount a tmpfs there if they may "
        "be lost"
    )
