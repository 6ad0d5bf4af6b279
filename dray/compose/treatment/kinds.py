"""Defines the support statuses of Compose keys."""

from __future__ import annotations

import enum
from dataclasses import dataclass

__all__ = ["KeySupport", "Treatment", "ValueSupport"]


class Treatment(enum.Enum):
    """The support status of a Compose key."""

    HONOURED = "honoured"
    """Supported."""
    MEANINGLESS = "does not apply here"
    """Accepted, has no effect, and the reason is given."""
    REFUSED = "refused"
    """Not supported in a cluster; a reason and an alternative are given."""


@dataclass(frozen=True, slots=True)
class KeySupport:
    """The support status of one key.

    Attributes:
        path: Its path, with "*" for names that users choose and "[]" for items of a list.
        treatment: Its status.
        reason: Why not (MEANINGLESS, REFUSED); a remark (HONOURED).
        instead: What to do (REFUSED).
        neutral: Values that ask for nothing beyond the default, and so are not reported.
        is_vital: The rejection cannot be ignored: the service makes no sense without the key.
    """

    path: str
    treatment: Treatment = Treatment.HONOURED
    reason: str = ""
    instead: str = ""
    neutral: tuple[object, ...] = ()
    is_vital: bool = False


@dataclass(frozen=True, slots=True)
class ValueSupport:
    """The support status of particular values of a key, which overrides its `KeySupport`.

    Attributes:
        path: As in `KeySupport`: what is treated, with all that is below it.
        values: The values, as users write them; a trailing "*" stands for any end.
        row: The treatment of them.
        key: The key of a mapping at `path` that has the value; empty: the value is at `path`.
    """

    path: str
    values: tuple[str, ...]
    row: KeySupport
    key: str = ""
