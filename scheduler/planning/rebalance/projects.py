"""Describes the groups of running projects for rebalancing and relief."""

from __future__ import annotations

from dray.model import TERMINAL_ATTEMPT_STATES, RebalanceMode, ServiceKey
from dray.names import NodeId
from dray.scheduler.planning.placement import PlacementView
from dray.scheduler.planning.placement.columns.request import ProjectMember, ProjectTie
from dray.scheduler.planning.placement.needs import find_need
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.reconcile.data.project_groups import (
    list_project_groups,
    list_service_pins,
)
from dray.scheduler.store.core.records import RebalancingRecord
from dray.scheduler.store.core.snapshot import Snapshot


def list_running_ties(
    snapshot: Snapshot, observed: ObservedState, view: PlacementView
) -> list[ProjectTie]:
    """Return each project's members with their nodes in a view, except those that have exited."""
    groups, ties = list_project_groups(snapshot), []
    exited = {
        task.slot.service_key
        for assignment in (snapshot.assignments.values() if groups else ())
        for task in assignment.tasks
        if (attempt := observed.attempts.get(task.task_id)) and not task.stop
        if attempt.state in TERMINAL_ATTEMPT_STATES and not attempt.next_attempt_unix_s
    }
    for group in groups:
        members = []
        for key, spec in group.specs.items():
            pins = list_service_pins(snapshot, key)
            nodes = [pin.node_id for pin in pins] or sorted(view.replica_counts.get(key, ()))
            if nodes and nodes[0] in view.row_by_node_id and key not in exited:
                need = find_need(snapshot, key, spec)
                members.append(ProjectMember(key, spec, need, nodes[0], bool(pins)))
        anchors = {pin.node_id for key in group.anchors for pin in list_service_pins(snapshot, key)}
        data_nodes = frozenset(node_id for node_id in anchors if node_id in view.row_by_node_id)
        ties.append(ProjectTie(tuple(members), group.weigh_link, data_nodes))
    return ties


def find_returning_members(snapshot: Snapshot) -> dict[ServiceKey, NodeId]:
    """Return the members that move back to their data unasked, now that its node has returned.

    Otherwise each reboot of that node would split the project for good. This concerns only members
    that are known to be connected to the data, and whose mode of rebalancing is the default.
    """
    general = (snapshot.rebalancing or RebalancingRecord()).settings.mode
    known_nodes = set(snapshot.moves.node_ids if snapshot.moves else snapshot.nodes)
    returning = {}
    for group in list_project_groups(snapshot):
        homes = {
            key: pin.node_id for key in group.specs for pin in list_service_pins(snapshot, key)
        }
        for owner, node_id in homes.items():
            for key in () if node_id in known_nodes else group.list_connected(owner):
                mode = group.specs[key].dray.rebalance or general
                if key not in homes and mode is RebalanceMode.SUGGEST:
                    returning[key] = node_id
    return returning
