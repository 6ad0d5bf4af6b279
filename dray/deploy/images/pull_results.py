"""Defines what `dray pull` reports for each service."""

from __future__ import annotations

import enum
from dataclasses import dataclass


class PullStatus(enum.Enum):
    """What a pull found for a service. The values appear in JSON."""

    CURRENT = "current"
    """The service has the image that its tag names."""
    MOVED = "moved"
    """The tag names another image than the service has."""
    NEW = "new"
    """The project has no image for the tag yet."""
    SKIPPED = "skipped"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class PullResult:
    """The result of a pull for one service.

    Attributes:
        current_digest: The image that the service has, or had before a `down`; empty: unknown.
        newest_digest: The image that its next deployment gets after the pull; empty: unknown.
        reason: Why it was skipped or has failed, or why the service does not run the newest image.
    """

    service: str
    image: str
    status: PullStatus
    current_digest: str = ""
    newest_digest: str = ""
    reason: str = ""
