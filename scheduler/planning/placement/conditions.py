"""Collects every condition for placing one more task, as a node mask per refusal reason."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from dray.cluster.node_attributes import NODE_LABELS
from dray.model import Affinity, AffinityTarget, Availability, ServiceKey, ServiceSpec
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.cluster import PlacementView
from dray.scheduler.planning.placement.columns.filters import ConditionMask
from dray.scheduler.planning.placement.columns.request import TaskGroup, TaskRequest
from dray.scheduler.planning.placement.node import (
    BUILTIN_RESOURCE_NAMES,
    TASK_COUNT_COLUMN,
    HostPortRange,
)
from dray.scheduler.planning.placement.placement_state import PlacementState, has_enough_gpus
from dray.scheduler.planning.placement.result import RefusalCount, RefusalReason

_POSITION_BY_REASON: Final = {reason: position for position, reason in enumerate(RefusalReason)}
_REASON_BY_RESOURCE_COLUMN: Final = (
    RefusalReason.CPU,
    RefusalReason.MEMORY,
    RefusalReason.DISK,
    RefusalReason.PIDS,
    RefusalReason.NO_FREE_ADDRESS,
)

RESOURCE_SHORTAGE_REASONS: Final = frozenset(
    {
        RefusalReason.CPU,
        RefusalReason.MEMORY,
        RefusalReason.DISK,
        RefusalReason.PIDS,
        RefusalReason.GPU,
        RefusalReason.GENERIC_RESOURCE,
    }
)
"""Refusal reasons that a smaller reservation could resolve."""


def refusal_reason_for_resource(column: int) -> RefusalReason:
    """Return the reason that stands for a resource column."""
    return (
        _REASON_BY_RESOURCE_COLUMN[column]
        if column < len(BUILTIN_RESOURCE_NAMES)
        else RefusalReason.GENERIC_RESOURCE
    )


def placement_condition_masks(
    placement_state: PlacementState, group: TaskGroup, request: TaskRequest
) -> list[ConditionMask]:
    """Return every condition that nodes must meet now to take one task of the group."""
    view = placement_state.view
    masks = _schedulability_masks(view)
    if group.pinned_to is not None:
        pinned = np.zeros(len(view.nodes), dtype=np.bool_)
        if group.pinned_to in view.row_by_node_id:
            pinned[view.row_by_node_id[group.pinned_to]] = True
        masks.append((RefusalReason.PINNED_ELSEWHERE, pinned))
    if group.allowed_nodes is not None:
        masks.append(
            (RefusalReason.PINNED_ELSEWHERE, placement_state.node_mask(group.allowed_nodes))
        )
    masks += placement_state.attribute_masks_for(request).masks
    masks += _masks_from_other_tasks(placement_state, group, request)
    free = placement_state.capacity_table.free
    masks.append((RefusalReason.NO_FREE_ADDRESS, free[:, TASK_COUNT_COLUMN] >= 1))
    masks += [
        (refusal_reason_for_resource(column), free[:, column] >= request.amounts[column])
        for column in request.requested_columns
        if column != TASK_COUNT_COLUMN
    ]
    if request.gpu is not None:
        devices = placement_state.capacity_table.usable_gpu_millis(request, slice(None))
        enough = has_enough_gpus(devices, request.gpu.count, request.gpu.millis_per_gpu)
        masks.append((RefusalReason.GPU, enough))
    return masks


def _schedulability_masks(view: PlacementView) -> list[ConditionMask]:
    """Split `accepts_new` by cause, so that a healthy paused node is not called "not ready"."""
    unpaused = view.attributes.cached_node_mask(
        "unpaused", lambda node: node.availability is not Availability.PAUSE
    )
    undrained = view.attributes.cached_node_mask(
        "undrained", lambda node: node.availability is not Availability.DRAIN
    )
    ready = view.accepts_new.copy()
    for row in np.flatnonzero(~(unpaused & undrained)).tolist():
        ready[row] = not view.nodes[row].not_ready_reason
    return [
        (RefusalReason.NOT_READY, ready),
        (RefusalReason.PAUSED, unpaused),
        (RefusalReason.DRAINED, undrained),
    ]


def _masks_from_other_tasks(
    placement_state: PlacementState, group: TaskGroup, request: TaskRequest
) -> list[ConditionMask]:
    """Return the conditions that depend on where other tasks are."""
    masks: list[ConditionMask] = []
    n_nodes = len(placement_state.view.nodes)
    replicas = np.zeros(n_nodes, dtype=np.int64)
    for row, count in placement_state.replica_counts[group.service].items():
        replicas[row] = count
    per_node_max = request.spec.placement.replicas_per_node_max
    if per_node_max:
        masks.append((RefusalReason.REPLICAS_PER_NODE, replicas < per_node_max))
    affinity = evaluate_affinities(placement_state, group, request)
    if affinity is not None:
        allowed = affinity.allowed_nodes.copy()
        for cap in affinity.domain_limits:
            have = np.bincount(cap.domain_by_node + 1, replicas, minlength=2)
            have[0] = 0
            allowed &= have[cap.domain_by_node + 1] < cap.tasks_max
        masks.append((RefusalReason.AFFINITY, allowed))
    if request.required_host_ports:
        masks.append((RefusalReason.PORT, host_port_capacity(placement_state, request) >= 1))
    return masks


def first_refusal_reasons(
    masks: list[ConditionMask], n_nodes: int
) -> tuple[NDArray[np.int64], list[RefusalCount]]:
    """Return the first reason of each node, and the number of nodes by reason.

    Args:
        masks: The conditions, in any order.

    Returns:
        int64[n_nodes], positions in `RefusalReason`, -1 where nothing is refused; and the counts,
        most frequent first.
    """
    reasons = np.full(n_nodes, -1, dtype=np.int64)
    for reason, mask in sorted(masks, key=lambda item: _POSITION_BY_REASON[item[0]]):
        reasons[(reasons < 0) & ~mask] = _POSITION_BY_REASON[reason]
    counts = np.bincount(reasons + 1, minlength=len(_POSITION_BY_REASON) + 1)[1:].tolist()
    ranked = sorted(
        (
            (reason, counts[position])
            for reason, position in _POSITION_BY_REASON.items()
            if counts[position]
        ),
        key=lambda item: (-item[1], _POSITION_BY_REASON[item[0]]),
    )
    return reasons, [RefusalCount(reason, nodes) for reason, nodes in ranked]


@dataclass(frozen=True, slots=True)
class TopologyDomainLimit:
    """A limit on the tasks of the group's service in each domain.

    Attributes:
        domain_by_node: intp[n_nodes], the domain of each node; -1: in none, not capped.
        tasks_max: Tasks in one domain.
    """

    domain_by_node: NDArray[np.intp]
    tasks_max: int


@dataclass(frozen=True, slots=True)
class AffinityEffect:
    """The effect on nodes of a group's affinities, and of other services' affinities about it.

    Attributes:
        allowed_nodes: bool[n_nodes], where the group may run.
        preference_cost: int64[n_nodes], the weights of preferences that are not met; None: no
            preferences.
        domain_limits: Domains that may hold only a limited number of its own tasks.
        spread_domains: intp[n_nodes] each: domains over which its own tasks should be spread.
        needs_first_task_placed: Its tasks should be together, and there is none yet: the first one
            decides where.
    """

    allowed_nodes: NDArray[np.bool_]
    preference_cost: NDArray[np.int64] | None
    domain_limits: tuple[TopologyDomainLimit, ...]
    spread_domains: tuple[NDArray[np.intp], ...]
    needs_first_task_placed: bool


def evaluate_affinities(
    placement_state: PlacementState, group: TaskGroup, request: TaskRequest
) -> AffinityEffect | None:
    """Return the effect of affinities on a group; None: there are none."""
    if not request.affinities and not placement_state.anti_affinity_services:
        return None
    evaluator = _AffinityEvaluator(placement_state, group)
    for rule in request.affinities:
        evaluator.apply_own_rule(rule)
    for service, spec in placement_state.anti_affinity_services.items():
        if service != group.service:
            evaluator.apply_anti_affinity_of(service, spec)
    return AffinityEffect(
        evaluator.allowed_nodes,
        evaluator.preference_cost if evaluator.has_preferences else None,
        tuple(evaluator.domain_limits),
        tuple(evaluator.spread_domains),
        evaluator.needs_first_task_placed,
    )


def topology_domains(placement_state: PlacementState, topology: str) -> NDArray[np.intp]:
    """Return the domain of each node, intp[n_nodes]; -1: it has none.

    Args:
        topology: A label, or an attribute such as `node.id`; empty: each node is its own.
    """
    if not topology:
        return np.arange(len(placement_state.view.nodes))
    key = topology if topology.startswith("node.") else NODE_LABELS + topology
    column = placement_state.view.attributes.encode_attribute(key)
    if column is None:
        return np.full(len(placement_state.view.nodes), -1)
    codes, numbers = column
    return np.where(codes == numbers.get(None, -1), -1, codes)


class _AffinityEvaluator:
    """Combines the affinities about one group."""

    def __init__(self, placement_state: PlacementState, group: TaskGroup) -> None:
        n_nodes = len(placement_state.view.nodes)
        self._placement_state = placement_state
        self._group = group
        self.allowed_nodes = np.ones(n_nodes, dtype=np.bool_)
        self.preference_cost = np.zeros(n_nodes, dtype=np.int64)
        self.has_preferences = False
        self.domain_limits: list[TopologyDomainLimit] = []
        self.spread_domains: list[NDArray[np.intp]] = []
        self.needs_first_task_placed = False

    def apply_own_rule(self, rule: Affinity) -> None:
        """Apply one affinity of the group."""
        if rule.target is AffinityTarget.NODE_LABEL:
            column = self._placement_state.view.attributes.encode_attribute(NODE_LABELS + rule.key)
            assert column is not None
            codes, numbers = column
            self._apply_match_mask(rule, codes == numbers.get(rule.value, -1))
            return
        targets = set(self._target_services(rule))
        is_self = self._group.service in targets
        if rule.anti and is_self:
            codes = topology_domains(self._placement_state, rule.topology)
            if rule.required:
                self.domain_limits.append(TopologyDomainLimit(codes, 1))
            else:
                self.spread_domains.append(np.where(codes < 0, codes.max(initial=0) + 1, codes))
            targets.discard(self._group.service)
        matching = self._nodes_in_same_domain(targets, rule.topology)
        if (
            is_self
            and not rule.anti
            and not any(self._placement_state.replica_counts[service] for service in targets)
        ):
            self.needs_first_task_placed = True
            return
        self._apply_match_mask(rule, matching)

    def apply_anti_affinity_of(self, service: ServiceKey, spec: ServiceSpec) -> None:
        """Apply the anti-affinities that another service requires against the group's."""
        for rule in spec.dray.affinities:
            if rule.anti and rule.required and _does_rule_target_group(rule, service, self._group):
                self.allowed_nodes &= ~self._nodes_in_same_domain({service}, rule.topology)

    def _target_services(self, rule: Affinity) -> Iterable[ServiceKey]:
        """Return the services that an affinity is about."""
        if rule.target is AffinityTarget.SERVICE:
            return [parse_service_reference(rule.key, self._group.service.project)]
        state = self._placement_state
        specs = {**state.view.services, **state.services, self._group.service: self._group.spec}
        label = (rule.key, rule.value)
        return [service for service, spec in specs.items() if label in spec.labels]

    def _nodes_in_same_domain(
        self, services: Iterable[ServiceKey], topology: str
    ) -> NDArray[np.bool_]:
        """Return the nodes in a domain with a task of these services: bool[n_nodes]."""
        rows = [
            row for service in services for row in self._placement_state.replica_counts[service]
        ]
        codes = topology_domains(self._placement_state, topology)
        present = np.zeros(int(codes.max(initial=-1)) + 2, dtype=np.bool_)  # the last is for -1
        present[codes[rows]] = True
        present[-1] = False
        return present[codes]

    def _apply_match_mask(self, rule: Affinity, matching: NDArray[np.bool_]) -> None:
        if rule.required:
            self.allowed_nodes &= ~matching if rule.anti else matching
        else:
            self.has_preferences = True
            self.preference_cost += np.where(matching == rule.anti, rule.weight, 0)


