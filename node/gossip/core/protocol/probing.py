"""Runs SWIM's failure detector: the direct and indirect probes of each protocol period.

In each period every member is pinged by one other member, a different one each time. On timeout it
is pinged again, a few helpers ping it indirectly, and a TCP connect tests its kernel. An indirect
ack ends the probe but is never evidence. If nothing responds, the member is suspected
(`suspicion`). While several members are suspect, several are probed at a time.

The order is derived from the wall clock, without messages. With random choice some members would be
skipped for several periods: with five nodes, 3 of 100 deaths would go unprobed for 2.5 periods, and
in large clusters 1 of 25. A wrong clock makes a node's probes uneven, but still one per period.

A member that only helpers can reach is alive but may be cut off from most nodes. Its witnesses
probe it in every period, and `DIRECT_FAILURES_MIN` consecutive failures count as evidence.

An overloaded member is not silent: its kernel accepts the connection, and its acks come late.
"""

from __future__ import annotations

import dataclasses
import math
from dataclasses import dataclass
from typing import Final

from dray.model import Member, MemberState, ReachKind
from dray.names import NodeId
from dray.node.gossip.core.interface import EvidenceChanged, GossipAddress, StartTcpProbe
from dray.node.gossip.core.members.observations import ContactTracker, LocalHealth, ProbeResultLog
from dray.node.gossip.core.protocol.outbox import Outbox, gossip_address_of
from dray.node.gossip.core.protocol.suspicion import SuspicionTracker
from dray.node.gossip.core.wire.messages import Ack, Nack, Ping, PingRequest, WrongTarget
from dray.node.gossip.core.wire.rumours import rumour_from_member

PROBE_PERIOD_TIMER: Final = "probe"
PROBE_TIMEOUT_TIMER: Final = "ask"
PROBE_VERDICT_TIMER: Final = "verdict"
NACK_TIMER: Final = "nack"
# Unanswered pings on behalf of others; beyond it the oldest is dropped.
RELAYED_PINGS_MAX: Final = 256
CONCURRENT_PROBES_MAX: Final = 64  # under way at one time
RECOVERY_PROBES_MAX: Final = 32  # per period, of members that are alive again
DIRECT_FAILURES_MIN: Final = 3  # a quarter of the datagrams may be lost: 8 % of the probes, each
NACK_TIMEOUT_FACTOR: Final = 1.2  # of the asker's least timeout: in time for its verdict


@dataclass(slots=True)
class _PendingProbe:
    """A probe under way."""

    sequence: int
    target_boot_number: int
    sent_at_s: float
    timeout_s: float
    is_triggered_by_icmp_loss: bool = False
    helpers_asked: int = 0
    nacks: int = 0
    is_confirmed_alive: bool = False
    tcp_probe_result: ReachKind | None = None


@dataclass(frozen=True, slots=True)
class _RelayedPing:
    """A ping sent on behalf of another node."""

    requester: GossipAddress
    sequence: int
    target: NodeId


