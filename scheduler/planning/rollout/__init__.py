"""Pure logic of rolling, canary and blue-green updates, and of rollbacks."""

from dray.scheduler.planning.rollout.advance import (
    ACTIVE_ROLLOUT_STATES,
    RolloutStep,
    SlotView,
    advance_rollout,
    target_revision,
)
from dray.scheduler.planning.rollout.canary import Traffic

__all__ = [
    "ACTIVE_ROLLOUT_STATES",
    "RolloutStep",
    "SlotView",
    "Traffic",
    "advance_rollout",
    "target_revision",
]
