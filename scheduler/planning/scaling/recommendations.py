"""Computes the replicas that one metric calls for, as Kubernetes' HorizontalPodAutoscaler does.

The replica count changes by the ratio of the measured value to the target value, unless the change
is within `SCALING_TOLERANCE_FRACTION`. Replicas with unknown usage (just started, or on a silent
node) count as idle when scaling up and as busy when scaling down, so missing data never enlarges a
step.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from dray.views import ScalingWish

__all__ = [
    "SCALING_TOLERANCE_FRACTION",
    "describe_recommendation",
    "recommend_by_average",
    "recommend_by_total",
]

SCALING_TOLERANCE_FRACTION: Final = 0.1  # share of the present number that a change must exceed
_ROUNDING_EPSILON: Final = 1e-9  # so that 3.0000000001 replicas are 3
_REPLICAS_MAX: Final = 1_000_000  # replicas; a queue's length may be any number


def recommend_by_average(
    target: str, goal: float, used: Sequence[float], replicas_now: int
) -> ScalingWish:
    """Return the recommendation for a per-replica metric, such as CPU usage.

    Args:
        target: The target's key in the Compose file.
        goal: The target value per replica, > 0.
        used: The values of the replicas whose usage is known.
        replicas_now: The current desired replica count, >= 1.
    """
    if not used:
        return ScalingWish(target, goal, problem="no replica has been ready for long enough")
    needed, average = sum(used) / goal, sum(used) / len(used)
    if average < goal:
        needed += max(0, replicas_now - len(used))
        replicas = min(replicas_now, _round_replicas(needed, replicas_now))
    else:
        replicas = max(replicas_now, _round_replicas(needed, replicas_now))
    return ScalingWish(target, goal, average, replicas)


def recommend_by_total(target: str, goal: float, total: float, replicas_now: int) -> ScalingWish:
    """Return the recommendation for a metric shared by all replicas, such as a queue's length.

    Args:
        target: The target's key in the Compose file.
        goal: The target value per replica, > 0.
        total: The measured total, >= 0.
        replicas_now: The current desired replica count.
    """
    return ScalingWish(
        target, goal, total / max(1, replicas_now), _round_replicas(total / goal, replicas_now)
    )


def describe_recommendation(recommendation: ScalingWish) -> str:
    """Describe a recommendation's measured and target values for users."""
    if recommendation.measured is None:
        return f"{recommendation.target} is unknown: {recommendation.problem}"
    measured, goal = recommendation.measured, recommendation.goal
    return f"{recommendation.target} is at {measured:.4g}, its target is {goal:.4g}"


def _round_replicas(needed: float, current: int) -> int:
    """Return a number of replicas; the present one if that is close enough."""
    if abs(needed - current) <= SCALING_TOLERANCE_FRACTION * current:
        return current
    return math.ceil(min(needed, _REPLICAS_MAX) - _ROUNDING_EPSILON)
