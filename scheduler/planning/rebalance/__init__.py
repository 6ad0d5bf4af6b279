"""Pure rebalancing logic: when a run starts, which tasks move next, and when it is finished."""

from dray.scheduler.planning.rebalance.candidates import unmovable_services
from dray.scheduler.planning.rebalance.next_moves import MOVE_GOALS, snapshot_after_moves
from dray.scheduler.planning.rebalance.run import RebalancingStep, advance_rebalancing
from dray.scheduler.planning.rebalance.triggers import is_due

__all__ = [
    "MOVE_GOALS",
    "RebalancingStep",
    "advance_rebalancing",
    "is_due",
    "snapshot_after_moves",
    "unmovable_services",
]
