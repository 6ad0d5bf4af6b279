"""Defines the autoscaling status of a service in API responses."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["ScalingWish", "ServiceScaling"]


@dataclass(frozen=True, slots=True)
class ScalingWish:
    """The replica count that one autoscaling target recommends.

    Attributes:
        target: Its key below `x-dray.autoscale`: "cpu_percent".
        goal: The target value per replica.
        measured: What each replica has on average; None: unknown.
        replicas: The recommendation; None: unknown, which blocks scaling down.
        problem: Why unknown.
    """

    target: str
    goal: float
    measured: float | None = None
    replicas: int | None = None
    problem: str = ""


@dataclass(frozen=True, slots=True)
class ServiceScaling:
    """The autoscaling status of a service.

    Attributes:
        replicas_min: Fewest replicas.
        replicas_max: Most replicas.
        replicas: What was decided on.
        replicas_held: The highest recommendation of the last five minutes, a floor for scaling
            down.
        wishes: The latest recommendations; the highest wins.
    """

    replicas_min: int
    replicas_max: int
    replicas: int = 0
    replicas_held: int = 0
    wishes: tuple[ScalingWish, ...] = ()
