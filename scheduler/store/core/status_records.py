"""Defines the part of a `SyncRecord` that concerns the statuses of its commits."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ReportedStatus:
    """The last status that the repository's server was given.

    Attributes:
        outcome: A value of `Outcome`; empty: a pending status may have arrived.
        api: The value of `Api` that the server has accepted; empty: none yet.
    """

    commit: str
    outcome: str = ""
    api: str = ""
