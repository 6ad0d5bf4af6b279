"""The disruption budget: how many replicas of a service, or members of a set, may be down at once.

`x-dray.unavailable_max` sets the limit, and replicas that are down for any reason count against it.
It does not apply to failover from nodes that are down or isolated.
"""

from __future__ import annotations

import enum
import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Final, assert_never

from dray.model import GLOBAL_KINDS, ServiceKey, ServiceSpec
from dray.scheduler.planning.placement.preempt import EvictionAllowance
from dray.scheduler.planning.reconcile.data.anonymous_pins import find_unpinned_files
from dray.scheduler.planning.reconcile.data.layer_databases import find_reported_layer
from dray.scheduler.planning.reconcile.data.member_sets import find_set
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.members import list_down_members

_REBALANCED_FRACTION: Final = 0.25  # of the replicas at a time, unless the service sets a limit


class Disruption(enum.Enum):
    """What is about to happen to a replica."""

    STOP = "it stops before its successor starts"
    EVICTION = "it makes way for a higher priority"
    DRAIN = "it leaves its node, start-first if possible"
    REBALANCE = "it is chosen for an optional move"


def get_limit(spec: ServiceSpec, disruption: Disruption, *, is_member: bool = False) -> int | None:
    """Return how many replicas may be disrupted at once; None: all."""
    limit = spec.dray.unavailable_max
    if limit is None and is_member:
        return 1
    match disruption:
        case Disruption.STOP:  # 0 forbids moves, but a stop-first update needs one replica
            return None if limit is None else max(1, limit)
        case Disruption.REBALANCE:
            return math.ceil(spec.mode.replicas * _REBALANCED_FRACTION) if limit is None else limit
        case Disruption.DRAIN | Disruption.EVICTION:
            return limit
        case _:
            assert_never(disruption)


class DisruptionBudget[Slot]:
    """A limit (None: there is none), and the slots that count against it."""

    def __init__(self, limit: int | None, disrupted: Iterable[Slot] = ()) -> None:
        """Start with the slots that are already disrupted."""
        self.limit, self.disrupted = limit, set(disrupted)

    @property
    def spare_count(self) -> float:
        """How many further slots may be disrupted."""
        return math.inf if self.limit is None else max(0, self.limit - len(self.disrupted))

    def can_spare(self, slot: Slot) -> bool:
        """Return whether fewer other slots than the limit are disrupted."""
        return self.limit is None or len(self.disrupted) - (slot in self.disrupted) < self.limit

    def claim(self, slot: Slot) -> bool:
        """Count a slot as disrupted if it can be spared, and return whether it can."""
        if is_spare := self.can_spare(slot):
            self.disrupted.add(slot)
        return is_spare


def build_budget(
    context: PlanningContext,
    key: ServiceKey,
    disruption: Disruption,
    wanted: Iterable[int] | None = None,
    held: Mapping[int, list[AssignedTask]] | None = None,
) -> DisruptionBudget[int]:
    """Return a service's budget, by slot number; against a move, slots that move count too.

    Args:
        wanted: The slots to consider; None: all.
        held: The tasks to consider; None: all.
    """
    spec = context.snapshot.services[key].spec
    if (limit := get_limit(spec, disruption)) is None:
        return DisruptionBudget(None)
    if held is None:
        held = context.assigned_tasks.get(key, {})
    if wanted is None:
        wanted = held if spec.mode.kind in GLOBAL_KINDS else range(1, spec.mode.replicas + 1)
    counts = is_disrupted if disruption in (Disruption.DRAIN, Disruption.REBALANCE) else _is_down
    return DisruptionBudget(limit, (n for n in wanted if counts(context, held.get(n, ()))))


def is_disrupted(context: PlanningContext, items: Iterable[AssignedTask]) -> bool:
    """Return whether a slot with these tasks does not serve, or is being moved."""
    live = [item for item in items if not item.task.stop]
    return len(live) != 1 or not context.is_task_serving(live[0])


def _is_down(context: PlanningContext, items: Iterable[AssignedTask]) -> bool:
    return not any(not item.task.stop and context.is_task_serving(item) for item in items)


def slots_over_budget(
    context: PlanningContext,
    key: ServiceKey,
    wanted: Collection[int],
    held: Mapping[int, list[AssignedTask]],
) -> frozenset[int]:
    """Return the slots that must not yet leave nodes that are being drained or rebalanced."""
    budget = build_budget(context, key, Disruption.DRAIN, wanted, held)
    if budget.limit is None:
        return frozenset()
    leaving = sorted(
        number
        for number in wanted
        if number not in budget.disrupted
        and any(
            context.is_drained(item.node_id) or item.task.task_id in context.departures_by_task
            for item in held[number]
            if not item.task.stop
            # One that stays with its data must not use up the turn of the others.
            and not find_reported_layer(context, item.node_id, item.task)
            and not find_unpinned_files(
                context.snapshot, context.node_observation(item.node_id), item.task.slot
            )
        )
    )
    return frozenset(number for number in leaving if not budget.claim(number))


def find_eviction_allowance(context: PlanningContext, key: ServiceKey) -> EvictionAllowance | None:
    """Return what preemption may take from a service within its budget; None: everything."""
    if (record := context.snapshot.services.get(key)) is None:
        return None
    if member_set := find_set(context.snapshot, key):
        limit = get_limit(record.spec, Disruption.EVICTION, is_member=True)
        spare_count = DisruptionBudget(limit, list_down_members(context, member_set)).spare_count
    else:
        spare_count = build_budget(context, key, Disruption.EVICTION).spare_count
    slots = context.assigned_tasks.get(key, {}).values()
    live = [item for items in slots for item in items if not item.task.stop]
    protected = frozenset(
        item.node_id for item in live if find_reported_layer(context, item.node_id, item.task)
    )
    if math.isinf(spare_count):
        return EvictionAllowance(key, len(live), {}, protected) if protected else None
    down = Counter(item.node_id for item in live if not context.is_task_serving(item))
    return EvictionAllowance(member_set or key, int(spare_count), down, protected)
