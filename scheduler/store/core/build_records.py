"""Defines what is stored of the builds of syncs."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class SyncImage:
    """An image that a sync has built.

    Attributes:
        image: Its name in the files.
        inputs: Salted digest of all that it was built from.
        reference: Its name by content.
    """

    image: str
    inputs: bytes
    reference: str
    content: str = ""
    platform: str = ""


@dataclass(frozen=True, slots=True)
class BuildLogRecord:
    """The end of the log of a sync's latest finished build. No snapshot has it.

    Attributes:
        started_unix_s: When that build began.
        offset: The number of characters before those that are kept.
    """

    started_unix_s: float
    offset: int = 0
    compressed: bytes = field(default=b"", repr=False)
