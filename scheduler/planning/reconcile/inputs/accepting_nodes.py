"""Decides whether a node is schedulable; `placement` chooses among those that are."""

from __future__ import annotations

from typing import Final

from dray.model import Availability, FaultKind, NodeCondition
from dray.names import NodeId
from dray.scheduler.planning.reconcile.damage import has_damaged_assignment
from dray.scheduler.planning.reconcile.inputs.observed import Observed
from dray.scheduler.store.core.snapshot import Snapshot

__all__ = ["accepts_new"]

_BLOCKING_FAULTS: Final = frozenset(
    {FaultKind.DISK_FULL, FaultKind.INODES_LOW, FaultKind.DOCKER_AWAY}
)


def accepts_new(snapshot: Snapshot, observed: Observed, node_id: NodeId) -> bool:
    """Return whether a node may get new tasks, by its condition, availability and faults."""
    record, node = snapshot.nodes.get(node_id), observed.nodes.get(node_id)
    return (
        record is not None
        and node is not None
        and record.availability is Availability.ACTIVE
        and node.condition is NodeCondition.READY
        and not node.is_leaving
        and not node.unread
        and not has_damaged_assignment(snapshot, node_id)
        and not any(fault.kind in _BLOCKING_FAULTS for fault in node.faults)
    )
