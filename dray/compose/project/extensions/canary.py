"""Reads how an update moves the traffic: `x-dray.canary`, or `x-dray.blue_green`."""

from __future__ import annotations

from typing import Final

from dray.compose.project.reader import Place
from dray.model import Canary

__all__ = ["canary"]

_STEPS: Final = (5, 25, 50)


def canary(x_dray: Place) -> Canary | None:
    """Return what `x-dray` says of it, whose words were checked; None: nothing."""
    told, is_blue_green = x_dray.at("canary"), x_dray.at("blue_green")
    if is_blue_green.flag():
        if told.is_given:
            is_blue_green.problem("cannot be combined with canary", "keep one of them")
        return Canary()
    if not told.is_given:
        return None
    usual = Canary(_STEPS)
    steps = tuple(item.whole() for item in told.at("steps").items())
    if told.at("steps").is_given and not steps:
        told.at("steps").problem("is empty", "write [5, 25, 50], or blue_green: true instead")
    return Canary(
        steps or usual.steps,
        told.at("pause").duration(usual.pause_s),
        told.at("error_percent").ratio(usual.error_percent),
    )
