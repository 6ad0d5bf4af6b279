"""Pure logic of rolling, canary and blue-green updates, and of rollbacks."""

from dray.scheduler.planning.rollout.advance import (
    ACTIVE_ROLLOUT_STATES,
    RolloutStep,
    SlotRolloutStatus,
    advance_rollout,
    is_update_paused,
    target_revision,
)
from dray.scheduler.planning.rollout.canary import CanaryInputs

__all__ = [
    "ACTIVE_ROLLOUT_STATES",
    "CanaryInputs",
    "RolloutStep",
    "SlotRolloutStatus",
    "advance_rollout",
    "is_update_paused",
    "target_revision",
]
