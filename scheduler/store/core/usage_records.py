"""Defines the stored history of what services use, and of what they listen on."""

from __future__ import annotations

from dataclasses import dataclass

from dray.model import ExpectedPorts, ServiceKey


@dataclass(frozen=True, slots=True)
class DailyPeak:
    """The highest usage of one task of a service, on one day on which it ran.

    Attributes:
        cpu_millis: The average over replicas and over some minutes.
        memory_bytes: Of the largest replica, without the page cache.
        was_killed: A process was killed for memory, so it needs more than was measured.
    """

    since_unix_s: float
    cpu_millis: int = 0
    memory_bytes: int = 0
    was_killed: bool = False


@dataclass(frozen=True, slots=True)
class UsageRecord:
    """The measured history of a service, from which its needs are estimated.

    Attributes:
        days: The newest first.
        measured_s: For how long it was measured, up to the end of its warm-up.
    """

    days: tuple[DailyPeak, ...] = ()
    measured_s: float = 0.0


@dataclass(frozen=True, slots=True)
class PortsVerdict:
    """What the tasks of a service were seen to listen on.

    Attributes:
        expected: What its nodes expect of its tasks.
        has_standbys: It had standbys when one of its tasks last listened.
    """

    service: ServiceKey
    expected: ExpectedPorts
    has_standbys: bool = False
