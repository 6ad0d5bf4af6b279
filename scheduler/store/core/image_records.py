"""Defines the stored record of what a project's image tags mean."""

from __future__ import annotations

from dataclasses import dataclass

from dray.views import TagPin


@dataclass(frozen=True, slots=True)
class TagPinsRecord:
    """What the image tags of a project mean, the last changed one last. It outlasts the project."""

    pins: tuple[TagPin, ...] = ()
    undigested: tuple[TagPin, ...] = ()  # apart, since 904913595 would take them for pins

    @property
    def all_pins(self) -> tuple[TagPin, ...]:
        """The whole table."""
        return (*self.pins, *self.undigested)
