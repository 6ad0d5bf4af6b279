"""Hides the values of changes that may come from an encrypted env file."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.views import ServiceChange, SpecChange

__all__ = ["hide_values"]

# A variable can be used anywhere, and its earlier value is unknown, so only these stay visible.
_VISIBLE_PATHS: Final = ("image", "deploy.replicas", "deploy.resources", "secrets", "configs")
_HIDDEN: Final = "(hidden)"


def hide_values(change: ServiceChange) -> ServiceChange:
    """Return a change that still names what differs."""
    return replace(change, changes=tuple(map(_hide_value, change.changes)))


def _hide_value(change: SpecChange) -> SpecChange:
    if change.path.startswith(_VISIBLE_PATHS):
        return change
    return replace(change, before=change.before and _HIDDEN, after=change.after and _HIDDEN)
