"""Pure rebalancing logic: when a run starts, which tasks move next, and when it is finished."""

from dray.scheduler.planning.rebalance.moves import (
    plan_allowed_moves,
    snapshot_after_moves,
    unmovable_services,
)
from dray.scheduler.planning.rebalance.run import (
    RebalancingStep,
    advance_rebalancing,
    is_rebalancing_due,
)

__all__ = [
    "RebalancingStep",
    "advance_rebalancing",
    "is_rebalancing_due",
    "plan_allowed_moves",
    "snapshot_after_moves",
    "unmovable_services",
]
