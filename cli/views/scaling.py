"""Formats a service's autoscaling state: its bounds and each target's recommendation."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

from dray.cli.views.text import pluralize

if TYPE_CHECKING:
    from dray.views import ScalingWish, ServiceScaling

__all__ = ["scaling_lines", "scaling_to_json"]


def scaling_lines(scaling: ServiceScaling | None, desired: int) -> list[str]:
    """Return how a service is scaled, and what each of its targets asks for."""
    if scaling is None:
        return []
    head = f"scaled automatically, {scaling.replicas_min} to {scaling.replicas_max} replicas"
    recommended = [
        recommendation.replicas
        for recommendation in scaling.wishes
        if recommendation.replicas is not None
    ]
    is_known = len(recommended) == len(scaling.wishes)
    if is_known and max(recommended, default=desired) < desired > scaling.replicas_min:
        head += "; it shrinks when its load has needed fewer for 5 minutes"
    return [
        head,
        *(f"    {_recommendation_line(recommendation)}" for recommendation in scaling.wishes),
    ]


def _recommendation_line(advice: ScalingWish) -> str:
    if advice.measured is None or advice.replicas is None:
        return f"{advice.target}: unknown, as {advice.problem}; it is not scaled down meanwhile"
    numbers = f"{advice.measured:.4g} for each replica, the target is {advice.goal:.4g}"
    return f"{advice.target}: {numbers}: recommends {pluralize(advice.replicas, 'replica')}"


def scaling_to_json(scaling: ServiceScaling | None) -> object:
    """Return an object; None: the service is not scaled automatically."""
    return None if scaling is None else asdict(scaling)
