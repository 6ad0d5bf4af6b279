"""Stabilizes autoscaling decisions: scales up quickly, and down only after `SCALE_DOWN_WINDOW_S`.

Like Kubernetes' HorizontalPodAutoscaler, it scales down to the highest recommendation within that
window. It scales up to the lower of two consecutive recommendations, so that a brief spike starts
no tasks. A replica count set by a user or an earlier leader counts as a recommendation.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from dray.model import Autoscale
from dray.views import ScalingWish

__all__ = ["SCALE_DOWN_WINDOW_S", "ScalingState", "decide_replicas"]

SCALE_DOWN_WINDOW_S: Final = 300.0


@dataclass(frozen=True, slots=True)
class ScalingState:
    """The autoscaler's state for one service.

    Attributes:
        replicas: The last decision.
        last_recommendation: The last recommendation.
        recent_recommendations: Recent recommendations with their times (monotonic clock), oldest
            first. Each is higher than all later ones; the others can no longer matter.
    """

    replicas: int
    last_recommendation: int
    recent_recommendations: tuple[tuple[float, int], ...]

    @property
    def highest_recent_recommendation(self) -> int:
        """The highest recommendation in the scale-down window."""
        return self.recent_recommendations[0][1]


def decide_replicas(
    autoscale: Autoscale,
    replicas_now: int,
    recommendations: Sequence[ScalingWish],
    previous: ScalingState | None,
    now_s: float,
) -> ScalingState:
    """Return a service's next autoscaler state, with the decision in `replicas`.

    Args:
        autoscale: Its autoscaling settings.
        replicas_now: Its current desired replica count.
        recommendations: One for each target; while one is unknown, it does not scale down.
        previous: The previous state; None: this leader has not evaluated the service yet.
        now_s: Monotonic clock.
    """
    if previous is None or previous.replicas != replicas_now:
        previous = ScalingState(replicas_now, replicas_now, ((now_s, replicas_now),))
    known = [
        recommendation.replicas
        for recommendation in recommendations
        if recommendation.replicas is not None
    ]
    recommended = max(known, default=replicas_now)
    if len(known) < len(recommendations):
        recommended = max(recommended, replicas_now)
    recommended = autoscale.clamped(recommended)
    higher = tuple(
        (at_s, number)
        for at_s, number in previous.recent_recommendations
        if number > recommended and now_s - at_s < SCALE_DOWN_WINDOW_S
    )
    window = (*higher, (now_s, recommended))
    replicas = max(min(recommended, previous.last_recommendation), min(replicas_now, window[0][1]))
    return ScalingState(autoscale.clamped(replicas), recommended, window)
