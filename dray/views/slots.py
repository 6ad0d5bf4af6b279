"""Defines the summary state of a slot (one replica of a service) in API responses."""

from __future__ import annotations

import enum
from dataclasses import dataclass

__all__ = ["SlotState", "SlotStateCount"]


class SlotState(enum.Enum):
    """The state of a slot relative to its desired state."""

    PENDING = 1
    """It has no task yet; the reason says why."""
    STARTING = 2
    """It has a task that does not run yet."""
    RUNNING = 3
    """Its task runs; its check, if it has one, does not say unhealthy."""
    UNHEALTHY = 4
    FAILED = 5
    """Its task failed and waits for its next attempt, or permanently."""
    COMPLETED = 6
    """A job's task that succeeded."""
    STOPPING = 7
    """Its task is being stopped and has no successor."""
    UNKNOWN = 8
    """It has a task whose state is unknown."""


@dataclass(frozen=True, slots=True)
class SlotStateCount:
    """How many slots are in a state.

    Attributes:
        state: The state.
        count: How many.
        crash_looping: How many of them are in a crash loop.
        restarts: Restarts of their tasks, in all.
    """

    state: SlotState
    count: int = 0
    crash_looping: int = 0
    restarts: int = 0
