"""Decides whether a node is schedulable; `placement` chooses among those that are."""

from __future__ import annotations

from typing import Final

from dray.model import Availability, FaultKind, NodeCondition
from dray.names import NodeId
from dray.scheduler.planning.reconcile.damage import has_corrupt_assignment
from dray.scheduler.planning.reconcile.inputs.observed import ObservedState
from dray.scheduler.store.core.snapshot import Snapshot

__all__ = ["is_node_schedulable", "not_ready_reason"]

_REASON_BY_CONDITION: Final = {
    NodeCondition.ISOLATED: "no other node can reach it",
    NodeCondition.UNREACHABLE: "the leader cannot reach it",
    NodeCondition.STALLED: "it does not respond",
    NodeCondition.AGENT_DOWN: "its dray daemon is not running",
    NodeCondition.DOWN: "it is down",
    NodeCondition.UNKNOWN: "it is not connected to the leader",
}
_REASON_BY_BLOCKING_FAULT: Final = {
    FaultKind.DISK_FULL: "its disk is full",
    FaultKind.INODES_LOW: "its disk is running out of inodes",
    FaultKind.DOCKER_AWAY: "its Docker Engine does not respond",
}


def is_node_schedulable(snapshot: Snapshot, observed: ObservedState, node_id: NodeId) -> bool:
    """Return whether a node may get new tasks, by its condition, availability and faults."""
    record = snapshot.nodes.get(node_id)
    is_active = record is not None and record.availability is Availability.ACTIVE
    return is_active and not not_ready_reason(snapshot, observed, node_id)


def not_ready_reason(snapshot: Snapshot, observed: ObservedState, node_id: NodeId) -> str:
    """Return why a node could not take new tasks even if it were active; empty: it could."""
    node = observed.nodes.get(node_id)
    if node is None:
        return _REASON_BY_CONDITION[NodeCondition.UNKNOWN]
    if node.condition is not NodeCondition.READY:
        return _REASON_BY_CONDITION[node.condition]
    if node.is_leaving:
        return "it is leaving the cluster"
    if node.unreadable_report_error:
        return "the leader cannot read its reports"
    if has_corrupt_assignment(snapshot, node_id):
        return "its stored assignment cannot be read"
    for fault in node.faults:
        if reason := _REASON_BY_BLOCKING_FAULT.get(fault.kind):
            return reason
    return ""
