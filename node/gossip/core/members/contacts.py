"""Tracks each member's last direct contact and probe round-trip time, for adaptive timeouts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from dray.names import NodeId

__all__ = ["ContactStats", "ContactTracker"]

RTT_SMOOTHING_GAIN: Final = 1 / 8  # RFC 6298, section 2
VARIANCE_SMOOTHING_GAIN: Final = 1 / 4
RTT_VARIANCE_FACTOR: Final = 8  # twice TCP's: an early timeout costs only four datagrams


@dataclass(slots=True)
class ContactStats:
    """Contact statistics for one member during one boot of its daemon.

    Attributes:
        last_heard_at_s: When anything last came directly from it; None: never.
        rtt_s: Smoothed round trip of probes; None: not measured.
        rtt_variance_s: Smoothed deviation of it.
        missed_probes: Direct probes by datagram without an answer, since the last answer.
        tcp_only_acks: Answers on a stream since the last one by datagram.
    """

    last_heard_at_s: float | None = None
    rtt_s: float | None = None
    rtt_variance_s: float = 0.0
    missed_probes: int = 0
    tcp_only_acks: int = 0

    def record_ack(self, rtt_s: float, now_s: float) -> None:
        """Record the ack of a probe."""
        self.last_heard_at_s = now_s
        self.missed_probes = self.tcp_only_acks = 0
        if self.rtt_s is None:
            self.rtt_s, self.rtt_variance_s = rtt_s, rtt_s / 2
            return
        self.rtt_variance_s += (
            abs(self.rtt_s - rtt_s) - self.rtt_variance_s
        ) * VARIANCE_SMOOTHING_GAIN
        self.rtt_s += (rtt_s - self.rtt_s) * RTT_SMOOTHING_GAIN


class ContactTracker:
    """The contacts of all members that are known."""

    def __init__(self) -> None:
        self._stats_by_node: dict[NodeId, ContactStats] = {}
        self._aggregate_stats = (
            ContactStats()
        )  # of all together, for members that were not measured yet

    def __len__(self) -> int:
        return len(self._stats_by_node)

    def get_or_create(self, node_id: NodeId) -> ContactStats:
        """Return a member's contact; the caller has to `forget` it with the member."""
        contact = self._stats_by_node.get(node_id)
        if contact is None:
            contact = self._stats_by_node[node_id] = ContactStats()
        return contact

    def record_ack(self, node_id: NodeId, rtt_s: float, now_s: float) -> ContactStats:
        """Record the ack of a probe; return the member's statistics."""
        self._aggregate_stats.record_ack(rtt_s, now_s)
        contact = self.get_or_create(node_id)
        contact.record_ack(rtt_s, now_s)
        return contact

    def probe_timeout_s(self, node_id: NodeId, low_s: float, high_s: float) -> float:
        """Return how long to wait for a member's answer, within limits.

        A member that was not measured yet gets twice the time of the others, or, without any, the
        middle of the limits.
        """
        contact, factor = self.get_or_create(node_id), 1
        if contact.rtt_s is None:
            contact, factor = self._aggregate_stats, 2
        if contact.rtt_s is None:
            return (low_s + high_s) / 2
        expected_s = contact.rtt_s + RTT_VARIANCE_FACTOR * contact.rtt_variance_s
        return max(low_s, min(high_s, factor * expected_s))

    def items(self) -> list[tuple[NodeId, ContactStats]]:
        """Return all of them, by node id."""
        return sorted(self._stats_by_node.items())

    def was_heard_within(self, node_id: NodeId, duration_s: float, now_s: float) -> bool:
        """Return whether something came directly from it in that time."""
        contact = self._stats_by_node.get(node_id)
        return (
            contact is not None
            and contact.last_heard_at_s is not None
            and now_s - contact.last_heard_at_s < duration_s
        )

    def forget(self, node_id: NodeId) -> None:
        """Forget a member's statistics, after it was removed or restarted."""
        self._stats_by_node.pop(node_id, None)
