"""Answers what replication needs to know about nodes: who is up, and who can run a group."""

from __future__ import annotations

from dataclasses import dataclass

from dray.model import Availability, NodeCondition
from dray.names import NodeId
from dray.scheduler.planning.placement.eligibility import ineligibility_reason
from dray.scheduler.planning.reconcile.data.copies import is_node_lost
from dray.scheduler.planning.reconcile.inputs.observed import ObservedState
from dray.scheduler.planning.reconcile.inputs.planning_context import not_ready_reason
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.store.core.snapshot import Snapshot


@dataclass(frozen=True, slots=True)
class ReplicationView:
    """The store and the nodes' reports at one moment."""

    snapshot: Snapshot
    observed: ObservedState
    now_unix_s: float

    def name_of(self, node_id: NodeId) -> str:
        """Return a node's name, or its id if it was removed."""
        record = self.snapshot.nodes.get(node_id)
        return record.name if record else node_id

    def zone_of(self, node_id: NodeId) -> str:
        """Return a node's zone; empty: it has none."""
        record = self.snapshot.nodes.get(node_id)
        return record.zone if record else ""

    def condition_of(self, node_id: NodeId) -> NodeCondition:
        """Return a node's condition; a removed one is down."""
        if node_id not in self.snapshot.nodes:
            return NodeCondition.DOWN
        node = self.observed.nodes.get(node_id)
        return node.condition if node else NodeCondition.UNKNOWN

    def seconds_in_condition(self, node_id: NodeId) -> float:
        """Return how long a node has had its condition, as far as this leader knows."""
        node = self.observed.nodes.get(node_id)
        return max(0.0, self.now_unix_s - node.condition_since_unix_s) if node else 0.0

    def boot_number_of(self, node_id: NodeId) -> int:
        """Return a number that changes when a node's daemon restarts; 0: unknown."""
        node = self.observed.nodes.get(node_id)
        return node.info.life if node and node.info else 0

    def is_connected(self, node_id: NodeId) -> bool:
        """Return whether the leader can send commands to a node."""
        return self.condition_of(node_id) in (NodeCondition.READY, NodeCondition.ISOLATED)

    def is_lost(self, node_id: NodeId) -> bool:
        """Return whether a node is down or was removed."""
        return is_node_lost(self.snapshot, self.observed.nodes, node_id)

    def is_drained(self, node_id: NodeId) -> bool:
        """Return whether a node must be emptied."""
        record, node = self.snapshot.nodes.get(node_id), self.observed.nodes.get(node_id)
        is_asked = record is not None and record.availability is Availability.DRAIN
        return is_asked or (node is not None and node.is_leaving)

    def explain_ineligible(self, group: VolumeGroup, node_id: NodeId) -> str:
        """Return the placement rule that keeps a group's services off a node; empty: none known."""
        record, node = self.snapshot.nodes.get(node_id), self.observed.nodes.get(node_id)
        if record is None or node is None or node.info is None:
            return ""
        for key, spec in group.services.items():
            if reason := ineligibility_reason(spec, record, node.info, has_task=False):
                return f"{record.name} {reason} of {key.project}/{key.service}"
        return ""

    def explain_unsuitable(self, group: VolumeGroup, node_id: NodeId) -> str:
        """Return why a group's services could not start on a node now; empty: they could."""
        record, name = self.snapshot.nodes.get(node_id), self.name_of(node_id)
        if record is None:
            return "its node was removed"
        if record.availability is not Availability.ACTIVE:
            return f"{name} is {'drained' if self.is_drained(node_id) else 'paused'}"
        if reason := not_ready_reason(self.snapshot, self.observed, node_id):
            return f"{name} takes no tasks: {reason}"
        if reason := self.explain_ineligible(group, node_id):
            return reason
        return "" if self._has_capacity(group, node_id) else f"{name} lacks free CPU or memory"

    def _has_capacity(self, group: VolumeGroup, node_id: NodeId) -> bool:
        info, assignment = self.observed.nodes[node_id].info, self.snapshot.assignments.get(node_id)
        wanted = [
            (spec.task.reservations, spec.mode.replicas)
            for spec in group.services.values()
            if not spec.dray.schedule
        ]
        if info is None or not any(r.cpu_millis or r.memory_bytes for r, _ in wanted):
            return True
        for task in assignment.tasks if assignment else ():
            record = self.snapshot.service_revision(task.slot.service_key, task.service_revision)
            if record is not None and task.slot.service_key not in group.services:
                wanted.append((record.spec.task.reservations, 1))
        return (
            sum(r.cpu_millis * count for r, count in wanted) <= info.capacity.cpu_millis
            and sum(r.memory_bytes * count for r, count in wanted) <= info.capacity.memory_bytes
        )
