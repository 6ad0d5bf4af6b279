"""Pure rebalancing logic: when a run starts, which tasks move next, and when it is finished."""

from dray.scheduler.planning.rebalance.candidates import unmovable_services
from dray.scheduler.planning.rebalance.next_moves import (
    MOVE_GOAL_BY_REBALANCE_GOAL,
    snapshot_after_moves,
)
from dray.scheduler.planning.rebalance.run import RebalancingStep, advance_rebalancing
from dray.scheduler.planning.rebalance.triggers import is_rebalancing_due

__all__ = [
    "MOVE_GOAL_BY_REBALANCE_GOAL",
    "RebalancingStep",
    "advance_rebalancing",
    "is_rebalancing_due",
    "snapshot_after_moves",
    "unmovable_services",
]
