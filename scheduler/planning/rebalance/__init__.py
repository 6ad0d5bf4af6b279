"""Pure rebalancing logic: when a run starts, which tasks move next, and when it is finished."""

from dray.scheduler.planning.rebalance.candidates import staying
from dray.scheduler.planning.rebalance.causes import is_due
from dray.scheduler.planning.rebalance.next_moves import GOALS
from dray.scheduler.planning.rebalance.run import Advance, advanced

__all__ = ["GOALS", "Advance", "advanced", "is_due", "staying"]
