"""Detects a failed host early by sending ICMP echo requests to the next member on the ring.

A member is probed once a second, so its death goes unnoticed for half a second on average. More
probes would wake both daemons each time, and each could raise a false suspicion. The kernel alone
answers an echo request, so a node sends ten a second to its neighbour. Missing replies are not
evidence: they only start a regular probe immediately.
"""

from __future__ import annotations

from typing import Final, Protocol

from dray.model import Member
from dray.names import NodeId

ECHO_INTERVAL_S: Final = 0.1
# Silence counts after so many replies in a row. A link that loses a quarter of its packets seldom
# gets there, and adds less than one probe to a hundred.
STABLE_AFTER_REPLIES: Final = 10
SILENT_AFTER_MISSES: Final = 2
# After this many misses ICMP is assumed to be filtered, and is retried only rarely.
ICMP_FILTERED_AFTER_MISSES: Final = 10
ICMP_FILTERED_RETRY_TICKS: Final = 300


class EchoTransport(Protocol):
    """Sends echo requests, without waiting."""

    def send_echo_request(self, host: str) -> None:
        """Send one; a failure to send is a loss."""
        ...

    def has_new_reply(self, host: str) -> bool:
        """Return whether a reply of this host has come since the last call."""
        ...


class EchoMonitor:
    """Tracks the ICMP echo replies of one member's host."""

    def __init__(self, port: EchoTransport) -> None:
        self._transport = port
        self._monitored_member: tuple[NodeId, int, str] | None = None
        self._consecutive_replies = 0  # before the current misses
        self._consecutive_misses = 0

    def send_next_echo(self, neighbour: Member | None) -> NodeId | None:
        """Send the next echo request; return the neighbour if it has just fallen silent."""
        if neighbour is None:
            self._monitored_member = None
            return None
        watched = (neighbour.node_id, neighbour.life, neighbour.address)
        if watched != self._monitored_member:
            self._monitored_member, self._consecutive_replies, self._consecutive_misses = (
                watched,
                0,
                0,
            )
        elif self._transport.has_new_reply(neighbour.address):
            self._consecutive_replies, self._consecutive_misses = (
                1 if self._consecutive_misses else self._consecutive_replies + 1,
                0,
            )
        else:
            self._consecutive_misses += 1
        if (
            self._consecutive_misses < ICMP_FILTERED_AFTER_MISSES
            or self._consecutive_misses % ICMP_FILTERED_RETRY_TICKS == 0
        ):
            self._transport.send_echo_request(neighbour.address)
        is_silent = (
            self._consecutive_replies >= STABLE_AFTER_REPLIES
            and self._consecutive_misses == SILENT_AFTER_MISSES
        )
        return neighbour.node_id if is_silent else None
