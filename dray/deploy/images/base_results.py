"""Defines what a dry run of `dray pull` reports for the base image of a build."""

from __future__ import annotations

from dataclasses import dataclass

from dray.views import PullStatus


@dataclass(frozen=True, slots=True)
class BaseImage:
    """The base of a service's last build stage, and whether the deployed image is built on it.

    Attributes:
        status: `CURRENT`, `MOVED`, or `SKIPPED` if that is unknown.
        newest_digest: What the base's tag names now; empty: unknown.
        reason: Why the status is unknown, or what to do.
    """

    image: str
    status: PullStatus
    newest_digest: str = ""
    reason: str = ""
