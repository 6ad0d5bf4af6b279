"""Reads a service's `x-dray.canary` and `x-dray.blue_green` settings."""

from __future__ import annotations

from typing import Final

from dray.compose.project.reader import ConfigCursor
from dray.model import Canary

__all__ = ["canary"]

_DEFAULT_STEP_PERCENTS: Final = (5, 25, 50)


def canary(x_dray: ConfigCursor) -> Canary | None:
    """Convert the canary settings, which are already validated; None if they are absent."""
    settings, is_blue_green = x_dray.at("canary"), x_dray.at("blue_green")
    if is_blue_green.flag():
        if settings.is_given:
            is_blue_green.problem("cannot be combined with canary", "keep one of them")
        return Canary()
    if not settings.is_given:
        return None
    default = Canary(_DEFAULT_STEP_PERCENTS)
    steps = tuple(item.whole() for item in settings.at("steps").items())
    if settings.at("steps").is_given and not steps:
        settings.at("steps").problem("is empty", "write [5, 25, 50], or blue_green: true instead")
    return Canary(
        steps or default.steps,
        settings.at("pause").duration(default.pause_s),
        settings.at("error_percent").ratio(default.error_percent),
    )
