"""Decides where the volumes of a node go before a planned stop, and what a shutdown waits for.

A handover consists of ordinary moves, one for each group of volumes. The moves of one project are
stored in one commit and stop their services at the same time, so the project pauses once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from dray.errors import DrayError
from dray.machine.core.capabilities import Use
from dray.model import JOB_KINDS, AttemptReport, AttemptState, SlotKey
from dray.names import NodeId
from dray.scheduler.features.volumes.core.intents import list_destinations
from dray.scheduler.features.volumes.core.operations import Kind
from dray.scheduler.planning.reconcile.data.handovers import follows_handover
from dray.scheduler.planning.reconcile.data.member_sets import list_peer_nodes
from dray.scheduler.planning.replication.drains import explain_immovable, list_drain_targets
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.planning.replication.trial_placement import list_slots
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey

BEGIN_TIMEOUT_S: Final = 10.0  # for the nodes with the replicas to reach a new leader
START_TIMEOUT_S: Final = 60.0  # after the last move, for the services to start on their new node


def is_handover_due(view: ReplicationView, group: VolumeGroup) -> bool:
    """Return whether a group should leave its node, which is drained or shuts down."""
    if view.is_drained(group.node_id):
        return not group.holders or bool(list_drain_targets(view.snapshot, group))
    if not view.is_shutting_down(group.node_id) or explain_immovable(group):
        return False
    # A member of a set waits for its node, because its peers serve meanwhile.
    has_replica = not all(map(view.is_lost, group.holders))
    return has_replica and not _is_member(view.snapshot, group)


def _is_member(snapshot: Snapshot, group: VolumeGroup) -> bool:
    return any(list_peer_nodes(snapshot, key) for key in group.services)


def choose_destinations(
    view: ReplicationView,
    groups: Sequence[VolumeGroup],
    synced: Mapping[VolumeKey, Collection[NodeId]],
    *,
    holders_only: bool = False,
) -> dict[VolumeKey, NodeId | DrayError]:
    """Return the new node of each of a project's groups, or why the group cannot move.

    The groups stay together if they can. During a rolling reboot they prefer a node that will not
    reboot later, even one without a replica, so that they move only once.

    Args:
        synced: By group, the holders whose last round succeeded.
        holders_only: A node without a replica is not considered.
    """
    outcomes: dict[VolumeKey, NodeId | DrayError] = {}
    options: dict[VolumeKey, list[NodeId]] = {}
    reboot = view.snapshot.reboot
    awaiting_reboot = set(reboot.pending_node_ids if reboot and reboot.is_running else ())
    for group in groups:
        try:
            holders = list_destinations(view, group, None, synced[group.key])
        except DrayError as error:
            outcomes[group.key] = error
            continue
        lasting = [node for node in holders if node not in awaiting_reboot]
        if not lasting and not holders_only:
            lasting = _list_other_nodes(view, group, awaiting_reboot)
        options[group.key] = lasting or holders
    # Among nodes that suit equally many groups, the first group's order decides for all.
    ranking = Counter(node for nodes in options.values() for node in nodes).most_common()
    for key, nodes in options.items():
        outcomes[key] = next(node for node, _ in ranking if node in nodes)
    return outcomes


def _list_other_nodes(
    view: ReplicationView, group: VolumeGroup, excluded: Collection[NodeId]
) -> list[NodeId]:
    """Return the nodes in a group's zone that could run it after receiving all of its data."""
    if _is_member(view.snapshot, group) or view.is_shutting_down(group.node_id):
        return []
    unwanted = {*excluded, *view.find_full_nodes(group)}
    return [
        node
        for node in sorted(view.snapshot.nodes.keys() - unwanted, key=view.name_of)
        if view.zone_of(node) == view.zone_of(group.node_id)
        if not (view.explain_gap(node, Use.REPLICATION) or view.explain_unsuitable(group, node))
    ]


def is_moving(group: VolumeGroup) -> bool:
    """Return whether a move of a group is in progress."""
    operation = group.volumes[0].pin.running_operation
    return operation is not None and operation.kind == Kind.MOVE


def must_delay_shutdown(
    view: ReplicationView, groups: Sequence[VolumeGroup], waited_s: float
) -> bool:
    """Return whether a group of a node that shuts down is moving, or may still begin to."""
    return any(
        is_moving(group) or (waited_s < BEGIN_TIMEOUT_S and is_handover_due(view, group))
        for group in groups
    )


def have_services_arrived(
    view: ReplicationView, moved: Sequence[VolumeGroup], node_id: NodeId
) -> bool:
    """Return whether the moved groups serve again, and the tasks that follow them have left.

    The host must not go down earlier: it may have the only copy of an image, or complete a quorum.
    """
    snapshot, node = view.snapshot, view.observed.nodes[node_id]
    assignment = snapshot.assignments.get(node_id)
    for task in assignment.tasks if assignment else ():
        record = snapshot.services.get(task.slot.service_key)
        if record is None or record.spec.mode.kind in JOB_KINDS:
            continue
        is_serving = view.observed.is_task_serving(node_id, task.task_id)
        if is_serving and follows_handover(snapshot, node_id, node, task.slot):
            return False
    return not list_absent_slots(view, moved, ignored_node_id=node_id)


def list_absent_slots(
    view: ReplicationView, groups: Sequence[VolumeGroup], ignored_node_id: NodeId | None = None
) -> set[SlotKey]:
    """Return the slots of some groups that have yet to serve."""
    snapshot = view.snapshot
    absent = set(list_slots(snapshot, [key for group in groups for key in group.running_services]))
    for node_id, assignment in snapshot.assignments.items():
        for task in assignment.tasks if node_id != ignored_node_id else ():
            attempt = view.observed.attempts.get(task.task_id)
            has_exited = attempt is not None and _has_exited_for_good(attempt)
            if has_exited or view.observed.is_task_serving(node_id, task.task_id):
                absent.discard(task.slot)
    return absent


def _has_exited_for_good(attempt: AttemptReport) -> bool:
    has_failed = attempt.state is AttemptState.FAILED and not attempt.next_attempt_unix_s
    return has_failed or attempt.state is AttemptState.COMPLETED
