"""Reads a service's `x-dray.canary` and `x-dray.blue_green` settings."""

from __future__ import annotations

from typing import Final

from dray.compose.project.reader import ConfigCursor
from dray.model import Canary

__all__ = ["convert_canary"]

_DEFAULT_STEP_PERCENTS: Final = (5, 25, 50)


def convert_canary(x_dray: ConfigCursor) -> Canary | None:
    """Convert the canary settings, which are already validated; None if they are absent."""
    settings, is_blue_green = x_dray.child("canary"), x_dray.child("blue_green")
    if is_blue_green.as_bool():
        if settings.is_set:
            is_blue_green.report_load_error("cannot be combined with canary", "keep one of them")
        return Canary()
    if not settings.is_set:
        return None
    default = Canary(_DEFAULT_STEP_PERCENTS)
    steps = tuple(item.as_int() for item in settings.child("steps").items())
    if settings.child("steps").is_set and not steps:
        settings.child("steps").report_load_error(
            "is empty", "write [5, 25, 50], or blue_green: true instead"
        )
    return Canary(
        steps or default.steps,
        settings.child("pause").as_duration_s(default.pause_s),
        settings.child("error_percent").as_float(default.error_percent),
    )