def has_anti_affinity_to(group: TaskGroup, other: TaskGroup) -> bool:
    """Return whether a service must never share a node with another one."""
    return group.service != other.service and any(
        rule.anti and rule.required and _does_rule_target_group(rule, group.service, other)
        for rule in group.spec.dray.affinities
    )


def _does_rule_target_group(rule: Affinity, of: ServiceKey, group: TaskGroup) -> bool:
    """Return whether an affinity of one service is about another one."""
    if rule.target is AffinityTarget.SERVICE:
        return parse_service_reference(rule.key, of.project) == group.service
    is_label = rule.target is AffinityTarget.SERVICE_LABEL
    return is_label and (rule.key, rule.value) in group.spec.labels


def parse_service_reference(key: str, project: str) -> ServiceKey:
    """Return the service that an affinity names: "web", or "shop/web" of another project."""
    other, slash, name = key.partition("/")
    return ServiceKey(other, name) if slash else ServiceKey(project, key)


def host_port_capacity(placement_state: PlacementState, request: TaskRequest) -> NDArray[np.int64]:
    """Return for how many more tasks each node has free ports: int64[n_nodes].

    A task takes one unknown port of a range, so all ports of a range that others use count as
    taken.
    """
    capacity = np.full(len(placement_state.view.nodes), np.iinfo(np.int64).max)
    for use in request.required_host_ports:
        free_ports = np.full(len(capacity), use.last - use.first + 1, dtype=np.int64)
        for other in placement_state.host_port_counts.all_keys():
            if taken := _count_taken(use, other):
                for row, count in placement_state.host_port_counts[other].items():
                    free_ports[row] -= count * taken
        ports_per_task = sum(_count_taken(use, other) for other in request.required_host_ports)
        np.minimum(capacity, np.maximum(free_ports, 0) // ports_per_task, out=capacity)
    return capacity


def host_ports_fit_on_one_node(uses: Sequence[HostPortRange]) -> bool:
    """Return whether one node has enough ports for all of these at once."""
    return all(
        sum(_count_taken(use, other) for other in uses) <= use.last - use.first + 1 for use in uses
    )


def _count_taken(use: HostPortRange, other: HostPortRange) -> int:
    """Return how many ports of `use` a task with `other` may take."""
    is_same_address = not use.host_ip or not other.host_ip or use.host_ip == other.host_ip
    common = min(use.last, other.last) - max(use.first, other.first) + 1
    if common <= 0 or use.protocol != other.protocol or not is_same_address:
        return 0
    return common if other.uses_all else 1
