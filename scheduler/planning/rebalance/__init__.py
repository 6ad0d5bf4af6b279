"""Pure rebalancing logic: when a run starts, which tasks move next, and when it is finished."""

from dray.scheduler.planning.rebalance.candidates import unmovable_services
from dray.scheduler.planning.rebalance.next_moves import MOVE_GOALS
from dray.scheduler.planning.rebalance.run import RebalancingStep, advance_rebalancing
from dray.scheduler.planning.rebalance.triggers import is_due

__all__ = ["MOVE_GOALS", "RebalancingStep", "advance_rebalancing", "is_due", "unmovable_services"]
