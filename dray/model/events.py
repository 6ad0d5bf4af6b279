"""Defines the cluster's events."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from dray.model.values import StringMap


class EventLevel(enum.Enum):
    """The severity of an event."""

    INFO = 1
    WARNING = 2
    ERROR = 3


class EventKind(enum.Enum):
    """What kind of thing happened."""

    PROJECT = 1
    SERVICE = 2
    TASK = 3
    NODE = 4
    ROLLOUT = 5
    JOB = 6
    VOLUME = 7
    LEADER = 8
    CLUSTER = 9


@dataclass(frozen=True, slots=True)
class Event:
    """An entry in the cluster's event log.

    Attributes:
        sequence: Number within the cluster; only grows.
        unix_s: When the event happened.
        kind: What the event is about.
        level: The event's severity.
        subject: The object's display name: "shop/web.2", "node n3".
        message: One sentence.
        reason: A constant phrase that programs can match: "node down", "image not found".
        fields: Further facts by name.
        by: The user whose request caused it; empty: unknown, or none.
    """

    sequence: int
    unix_s: float
    kind: EventKind
    level: EventLevel
    subject: str
    message: str
    reason: str = ""
    fields: StringMap = ()
    by: str = ""
