"""Defines the stored record of what a project's image tags mean."""

from __future__ import annotations

from dataclasses import dataclass

from dray.views import TagPin


@dataclass(frozen=True, slots=True)
class TagPinsRecord:
    """What the image tags of a project mean, the last changed one last. It outlasts the project."""

    pins: tuple[TagPin, ...] = ()
