"""Pure logic of rolling, canary and blue-green updates, and of rollbacks."""

from dray.scheduler.planning.rollout.advance import GOING, RolloutStep, SlotView, advance, target_of
from dray.scheduler.planning.rollout.canary import Traffic

__all__ = ["GOING", "RolloutStep", "SlotView", "Traffic", "advance", "target_of"]
