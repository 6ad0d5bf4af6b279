"""Answers what replication needs to know about nodes: who is up, and who can run a group."""

from __future__ import annotations

from dataclasses import dataclass, field

from dray.machine.core.capabilities import Use, find_gaps
from dray.model import Availability, NodeCondition
from dray.names import NodeId
from dray.scheduler.planning.placement.columns.room import MEMORY
from dray.scheduler.planning.placement.eligibility import ineligibility_reason
from dray.scheduler.planning.placement.needs import find_need
from dray.scheduler.planning.reconcile.data.copies import is_node_lost
from dray.scheduler.planning.reconcile.data.member_sets import list_member_pins
from dray.scheduler.planning.reconcile.inputs.observed import ObservedState
from dray.scheduler.planning.reconcile.inputs.planning_context import not_ready_reason
from dray.scheduler.planning.replication.groups import VolumeGroup, list_companions
from dray.scheduler.planning.replication.trial_placement import (
    TrialPlacement,
    list_sidecars,
    list_slots,
)
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.store.core.planner_time import PlannerTime
from dray.scheduler.store.core.snapshot import Snapshot


@dataclass(frozen=True, slots=True)
class ReplicationView:
    """The store and the nodes' reports at one moment of the wall clock."""

    snapshot: Snapshot
    observed: ObservedState
    now_unix_s: float
    trials: TrialPlacement = field(default_factory=TrialPlacement, compare=False)
    columns: ClusterViewBuilder = field(default_factory=ClusterViewBuilder, compare=False)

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
        return max(0.0, self.seconds_since(node.condition_since_unix_s)) if node else 0.0

    def seconds_since(self, observed_unix_s: PlannerTime) -> float:
        """Return the age of an observed time, which a step of the wall clock does not change."""
        return self.observed.wall_clock.to_planner_time(self.now_unix_s) - observed_unix_s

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

    def is_shutting_down(self, node_id: NodeId) -> bool:
        """Return whether a node waits for a handover, because its host shuts down."""
        node = self.observed.nodes.get(node_id)
        return node is not None and node.is_shutting_down

    def explain_gap(self, node_id: NodeId, use: Use) -> str:
        """Return the programs or kernel features that a node lacks for a use; empty: none known."""
        node = self.observed.nodes.get(node_id)
        if node is None or node.info is None:
            return ""
        gaps = find_gaps(node.info.missing_capabilities, node.info.os_ids, [use])
        return next((gap.describe(self.name_of(node_id)) for gap in gaps), "")

    def explain_ineligible(self, group: VolumeGroup, node_id: NodeId) -> str:
        """Return the placement rule that keeps a group's services off a node; empty: none known."""
        record, node = self.snapshot.nodes.get(node_id), self.observed.nodes.get(node_id)
        if record is None or node is None or node.info is None:
            return ""
        for key, spec in group.services.items():
            if reason := ineligibility_reason(spec, record, node.info, has_task=False):
                return f"{record.name} {reason} of {key.project}/{key.service}"
        return ""

    def find_full_nodes(self, group: VolumeGroup) -> set[NodeId]:
        """Return the nodes that have no room for a group's services and their companions."""
        snapshot = self.snapshot
        view = self.columns.current_view(snapshot, self.observed)
        needed_bytes = sum(
            spec.mode.replicas * find_need(snapshot, key, spec).memory_bytes
            for key, spec in (group.running_services | list_companions(snapshot, group)).items()
        )
        is_full = view.is_under_pressure | (view.room[:, MEMORY] < needed_bytes)
        return {view.nodes[row].node_id for row in is_full.nonzero()[0].tolist()}

    def explain_unavailable(self, node_id: NodeId) -> str:
        """Return why a node takes no tasks now; empty: it does."""
        record, name = self.snapshot.nodes.get(node_id), self.name_of(node_id)
        if record is None:
            return "its node was removed"
        if record.availability is not Availability.ACTIVE:
            return f"{name} is {'drained' if self.is_drained(node_id) else 'paused'}"
        if reason := not_ready_reason(self.snapshot, self.observed, node_id):
            return f"{name} takes no tasks: {reason}"
        return ""

    def explain_unsuitable(
        self, group: VolumeGroup, node_id: NodeId, *, with_sidecars: bool = True
    ) -> str:
        """Return why a group's services could not start on a node now; empty: they could.

        A failover goes without `with_sidecars`: a database without its exporter beats none.
        """
        return (
            self.explain_unavailable(node_id)
            or self.explain_misfit(group, node_id, with_sidecars=with_sidecars)
            or (self._explain_pinned_sidecar(group, node_id) if with_sidecars else "")
        )

    def explain_misfit(
        self, group: VolumeGroup, node_id: NodeId, *, with_sidecars: bool = True
    ) -> str:
        """Return why placement would refuse a group even if a node were ready; empty: it fits."""
        snapshot, services = self.snapshot, group.running_services
        sidecars = list_sidecars(snapshot, services) if with_sidecars else ()
        return self.explain_ineligible(group, node_id) or self.trials.explain_refusal(
            snapshot, self.observed.nodes, list_slots(snapshot, (*services, *sidecars)), node_id
        )

    def _explain_pinned_sidecar(self, group: VolumeGroup, node_id: NodeId) -> str:
        for slot in list_slots(self.snapshot, list_sidecars(self.snapshot, group.running_services)):
            for pin in list_member_pins(self.snapshot, slot):
                if pin.node_id != node_id:
                    name = f"{slot.project}/{slot.service}"
                    return (
                        f"the sidecar {name} needs {pin.volume} on {self.name_of(pin.node_id)}; "
                        f"run `dray stop {name}` first"
                    )
        return ""


def is_essential_manager(snapshot: Snapshot, node_id: NodeId) -> bool:
    """Return whether there can be no leader without a node, even if all others are up."""
    if (record := snapshot.nodes.get(node_id)) is None or not record.is_manager:
        return False
    manager_count = sum(node.is_manager for node in snapshot.nodes.values())
    return manager_count - 1 < count_needed_managers(snapshot)


def count_needed_managers(snapshot: Snapshot) -> int:
    """Return how many managers a leader needs; with an external etcd, any one can lead."""
    is_etcd_managed = any(record.store_signer for record in snapshot.schedulers.values())
    manager_count = sum(record.is_manager for record in snapshot.nodes.values())
    return manager_count // 2 + 1 if is_etcd_managed else 1
