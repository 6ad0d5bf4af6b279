"""Asks placement whether the tasks of some data could start on a node, before the data goes there.

The node is assumed to be ready and active: callers check that, since it changes much more often.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from functools import lru_cache
from itertools import groupby
from typing import Final

from dray.model import (
    AffinityTarget,
    Availability,
    NodeCondition,
    ServiceKey,
    ServiceModeKind,
    ServiceSpec,
    SlotKey,
)
from dray.names import NodeId
from dray.scheduler.planning.placement import PlacementRules, PlacementView, TaskGroup
from dray.scheduler.planning.placement.result import RefusalReason, UnplacedSlots
from dray.scheduler.planning.placement.solve import Placer
from dray.scheduler.planning.reconcile.data.copies import NodeObservations
from dray.scheduler.planning.reconcile.data.users import find_owner_slots, list_services
from dray.scheduler.planning.reconcile.inputs.observed import NodeObservation, ObservedState
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.store.core.planner_time import NO_TIME
from dray.scheduler.store.core.snapshot import IndexKey, Snapshot, VolumeKey

_RESULTS_MAX: Final = 20_000


class TrialPlacement:
    """Runs trials, and keeps each result until its inputs change. Threads may share it."""

    def __init__(self, rules: PlacementRules | None = None) -> None:
        self._rules = rules
        self._results: dict[tuple[frozenset[SlotKey], NodeId], tuple[object, str]] = {}

    def explain_refusal(
        self, snapshot: Snapshot, nodes: NodeObservations, slots: Iterable[SlotKey], node_id: NodeId
    ) -> str:
        """Return why these slots could not all start on a node; empty: they could, or unknown."""
        wanted, node = frozenset(slots), nodes.get(node_id)
        if not wanted or node_id not in snapshot.nodes or node is None or node.info is None:
            return ""
        arriving = frozenset(_list_arriving_slots(snapshot, node_id)) - wanted
        groups = _build_groups(snapshot, wanted, node_id)
        earlier = _build_groups(snapshot, arriving, node_id)
        # Only a rule about zones or racks makes the other nodes matter.
        node_ids = snapshot.nodes if _index_services(snapshot).has_topology_rule else (node_id,)
        rows = [(snapshot.nodes[key], snapshot.assignments.get(key)) for key in node_ids]
        inputs = (groups, earlier, rows, node.info)
        known_inputs, reason = self._results.get((wanted, node_id), (None, ""))
        if inputs != known_inputs:
            placer = Placer(self._build_view(snapshot, nodes, node_ids, wanted))
            if earlier:
                placer.place(earlier)
            reason = _describe_first_refusal(snapshot, placer, groups, snapshot.nodes[node_id].name)
            if len(self._results) >= _RESULTS_MAX:
                self._results.clear()
            self._results[wanted, node_id] = inputs, reason
        return reason

    def _build_view(
        self,
        snapshot: Snapshot,
        nodes: NodeObservations,
        node_ids: Iterable[NodeId],
        moving: Collection[SlotKey],
    ) -> PlacementView:
        """Return some nodes as they are once the moving and the stopping tasks have exited."""
        records, assignments, observed = {}, {}, {}
        for node_id in node_ids:
            records[node_id] = replace(snapshot.nodes[node_id], availability=Availability.ACTIVE)
            if node := nodes.get(node_id):
                observed[node_id] = NodeObservation(NodeCondition.READY, NO_TIME, node.info)
            if assignment := snapshot.assignments.get(node_id):
                tasks = tuple(
                    task
                    for task in assignment.tasks
                    if not task.stop and task.slot not in moving
                    if snapshot.service_revision(task.slot.service_key, task.service_revision)
                )
                assignments[node_id] = replace(assignment, tasks=tasks)
        reduced = replace(snapshot, nodes=records, assignments=assignments)
        return ClusterViewBuilder(self._rules).current_view(reduced, ObservedState(observed))


def list_slots(
    snapshot: Snapshot,
    services: Iterable[ServiceKey],
    owners: Collection[int] = (),
    *,
    with_stopped: bool = False,
) -> Iterator[SlotKey]:
    """Yield the slots of the replicated services among these; with `owners`, only those numbers.

    A slot that has completed gets no new task, and so counts as stopped.
    """
    for key in services:
        record = snapshot.services.get(key)
        if record and record.spec.mode.kind is ServiceModeKind.REPLICATED:
            count = record.spec.mode.replicas or (record.stopped_replicas if with_stopped else 0)
            numbers = (number for number in owners or range(1, count + 1) if number <= count)
            slots = (SlotKey(key.project, key.service, number) for number in numbers)
            yield from (slot for slot in slots if with_stopped or slot not in snapshot.job_verdicts)


def list_sidecars(
    snapshot: Snapshot, services: Collection[ServiceKey], *, with_stopped: bool = False
) -> list[ServiceKey]:
    """Return the other running services that share a namespace with these, at any depth."""
    sidecars, together = _index_services(snapshot).sidecars, list(services)
    for key in together:  # it grows
        together += [
            other
            for other in sidecars.get(key, ())
            if other not in together
            and (with_stopped or snapshot.services[other].spec.mode.replicas)
        ]
    return together[len(services) :]


def _build_groups(snapshot: Snapshot, slots: Iterable[SlotKey], node_id: NodeId) -> list[TaskGroup]:
    groups = []
    for key, members in groupby(sorted(slots), key=lambda slot: slot.service_key):
        spec, own = snapshot.services[key].spec, tuple(members)
        groups.append(TaskGroup(key, spec, own, max(spec.mode.replicas, len(own)), node_id))
    return groups


def _describe_first_refusal(
    snapshot: Snapshot, placer: Placer, groups: list[TaskGroup], node_name: str
) -> str:
    result = placer.place(groups)
    preempting = {eviction.slot for eviction in result.evictions}
    # A task that must run beside a refused one is only a consequence.
    for unplaced in sorted(result.unplaced, key=lambda item: _lacks_companion(snapshot, item)):
        key, node = unplaced.slots[0].service_key, unplaced.closest_node
        may_come_later = preempting or snapshot.services[key].spec.is_stopped
        if preempting.issuperset(unplaced.slots) or (
            may_come_later and _lacks_companion(snapshot, unplaced)
        ):
            continue
        name = f"{key.project}/{key.service}"
        causes = [node.reason] if node and node.reason else []
        causes = causes or [shortage.reason for shortage in (node.shortages if node else ())]
        if causes and {RefusalReason.CPU, RefusalReason.MEMORY}.issuperset(causes):
            return f"{node_name} lacks free CPU or memory for {name}"
        cause = ", ".join(reason.value for reason in causes) or unplaced.explanation
        return f"{node_name} cannot run {name} ({cause})"
    return ""


def _lacks_companion(snapshot: Snapshot, unplaced: UnplacedSlots) -> bool:
    node = unplaced.closest_node
    spec = snapshot.services[unplaced.slots[0].service_key].spec
    return node is not None and node.reason is RefusalReason.AFFINITY and _needs_companion(spec)


def _needs_companion(spec: ServiceSpec) -> bool:
    return bool(spec.task.lenders) or any(
        rule.required and not rule.anti and rule.target is not AffinityTarget.NODE_LABEL
        for rule in spec.dray.affinities
    )


def _list_arriving_slots(snapshot: Snapshot, node_id: NodeId) -> Iterator[SlotKey]:
    """Yield the slots without a task on a node, whose data has moved there or is about to."""
    assignment = snapshot.assignments.get(node_id)
    present = {task.slot for task in assignment.tasks if not task.stop} if assignment else set()
    for key in _index_destinations(IndexKey(snapshot, (snapshot.volume_pins,))).get(node_id, ()):
        slots = list_slots(snapshot, list_services(snapshot, key), find_owner_slots(snapshot, key))
        yield from (slot for slot in slots if slot not in present)


@lru_cache(maxsize=1)
def _index_destinations(identity: IndexKey) -> dict[NodeId, list[VolumeKey]]:
    volumes = defaultdict(list)
    for key, pin in identity.snapshot.volume_pins.items():
        operation = pin.running_operation
        if operation and operation.is_holding and operation.node_id:
            volumes[operation.node_id].append(key)
        elif pin.generation > 1 and not (pin.is_removed or pin.export):
            volumes[pin.node_id].append(key)
    return volumes


class _ServiceIndex:
    """The rules that tie the services of a snapshot to each other."""

    def __init__(self, identity: IndexKey) -> None:
        self.sidecars: defaultdict[ServiceKey, list[ServiceKey]] = defaultdict(list)
        self.has_topology_rule = False
        for key, record in identity.snapshot.services.items():
            spec = record.spec
            self.has_topology_rule |= any(r.required and r.topology for r in spec.dray.affinities)
            if spec.mode.kind is ServiceModeKind.REPLICATED:
                for name in spec.task.lenders:
                    self.sidecars[ServiceKey(key.project, name)].append(key)


_build_service_index: Final = lru_cache(maxsize=2)(_ServiceIndex)


def _index_services(snapshot: Snapshot) -> _ServiceIndex:
    return _build_service_index(IndexKey(snapshot, (snapshot.services,)))
