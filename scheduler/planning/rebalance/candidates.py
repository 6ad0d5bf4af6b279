"""Decides which services rebalancing may move, and plans the moves among them."""

from __future__ import annotations

from collections.abc import Callable
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

from dray.compose.checks.engine import stop_first_reason
from dray.model import AffinityTarget, RebalanceMode, ServiceKey, ServiceSpec
from dray.scheduler.planning.placement import ClusterView, MoveGoal, MovePlan, plan_moves
from dray.scheduler.planning.placement.constraints.affinity import parse_service_reference
from dray.scheduler.planning.rebalance.data_moves import (
    list_services_with_movable_data,
    mark_movable_data,
)
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.rollout import ACTIVE_ROLLOUT_STATES
from dray.scheduler.store.core.records import MovesRun, RebalancingRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RebalanceGoal

__all__ = ["AllowedMoves", "plan_allowed_moves", "unmovable_services"]

_MOVE_GOAL_BY_REBALANCE_GOAL: Final = {
    RebalanceGoal.EVEN: MoveGoal.REBALANCE,
    RebalanceGoal.COMPACT: MoveGoal.COMPACT,
}


class AllowedMoves(NamedTuple):
    """A plan, and the services that it may move only together with their volumes."""

    plan: MovePlan
    with_data: AbstractSet[ServiceKey]


def plan_allowed_moves(
    snapshot: Snapshot,
    observed: ObservedState,
    view: ClusterView,
    goal: RebalanceGoal,
    moves_max: int,
    run: MovesRun | None = None,
) -> AllowedMoves:
    """Plan the moves of a run; None: of one that a user would start now.

    An automatic run pauses a service to move its data only if the service itself says `on`.
    """
    is_automatic = run is not None and run.is_automatic
    general = (snapshot.rebalancing or RebalancingRecord()).settings.mode

    def is_wanted(mode: RebalanceMode | None) -> bool:
        if is_automatic:
            return (mode or general) is RebalanceMode.ON
        return mode is not RebalanceMode.OFF

    with_data = {
        key
        for key in list_services_with_movable_data(snapshot)
        if not is_automatic or snapshot.services[key].spec.dray.rebalance is RebalanceMode.ON
    }
    unmovable = unmovable_services(snapshot, observed, is_wanted, with_data)
    plan = plan_moves(
        mark_movable_data(view, with_data),
        moves_max,
        _MOVE_GOAL_BY_REBALANCE_GOAL[goal],
        unmovable.union(run.left_alone if run else ()),
    )
    return AllowedMoves(plan, with_data)


def unmovable_services(
    snapshot: Snapshot,
    observed: ObservedState,
    is_wanted: Callable[[RebalanceMode | None], bool],
    with_data: AbstractSet[ServiceKey] = frozenset(),
) -> frozenset[ServiceKey]:
    """Return the services whose tasks stay where they are, besides those with local data.

    Those stay that do not want to move, that are being updated, of which two tasks cannot run at
    once (a fixed address, a port of the node), that others have to be beside, whose disruption
    budget is 0, and whose anonymous volumes would stay behind.

    Args:
        snapshot: The store.
        observed: The reports of nodes.
        is_wanted: Returns whether a service with this `x-dray.rebalance` may be moved.
        with_data: The services whose moves are stop-first.
    """
    unmovable = {
        slot.service_key for node in observed.nodes.values() for slot in node.anonymous_volumes
    }
    for key, record in snapshot.services.items():
        spec = record.spec
        rollout = snapshot.rollouts.get(key)
        is_updated = rollout is not None and rollout.state in ACTIVE_ROLLOUT_STATES
        has_budget = spec.dray.unavailable_max != 0
        if (
            is_updated
            or not has_budget
            or not is_wanted(spec.dray.rebalance)
            or (key not in with_data and stop_first_reason(spec))
        ):
            unmovable.add(key)
        if neighbours := _colocated_services(key, spec):
            unmovable |= {key, *neighbours}
    return frozenset(unmovable)


def _colocated_services(key: ServiceKey, spec: ServiceSpec) -> list[ServiceKey]:
    """Return the services that a service must share a node with."""
    names = [
        rule.key
        for rule in spec.dray.affinities
        if rule.target is AffinityTarget.SERVICE and rule.required and not rule.anti
    ]
    return [parse_service_reference(name, key.project) for name in (*names, *spec.task.lenders)]
