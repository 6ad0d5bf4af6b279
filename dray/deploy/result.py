"""Defines the result of `client.up`."""

from __future__ import annotations

from dataclasses import dataclass

from dray.views import ServiceChange


@dataclass(frozen=True, slots=True)
class UpResult:
    """A deployment that has succeeded.

    Attributes:
        revision: Its revision afterwards.
        services: What happened to each service.
        warnings: The warnings that were logged.
    """

    project: str
    revision: int
    services: tuple[ServiceChange, ...]
    warnings: tuple[str, ...]