class Prober:
    """The probes of one core, and those that it makes for others."""

    def __init__(
        self,
        out: Outbox,
        contacts: ContactTracker,
        evidence: ProbeResultLog,
        awareness: LocalHealth,
        suspicions: SuspicionTracker,
    ) -> None:
        self._outbox = out
        self._parameters = out.parameters
        self._store = out.store
        self._roster = out.roster
        self._contacts = contacts
        self._probe_results = evidence
        self._local_health = awareness
        self._suspicions = suspicions
        self._counters = out.counters
        self._pending_probes: dict[NodeId, _PendingProbe] = {}
        self._relayed_pings: dict[int, _RelayedPing] = {}  # oldest first
        self._indirectly_reachable_nodes: set[NodeId] = set()  # reached through helpers only
        self._probe_round = 0
        self._wall_clock_offset_s = 0.0  # of `now_s`
        self.next_period_at_s = 0.0  # when the next period begins

    def state_sizes_and_limits(self) -> dict[str, tuple[int, int]]:
        """Return how large each part is, and how large it may become."""
        return {
            "probes": (len(self._pending_probes), CONCURRENT_PROBES_MAX),
            "relays": (len(self._relayed_pings), RELAYED_PINGS_MAX),
            "doubted": (len(self._indirectly_reachable_nodes), CONCURRENT_PROBES_MAX),
        }

    # ---- own probes

    def set_wall_clock(self, unix_s: float, now_s: float) -> None:
        """Note the time of day; the next turn is computed from it."""
        self._wall_clock_offset_s = unix_s - now_s

    def schedule_next_period(self, now_s: float, wait_s: float = 0.0) -> None:
        """Arm this node's first turn after some seconds."""
        wall_clock_s = now_s + self._wall_clock_offset_s + wait_s
        own_id, others = self._outbox.identity.node_id, self._roster.present_peer_count
        ring_index, period_s = self._roster.ring_index(own_id), self._parameters.probe_period_s
        begins_s, self._probe_round = next_probe_round(
            wall_clock_s, ring_index, others + 1, period_s
        )
        self.next_period_at_s = begins_s - self._wall_clock_offset_s
        self._outbox.arm_timer(PROBE_PERIOD_TIMER, "", self.next_period_at_s)

    def on_period(self, now_s: float) -> None:
        """Probe the members that this node has to probe in this period."""
        # Where one member has died, others may have, too.
        count = min(1 + self._suspicions.suspect_count, self._parameters.parallel_probes)
        steps = probe_ring_offsets(self._probe_round, self._roster.present_peer_count, count)
        # Half a period, as the place on the ring may have changed, or the clock.
        self.schedule_next_period(now_s, self._parameters.probe_period_s / 2)
        for member in self._roster.members_at_ring_offsets(self._outbox.identity.node_id, steps):
            if member.node_id not in self._pending_probes:
                self._start_probe(member, now_s)
        # The leader would hold an outdated failure against them until their next turn.
        for member in self._suspicions.take_recovered_members(RECOVERY_PROBES_MAX):
            if member.node_id not in self._pending_probes:
                self._start_probe(member, now_s)
        for node_id in sorted(self._indirectly_reachable_nodes):
            watched_member = self._store.member(node_id)
            if watched_member is None or watched_member.state is not MemberState.ALIVE:
                self._indirectly_reachable_nodes.discard(node_id)
            elif node_id not in self._pending_probes:
                self._start_probe(watched_member, now_s)

    def probe_now(self, node_id: NodeId, now_s: float) -> None:
        """Probe a live member immediately, outside the regular schedule."""
        member = self._store.member(node_id)
        if member is None or member.state is not MemberState.ALIVE:
            return
        if node_id != self._outbox.identity.node_id and node_id not in self._pending_probes:
            self._counters.hastened += 1
            self._start_probe(member, now_s, is_hastened=True)

    def _start_probe(self, member: Member, now_s: float, *, is_hastened: bool = False) -> None:
        if len(self._pending_probes) >= CONCURRENT_PROBES_MAX:
            return
        parameters = self._parameters
        timeout_s = self._contacts.probe_timeout_s(
            member.node_id, parameters.probe_timeout_min_s, parameters.probe_timeout_max_s
        )
        timeout_s *= self._local_health.timeout_multiplier
        probe = _PendingProbe(
            self._outbox.next_sequence(), member.life, now_s, timeout_s, is_hastened
        )
        self._pending_probes[member.node_id] = probe
        self._counters.probes += 1
        self._outbox.send_to_member(member, Ping(probe.sequence, member.node_id))
        self._outbox.arm_timer(PROBE_TIMEOUT_TIMER, member.node_id, now_s + timeout_s)

    def on_probe_timeout(self, node_id: NodeId, now_s: float) -> None:
        """Ping again, ask helpers and connect by TCP: there was no answer in the usual time."""
        probe = self._pending_probes.get(node_id)
        member = self._store.member(node_id)
        if probe is None or member is None:
            self._pending_probes.pop(node_id, None)
            return
        parameters = self._parameters
        ping = Ping(probe.sequence, node_id)
        self._outbox.send_to_member(member, ping)
        target_address = gossip_address_of(member)
        for helper in self._roster.sample_members(parameters.helpers, but=node_id):
            probe.helpers_asked += helper.state is MemberState.ALIVE
            self._outbox.send_to_member(
                helper, PingRequest(probe.sequence, node_id, target_address)
            )
        data = self._outbox.encode_message_for_member(member, ping)
        timeout_s = self._contacts.tcp_timeout_s(node_id, parameters.tcp_probe_timeout_s)
        self._outbox.add_effect(StartTcpProbe(node_id, target_address, timeout_s, data))
        remaining_s = probe.timeout_s * (parameters.suspect_after_timeouts - 1)
        self._outbox.arm_timer(PROBE_VERDICT_TIMER, node_id, now_s + remaining_s)

    def on_verdict_timer(self, node_id: NodeId, now_s: float) -> None:
        """End a probe that was not answered directly, once this node may judge."""
        if node_id in self._pending_probes and not self._local_health.may_declare_failures(now_s):
            wait_s = (
                self._local_health.verdict_suspension_remaining_s(now_s)
                + self._parameters.final_ping_interval_s
            )
            self._outbox.arm_timer(PROBE_VERDICT_TIMER, node_id, now_s + wait_s)
            return
        probe = self._pending_probes.pop(node_id, None)
        member = self._store.member(node_id)
        if probe is None or member is None or member.life != probe.target_boot_number:
            return
        contact = self._contacts.get_or_create(node_id)
        contact.missed_probes += 1
        contact.overdue_probe = (probe.sequence, probe.sent_at_s)
        if probe.is_confirmed_alive:
            if not contact.tcp_only_acks and probe.tcp_probe_result in (None, ReachKind.SILENT):
                self._watch_indirect_only(member, contact.missed_probes, now_s)
            return
        self._counters.unanswered += 1
        if probe.is_triggered_by_icmp_loss and probe.helpers_asked and not probe.nacks:
            return  # all are silent: it is rather this node that is cut off
        if not probe.nacks:  # one nack proves that this node can send and receive
            self._local_health.adjust_score(probe.helpers_asked)
        self._suspicions.start_suspicion(member, probe.tcp_probe_result, now_s)

    def _watch_indirect_only(self, member: Member, missed: int, now_s: float) -> None:
        """Probe a member that only others reach in each period, if this node is its witness."""
        _, is_witness = self._suspicions.find_witnesses(member.node_id)
        if not is_witness:
            self._indirectly_reachable_nodes.discard(member.node_id)
        elif (
            member.node_id in self._indirectly_reachable_nodes
            or len(self._indirectly_reachable_nodes) < CONCURRENT_PROBES_MAX
        ):
            self._indirectly_reachable_nodes.add(member.node_id)
            if missed >= DIRECT_FAILURES_MIN:
                self._suspicions.record_probe_result(member, ReachKind.SILENT, now_s)

    def cancel_all_probes(self) -> None:
        """Cancel all probes: this node was paused and may have missed responses."""
        for node_id in self._pending_probes:
            self._outbox.timers.disarm(PROBE_TIMEOUT_TIMER, node_id)
            self._outbox.timers.disarm(PROBE_VERDICT_TIMER, node_id)
        self._pending_probes.clear()

    # ---- answers

    def on_ack(self, ack: Ack, sender: Member, now_s: float, *, is_streamed: bool) -> None:
        """Handle an answer: to a probe, through a helper, or to be passed on."""
        if ack.indirect_target is not None:
            self._on_indirect_ack(ack, ack.indirect_target, now_s)
            return
        probe = self._pending_probes.get(sender.node_id)
        if probe is None or probe.sequence != ack.sequence:
            if not is_streamed:
                self._contacts.record_late_ack(sender.node_id, ack.sequence, now_s)
                self._suspicions.withdraw_failure(sender, now_s)
                self._relay_ack(ack, sender)
            return
        contact = self._contacts.get_or_create(sender.node_id)
        if is_streamed:  # it lives; that datagrams do not arrive is another matter
            contact.tcp_only_acks += 1
            probe.is_confirmed_alive = True
            return
        del self._pending_probes[sender.node_id]
        self._indirectly_reachable_nodes.discard(sender.node_id)
        self._outbox.timers.disarm(PROBE_TIMEOUT_TIMER, sender.node_id)
        self._outbox.timers.disarm(PROBE_VERDICT_TIMER, sender.node_id)
        self._contacts.record_ack(sender.node_id, now_s - probe.sent_at_s, now_s)
        self._local_health.adjust_score(-1)
        if self._probe_results.record_result(
            sender.node_id, sender.life, ReachKind.ANSWERED, now_s
        ):
            self._outbox.add_effect(EvidenceChanged(self._probe_results.change_count))
        known = self._store.member(sender.node_id)
        assert known is not None, "who has just been heard is a member"
        self._store.put_member(
            dataclasses.replace(
                known, seen=ReachKind.ANSWERED, seen_at_s=now_s, rtt_s=contact.rtt_s
            )
        )

    def on_nack(self, nack: Nack) -> None:
        """Record that a helper is alive but got no response from the target."""
        for probe in self._pending_probes.values():
            if probe.sequence == nack.sequence:
                probe.nacks += 1

    def on_wrong_target(self, message: WrongTarget, source: GossipAddress) -> None:
        """Note that a target's address belongs to another node now: the target is gone."""
        for node_id, probe in self._pending_probes.items():
            member = self._store.member(node_id)
            is_same_probe = probe.sequence == message.sequence
            if is_same_probe and member is not None and gossip_address_of(member) == source:
                probe.tcp_probe_result = ReachKind.REFUSED

    def on_tcp_probe_connected(self, node_id: NodeId) -> None:
        """Note that a target's host is up: a probe ends before its connection times out."""
        probe = self._pending_probes.get(node_id)
        if probe is not None and probe.tcp_probe_result is None:
            probe.tcp_probe_result = ReachKind.ACCEPTED

    def on_tcp_probe_result(self, node_id: NodeId, reach: ReachKind) -> None:
        """Record the result of a TCP connect probe."""
        probe = self._pending_probes.get(node_id)
        if probe is not None and reach is not ReachKind.ANSWERED:
            probe.tcp_probe_result = reach

    def _on_indirect_ack(self, ack: Ack, about: NodeId, now_s: float) -> None:
        self._suspicions.on_indirect_ack(about, ack.boot_number, now_s)
        probe = self._pending_probes.get(about)
        known = self._store.member(about)
        if probe is None or probe.sequence != ack.sequence or known is None:
            return
        probe.is_confirmed_alive = True
        probe.nacks = probe.helpers_asked
        if (ack.boot_number, ack.incarnation) > (known.life, known.incarnation):
            rumour = rumour_from_member(dataclasses.replace(known, state=MemberState.ALIVE))
            rumour = dataclasses.replace(rumour, life=ack.boot_number, incarnation=ack.incarnation)
            self._suspicions.apply_rumour(rumour, now_s)

    # ---- indirect probes for other nodes

    def on_ping_request(self, request: PingRequest, source: GossipAddress, now_s: float) -> None:
        """Ping a member for a peer."""
        if len(self._relayed_pings) >= RELAYED_PINGS_MAX:
            oldest = next(iter(self._relayed_pings))
            del self._relayed_pings[oldest]
            self._outbox.timers.disarm(NACK_TIMER, str(oldest))
        sequence = self._outbox.next_sequence()
        self._relayed_pings[sequence] = _RelayedPing(source, request.sequence, request.target)
        self._outbox.send(request.address, Ping(sequence, request.target))
        wait_s = NACK_TIMEOUT_FACTOR * self._parameters.probe_timeout_min_s
        self._outbox.arm_timer(NACK_TIMER, str(sequence), now_s + wait_s)

    def on_nack_timer(self, key: str) -> None:
        """Tell the peer that asked that we are alive and the target has not answered."""
        relay = self._relayed_pings.get(int(key))
        if relay is not None:
            self._outbox.send(relay.requester, Nack(relay.sequence))

    def _relay_ack(self, ack: Ack, sender: Member) -> None:
        relay = self._relayed_pings.get(ack.sequence)
        if relay is None or relay.target != sender.node_id:
            return
        del self._relayed_pings[ack.sequence]
        self._outbox.timers.disarm(NACK_TIMER, str(ack.sequence))
        answer = Ack(relay.sequence, sender.node_id, sender.life, sender.incarnation)
        self._outbox.send(relay.requester, answer)


def next_probe_round(shared_s: float, place: int, count: int, period_s: float) -> tuple[float, int]:
    """Return a node's first turn at a time or after it: when it begins, and its number.

    Turns of one number are spread over the period, the last place's first: so the time between two
    probes of one member is at most (1 + 2 / `count`) periods, and never are all sent at once.

    Args:
        shared_s: The time, seconds, on a clock that the nodes share.
        place: The node's among those present, in the order of ids, 0 to `count` - 1.
        count: How many are present, this node included, at least 1.
        period_s: The length of a turn, seconds, above 0.
    """
    share = (count - 1 - place) / count
    number = math.ceil(shared_s / period_s - share)
    return (number + share) * period_s, number


def probe_ring_offsets(turn: int, others: int, wanted: int) -> list[int]:
    """Return the members that a node probes in a turn, as steps on the ring; 0 is the next one.

    The first moves on by one in each turn. All nodes' first ones are different members, so are
    their second ones, and so on: a member is probed as often as any other.

    Args:
        others: How many are present beside this node, at least 0.
        wanted: How many to probe, at least 1; at most all others are.
    """
    count = min(others, wanted)
    return [(turn + step * others // count) % others for step in range(count)]
