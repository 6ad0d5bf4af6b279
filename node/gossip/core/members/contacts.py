"""Tracks each member's last direct contact and probe round-trip time, for adaptive timeouts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from dray.names import NodeId

__all__ = ["ContactStats", "ContactTracker"]

RTT_SMOOTHING_GAIN: Final = 1 / 8  # RFC 6298, section 2
VARIANCE_SMOOTHING_GAIN: Final = 1 / 4
RTT_VARIANCE_FACTOR: Final = 8  # twice TCP's: an early timeout costs only four datagrams
PATH_SAMPLES: Final = 6  # the fastest of these is the path's delay, without retries and busy hosts
LAN_RTT_MAX_S: Final = 0.02  # the protocol's fixed timeouts allow for this much
PATH_DELAY_MAX_S: Final = 1.0  # above a geostationary satellite link


@dataclass(slots=True)
class ContactStats:
    """Contact statistics for one member during one boot of its daemon.

    Attributes:
        last_heard_at_s: When anything last came directly from it; None: never.
        rtt_s: Smoothed round trip of probes; None: not measured.
        rtt_variance_s: Smoothed deviation of it.
        missed_probes: Direct probes by datagram without an answer, since the last answer.
        tcp_only_acks: Answers on a stream since the last one by datagram.
        recent_rtts_s: The last `PATH_SAMPLES` round trips.
        overdue_probe: Sequence number and send time of the last probe that timed out.
    """

    last_heard_at_s: float | None = None
    rtt_s: float | None = None
    rtt_variance_s: float = 0.0
    missed_probes: int = 0
    tcp_only_acks: int = 0
    recent_rtts_s: tuple[float, ...] = ()
    overdue_probe: tuple[int, float] | None = None

    def add_path_sample(self, rtt_s: float) -> None:
        """Record a round trip for `ContactTracker.path_delay_s`."""
        self.recent_rtts_s = (*self.recent_rtts_s, rtt_s)[-PATH_SAMPLES:]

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
        contact.add_path_sample(rtt_s)
        return contact

    def record_late_ack(self, node_id: NodeId, sequence: int, now_s: float) -> None:
        """Measure an ack of a probe that timed out: a slow path would never be measured else."""
        contact = self.get_or_create(node_id)
        if contact.overdue_probe is not None and contact.overdue_probe[0] == sequence:
            contact.add_path_sample(now_s - contact.overdue_probe[1])
            contact.overdue_probe = None

    def path_delay_s(self, node_id: NodeId) -> float:
        """Return how much longer a round trip to a member takes than on a LAN; 0 if unknown."""
        contact = self._stats_by_node.get(node_id)
        if contact is None or not contact.recent_rtts_s:
            return 0.0
        return max(0.0, min(min(contact.recent_rtts_s) - LAN_RTT_MAX_S, PATH_DELAY_MAX_S))

    def tcp_timeout_s(self, node_id: NodeId, lan_timeout_s: float) -> float:
        """Return the timeout of a TCP probe, which takes two round trips; one more is margin."""
        return lan_timeout_s + 3 * self.path_delay_s(node_id)

    def probe_timeout_s(self, node_id: NodeId, low_s: float, high_s: float) -> float:
        """Return how long to wait for a member's answer, within limits that grow with its path.

        A member that was not measured yet gets twice the time of the others, or, without any, the
        middle of the limits.
        """
        delay_s = self.path_delay_s(node_id)
        low_s, high_s = low_s + delay_s, high_s + delay_s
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
