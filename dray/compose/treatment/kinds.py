"""Defines the support statuses of Compose keys."""

from __future__ import annotations

import enum
from dataclasses import dataclass

__all__ = ["KeySupport", "SupportStatus", "ValueSupport"]


class SupportStatus(enum.Enum):
    """The support status of a Compose key."""

    SUPPORTED = "honoured"
    """Supported."""
    IGNORED = "does not apply here"
    """Accepted, has no effect, and the reason is given."""
    UNSUPPORTED = "refused"
    """Not supported in a cluster; a reason and an alternative are given."""


@dataclass(frozen=True, slots=True)
class KeySupport:
    """The support status of one key.

    Attributes:
        path: Its path, with "*" for names that users choose and "[]" for items of a list.
        status: Its status.
        reason: Why not (MEANINGLESS, REFUSED); a remark (HONOURED).
        alternative: What to do (REFUSED).
        harmless_values: Values that ask for nothing beyond the default, and so are not reported.
        is_never_ignorable: The rejection cannot be ignored: the service makes no sense without the
            key.
    """

    path: str
    status: SupportStatus = SupportStatus.SUPPORTED
    reason: str = ""
    alternative: str = ""
    harmless_values: tuple[object, ...] = ()
    is_never_ignorable: bool = False


@dataclass(frozen=True, slots=True)
class ValueSupport:
    """The support status of particular values of a key, which overrides its `KeySupport`.

    Attributes:
        path: As in `KeySupport`: what is treated, with all that is below it.
        values: The values, as users write them; a trailing "*" stands for any end.
        support: The treatment of them.
        key: The key of a mapping at `path` that has the value; empty: the value is at `path`.
    """

    path: str
    values: tuple[str, ...]
    support: KeySupport
    key: str = ""
