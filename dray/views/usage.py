"""Defines API messages for the last hour's resource usage of nodes and their slots."""

from __future__ import annotations

from dataclasses import dataclass, field

from dray.model import SlotKey
from dray.views.header import NO_HEADER, ResponseHeader

__all__ = [
    "GetUsageHistoryResponse",
    "SlotUsage",
    "UsageHistory",
    "UsageQuery",
    "UsageSeries",
]


@dataclass(frozen=True, slots=True)
class UsageQuery:
    """Asks what a node used, and the slots of a project or service on it; empty: no slots."""

    project: str = ""
    service: str = ""


@dataclass(frozen=True, slots=True)
class UsageSeries:
    """Time series of averages over equal intervals, newest last; all have the same length.

    Attributes:
        cpu_millis: Thousandths of a CPU.
        memory_bytes: Memory.
        received_bytes: Bytes received a second.
        sent_bytes: Bytes sent a second.
        connections_millis: Thousandths of the TCP connections that were accepted a second.
    """

    cpu_millis: tuple[int, ...] = ()
    memory_bytes: tuple[int, ...] = ()
    received_bytes: tuple[int, ...] = ()
    sent_bytes: tuple[int, ...] = ()
    connections_millis: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class SlotUsage:
    """What a slot used on one node."""

    slot: SlotKey
    used: UsageSeries = field(default_factory=UsageSeries)


@dataclass(frozen=True, slots=True)
class UsageHistory:
    """The usage history of one node.

    Attributes:
        step_s: Time between two values.
        machine: The host; its traffic and connections are those of its slots.
        slots: The slots that were asked for.
    """

    step_s: float = 0.0
    machine: UsageSeries = field(default_factory=UsageSeries)
    slots: tuple[SlotUsage, ...] = ()


@dataclass(frozen=True, slots=True)
class GetUsageHistoryResponse:
    """What a node has used in the last hour."""

    header: ResponseHeader = NO_HEADER
    history: UsageHistory = field(default_factory=UsageHistory)
