"""The gossip core: detects members that join, die or leave, and replicates the facts they publish.

A `SwimCore` is a `GossipCore`: events in, effects out, no clock, socket or randomness of its own.
node/gossip/README.md has the rules in prose. This class passes events on to the parts: `Prober`,
`SuspicionTracker` and `AntiEntropy`, which share one outbox.
"""

from __future__ import annotations

import dataclasses
from typing import Final

from dray.model import (
    Fact,
    FactKey,
    FaultKind,
    Member,
    MemberState,
    ReachKind,
    WitnessEvidence,
)
from dray.names import NodeId
from dray.node.gossip.core.config import NodeIdentity, SwimParameters
from dray.node.gossip.core.facts.local_facts import LocalFactPublisher
from dray.node.gossip.core.facts.store import FactStore, FactStoreView, MergeResult
from dray.node.gossip.core.interface import (
    DatagramReceived,
    EchoRepliesStopped,
    Effect,
    Event,
    EvidenceChanged,
    FactRefused,
    GossipAddress,
    JoinCluster,
    LeaveCluster,
    LoopLagged,
    MemberChanged,
    PublishFact,
    RemoveMembers,
    Rng,
    StartTcpProbe,
    StreamReceived,
    TcpProbeConnected,
    TcpProbeFinished,
    TimerFired,
    ViewChanged,
    WallClockRead,
)
from dray.node.gossip.core.members.observations import (
    PAUSE_THRESHOLD_S,
    ContactTracker,
    LocalHealth,
    ProbeResultLog,
)
from dray.node.gossip.core.members.roster import KNOWN_MEMBERS_MAX, MemberList
from dray.node.gossip.core.protocol.outbox import QUEUED_ITEMS_MAX, Outbox, gossip_address_of
from dray.node.gossip.core.protocol.probing import (
    CONCURRENT_PROBES_MAX,
    NACK_TIMER,
    PROBE_PERIOD_TIMER,
    PROBE_TIMEOUT_TIMER,
    PROBE_VERDICT_TIMER,
    RELAYED_PINGS_MAX,
    Prober,
)
from dray.node.gossip.core.protocol.suspicion import (
    EVIDENCE_TIMER,
    SUSPICION_TIMER,
    VERIFY_TIMER,
    SuspicionTracker,
)
from dray.node.gossip.core.protocol.sync import (
    PARTIAL_FACTS_MAX,
    PULL_TIMER,
    AntiEntropy,
    FactReassembler,
    fragment_fact,
)
from dray.node.gossip.core.wire.binary import MalformedData
from dray.node.gossip.core.wire.datagrams import (
    decode_datagram,
    decode_stream_message,
    encode_rumour,
)
from dray.node.gossip.core.wire.messages import (
    Ack,
    Datagram,
    FactFragment,
    Nack,
    PiggybackOnly,
    Ping,
    PingRequest,
    PullRequest,
    PullRequired,
    PullResponse,
    SenderHeader,
    SyncBuckets,
    SyncFacts,
    SyncMembers,
    VerifySuspect,
    WrongTarget,
)
from dray.node.gossip.core.wire.rumours import (
    BOOT_NUMBER_MAX,
    Rumour,
    is_present,
    rumour_from_member,
)

BROADCAST_TIMER: Final = "spread"
JOIN_TIMER: Final = "join"
PARTITION_HEAL_TIMER: Final = "heal"
FIRST_BROADCAST_DELAY_S: Final = 0.02  # delay before the first update after idling, to batch others
BROADCAST_DATAGRAMS_MAX: Final = 4  # per member and round, when there is a backlog
BACKLOG_ITEMS_PER_EXTRA_DATAGRAM: Final = 8  # about two datagrams of endpoints
SEEDS_MAX: Final = 256  # join addresses, including those saved before a restart
SEEDS_PER_ATTEMPT: Final = 16  # seeds pinged at a time
BROADCAST_FRAGMENTS_MAX: Final = 4  # of a piggybacked fact: about 100 endpoints
LEAVE_FANOUT: Final = 8  # notified immediately when this node leaves
CONTACT_TIME_REFRESH_INTERVAL_S: Final = 1.0  # the view's times of contact are at most this old
REMOVALS_PER_COMMAND_MAX: Final = 256  # members that one command removes
# Unanswered in a row by a member that is heard: the link works in one direction.
ONE_WAY_LINK_MISSED_PROBES_MIN: Final = 5
UDP_BLOCKED_PROBES_MIN: Final = 3  # answered on streams only, in a row
CLONE_FAULT_TTL_S: Final = 60.0  # for so long another daemon with this id is a fault
LAG_FAULT_THRESHOLD_S: Final = 0.5  # a loop that runs this late is a fault


class SwimCore:
    """The protocol of one node. See `GossipCore` for what it promises."""

    def __init__(
        self, identity: NodeIdentity, parameters: SwimParameters, rng: Rng, first_sequence: int = 0
    ) -> None:
        """Make the core of a node that knows no other member.

        Args:
            identity: Who it is, in this life.
            parameters: The same on all nodes.
            first_sequence: Number of its first view: above those of a core that it replaces.
        """
        self._identity = identity
        self._parameters = parameters
        self._rng = rng
        self._store = store = FactStore(first_sequence, identity.node_id)
        self._roster = roster = MemberList(store, rng)
        self._contacts = contacts = ContactTracker()
        self._probe_results = evidence = ProbeResultLog()
        self._outbox = out = Outbox(identity, parameters, store, roster)
        self.counters = out.counters
        late_after_s = parameters.probe_timeout_min_s / 2
        self._local_health = awareness = LocalHealth(
            parameters.local_health_score_max, late_after_s
        )
        self._suspicions = SuspicionTracker(out, contacts, evidence, awareness)
        self._prober = Prober(out, contacts, evidence, awareness, self._suspicions)
        self._anti_entropy = AntiEntropy(out, rng)
        self._reassembler = FactReassembler()
        self._fact_publisher = LocalFactPublisher(store, identity.node_id, identity.boot_number)
        self._seeds: tuple[GossipAddress, ...] = ()
        self._is_leaving = False
        self._last_broadcast_at_s = float("-inf")
        self._clone_seen_at_s = float("-inf")
        self._last_overdue_probe_s = float("-inf")  # the probe time whose lateness was noted
        address = identity.address
        store.put_member(
            Member(
                identity.node_id,
                identity.name,
                address.host,
                address.port,
                identity.boot_number,
                0,
                MemberState.ALIVE,
            )
        )

    # ---- the `GossipCore` interface

    def start(self, now_s: float) -> list[Effect]:
        """Return the first effects. Called once, before any event."""
        self._prober.schedule_next_period(now_s)
        self._outbox.arm_timer(
            PARTITION_HEAL_TIMER, "", now_s + self._parameters.partition_heal_period_s
        )
        return self._take_effects(now_s)

    def handle(self, event: Event, now_s: float) -> list[Effect]:
        """Handle one event and return the resulting effects, in order."""
        self._detect_overdue_probe(event, now_s)
        match event:
            case DatagramReceived():
                self._on_raw_message(event.data, event.source, 0, now_s)
            case TimerFired():
                self._on_timer(event, now_s)
            case LeaveCluster():
                self._on_leave()
            case _ if self._is_leaving:
                pass
            case StreamReceived():
                self._on_stream(event, now_s)
            case TcpProbeConnected():
                self._prober.on_tcp_probe_connected(event.target)
            case TcpProbeFinished():
                self._on_tcp_probe_finished(event, now_s)
            case EchoRepliesStopped():
                self._prober.probe_now(event.target, now_s)
            case WallClockRead():
                self._prober.set_wall_clock(event.unix_s, now_s)
            case LoopLagged():
                self._record_loop_lag(event.lateness_s, now_s)
            case JoinCluster():
                self._on_join(event, now_s)
            case PublishFact():
                self._on_publish(event, now_s)
            case RemoveMembers():
                self._on_remove(event, now_s)
        return self._take_effects(now_s)

    def _detect_overdue_probe(self, event: Event, now_s: float) -> None:
        """Record loop lag, once per period, if an event arrives before an overdue probe timer."""
        due_s = self._prober.next_period_at_s
        if now_s > due_s > self._last_overdue_probe_s and not isinstance(event, TimerFired):
            self._last_overdue_probe_s = due_s
            self._record_loop_lag(now_s - due_s, now_s)

    def _on_stream(self, event: StreamReceived, now_s: float) -> None:
        if event.stream_id < 0 or self._anti_entropy.is_awaiting_stream(event.stream_id):
            self._on_raw_message(event.data, event.source, event.stream_id, now_s)

    def _on_join(self, event: JoinCluster, now_s: float) -> None:
        own_address = self._identity.address
        self._seeds = tuple(seed for seed in event.seeds if seed != own_address)[:SEEDS_MAX]
        self._ping_seeds(now_s)

    def copy_state_from(self, known: FactStore) -> None:
        """Start from what another store has, this node included; before any other member is known.

        For simulations: a real node learns from its peers.
        """
        self._store.copy_state_from(known)
        self._roster.load_members_from_store(self._identity.node_id)
        self._fact_publisher.resume_from_stored_version()

    def view(self) -> FactStoreView:
        """Return the current view."""
        return self._store.view()

    def ring_successor(self) -> Member | None:
        """Return the next living member on the ring of ids; None: there is none."""
        return next(self._roster.iter_alive_successors(self._identity.node_id), None)

    @property
    def digest(self) -> int:
        """The digest of everybody present and their facts: equal in equal views."""
        return self._store.digest

    def evidence(self, now_s: float) -> tuple[WitnessEvidence, ...]:
        """Return the results of this node's own probes, sorted by target."""
        reports: list[WitnessEvidence] = []
        is_cut_off = self._is_isolated()
        watched = self._suspicions.witnessed_node_ids()
        for node_id in sorted(watched.union(self._probe_results.list_reportable(now_s))):
            member = self._store.member(node_id)
            if member is None:
                continue
            finding = self._probe_results.get_result(node_id, member.life)
            if finding is None or finding.is_withheld or member.state is MemberState.LEFT:
                continue
            last_s = self._contacts.get_or_create(node_id).last_heard_at_s
            reports.append(
                WitnessEvidence(
                    self._identity.node_id,
                    node_id,
                    member.life,
                    finding.reachability,
                    max(0.0, now_s - finding.unchanged_since_s),
                    None if last_s is None else max(0.0, now_s - last_s),
                    is_cut_off,
                )
            )
        return tuple(reports)

    def faults(self, now_s: float) -> tuple[tuple[FaultKind, str], ...]:
        """Return this node's network and timing faults."""
        faults: list[tuple[FaultKind, str]] = []
        for node_id, contact in self._contacts.items():
            if not (contact.tcp_only_acks or contact.missed_probes):
                continue
            member = self._store.member(node_id)
            if member is None or not is_present(member):
                continue
            if contact.tcp_only_acks >= UDP_BLOCKED_PROBES_MIN:
                text = f"{member.name} responds to gossip over TCP but not UDP: open UDP port "
                faults.append((FaultKind.UDP_BLOCKED, f"{text}{member.gossip_port} between nodes"))
            elif (
                contact.missed_probes >= ONE_WAY_LINK_MISSED_PROBES_MIN
                and self._contacts.was_heard_within(
                    node_id,
                    2.0 * ONE_WAY_LINK_MISSED_PROBES_MIN * self._parameters.probe_period_s,
                    now_s,
                )
            ):
                text = f"{member.name} reaches this node but does not respond to its probes: "
                faults.append((FaultKind.ONE_WAY_LINK, f"{text}look for a one-way filter or route"))
        if now_s - self._clone_seen_at_s < CLONE_FAULT_TTL_S:
            text = "another daemon uses this node's id: one of the two has a copied data "
            faults.append((FaultKind.CLONE, f"{text}directory; remove the copy"))
        lateness_s = self._local_health.worst_recent_lag_s(now_s)
        if lateness_s >= LAG_FAULT_THRESHOLD_S:
            text = f"the gossip loop lagged by {lateness_s:.1f} s: the node is short of CPU time"
            faults.append((FaultKind.DAEMON_LATE, text))
        return tuple(faults)

    def is_synchronized(self) -> bool:
        """Return whether it has received a peer's whole state since its start."""
        return self._anti_entropy.has_pulled

    def is_broadcast_pending(self, name: str) -> bool:
        """Return whether a fact of this node is still queued for its initial broadcast.

        An empty name refers to the node's own state, that is, its leave announcement.
        """
        if not name:
            return self._outbox.broadcast_queue.has_subject(self._identity.node_id)
        key = self._fact_publisher.make_fact_key(name)
        return any(
            self._outbox.broadcast_queue.has_subject(_make_subject(key, index))
            for index in range(BROADCAST_FRAGMENTS_MAX)
        )

    def state_sizes_and_limits(self) -> dict[str, tuple[int, int]]:
        """Return how large each part of the state is, and how large it may become."""
        timers_max = 8 + 5 * KNOWN_MEMBERS_MAX + CONCURRENT_PROBES_MAX + RELAYED_PINGS_MAX
        return {
            **self._roster.state_sizes_and_limits(),
            **self._prober.state_sizes_and_limits(),
            "contacts": (len(self._contacts), KNOWN_MEMBERS_MAX),
            "evidence": (len(self._probe_results), KNOWN_MEMBERS_MAX),
            "suspicions": (self._suspicions.suspect_count, KNOWN_MEMBERS_MAX),
            "timers": (len(self._outbox.timers), timers_max),
            "news": (len(self._outbox.broadcast_queue), QUEUED_ITEMS_MAX),
            "pieces": (len(self._reassembler), PARTIAL_FACTS_MAX),
        }

    def counter_values(self) -> dict[str, int]:
        """Return the counters since the start, by name."""
        return {**dataclasses.asdict(self.counters), "late": self._local_health.lag_event_count}

    def _take_effects(self, now_s: float) -> list[Effect]:
        has_updates = self._roster.present_peer_count and len(self._outbox.broadcast_queue)
        if has_updates and not self._outbox.timers.is_armed(BROADCAST_TIMER):
            at_s = max(
                now_s + FIRST_BROADCAST_DELAY_S,
                self._last_broadcast_at_s + self._parameters.gossip_period_s,
            )
            self._outbox.arm_timer(BROADCAST_TIMER, "", at_s)
        for node_id in self._roster.take_forgotten_node_ids():
            self._contacts.forget(node_id)
            self._probe_results.forget(node_id)
        out, is_member_changed = self._outbox.take_effects()
        keys = self._store.take_changed_keys()
        if keys or is_member_changed:
            out.append(ViewChanged(self._store.sequence, keys))
            # Otherwise a reader of the evidence would see the view before its changes are tracked.
            out.sort(key=lambda effect: isinstance(effect, EvidenceChanged))
        return out

    # ---- timers and time

    def _on_timer(self, event: TimerFired, now_s: float) -> None:
        due_s = self._outbox.timers.pop_due_time(event)
        kind, about = event.key.kind, event.key.node_id
        if due_s is None or (self._is_leaving and kind != BROADCAST_TIMER):
            return
        self._record_loop_lag(max(event.lateness_s, now_s - due_s), now_s)
        if kind == PROBE_PERIOD_TIMER:
            self._prober.on_period(now_s)
        elif kind == PROBE_TIMEOUT_TIMER:
            self._prober.on_probe_timeout(NodeId(about), now_s)
        elif kind == PROBE_VERDICT_TIMER:
            self._prober.on_verdict_timer(NodeId(about), now_s)
        elif kind == NACK_TIMER:
            self._prober.on_nack_timer(about)
        elif kind == SUSPICION_TIMER:
            self._suspicions.on_suspicion_timer(NodeId(about), now_s)
        elif kind == VERIFY_TIMER:
            self._suspicions.on_verify_timer(NodeId(about), now_s)
        elif kind == EVIDENCE_TIMER:
            self._suspicions.on_evidence_timer(NodeId(about))
        elif kind == BROADCAST_TIMER:
            self._on_broadcast_timer(now_s)
        elif kind == PULL_TIMER:
            self._anti_entropy.on_pull_timeout()
        elif kind == JOIN_TIMER:
            self._ping_seeds(now_s)
        elif kind == PARTITION_HEAL_TIMER:
            self._on_heal_timer(now_s)

    def _record_loop_lag(self, lateness_s: float, now_s: float) -> None:
        """Record loop lag; after a long pause, restart all probes and suspicions."""
        if self._local_health.record_loop_lag(lateness_s, now_s) and lateness_s > PAUSE_THRESHOLD_S:
            self._prober.cancel_all_probes()
            self._prober.schedule_next_period(now_s)
            self._suspicions.restart_all(now_s)

    def _on_broadcast_timer(self, now_s: float) -> None:
        self._last_broadcast_at_s = now_s
        backlog = 1 + len(self._outbox.broadcast_queue) // BACKLOG_ITEMS_PER_EXTRA_DATAGRAM
        if self._is_starved(now_s):
            backlog = 1  # most of it is duplicates; a node short of CPU time leaves those to others
        fanout = self._parameters.gossip_fanout
        for member in self._roster.choose_recipients(self._identity.node_id, fanout):
            for _ in range(min(backlog, BROADCAST_DATAGRAMS_MAX)):
                if len(self._outbox.broadcast_queue) > 0:
                    self._outbox.send_to_member(member, PiggybackOnly())

    def _ping_seeds(self, now_s: float) -> None:
        """Ping some seeds; others later, unless one has answered by then.

        Each ping carries as many of this node's facts as fit. A peer of commit 6a298c4b resets the
        connections to a restarted node's containers if it hears of the restart before the facts.
        """
        seeds = self._seeds
        own_facts = self._store.get_node_facts(self._identity.node_id).facts.values()
        start = self._rng.randrange(len(seeds)) if len(seeds) > SEEDS_PER_ATTEMPT else 0
        for seed in (seeds[start:] + seeds[:start])[:SEEDS_PER_ATTEMPT]:
            self._outbox.send(seed, Ping(self._outbox.next_sequence(), None))
            for fact in own_facts:  # the ping must not count as one of their transmissions
                self._broadcast_fact(fact)
        if seeds:
            self._outbox.arm_timer(JOIN_TIMER, "", now_s + self._parameters.join_period_s)

    def _on_heal_timer(self, now_s: float) -> None:
        """Ping a member and a seed that may have come back, and forget what is old."""
        self._outbox.arm_timer(
            PARTITION_HEAL_TIMER, "", now_s + self._parameters.partition_heal_period_s
        )
        dead = self._roster.pick_random_dead_member()
        if dead is not None:
            ping = Ping(self._outbox.next_sequence(), dead.node_id)
            self._outbox.send_to_member(dead, ping)
            if self._suspicions.find_witnesses(dead.node_id)[1]:
                data = self._outbox.encode_message_for_member(dead, ping)
                lan_timeout_s = self._parameters.tcp_probe_timeout_s
                timeout_s = self._contacts.tcp_timeout_s(dead.node_id, lan_timeout_s)
                self._outbox.add_effect(
                    StartTcpProbe(dead.node_id, gossip_address_of(dead), timeout_s, data)
                )
        if self._seeds and not self._outbox.timers.is_armed(JOIN_TIMER):
            seed = self._seeds[self._rng.randrange(len(self._seeds))]
            if not self._roster.is_address_present(seed):
                self._outbox.send(seed, Ping(self._outbox.next_sequence(), None))
        self._store.drop_tombstones(now_s - self._parameters.tombstone_retention_s)
        self._roster.forget_departed_members(now_s - self._parameters.departed_member_retention_s)

    # ---- incoming messages

    def _on_raw_message(
        self, data: bytes, source: GossipAddress, stream_id: int, now_s: float
    ) -> None:
        """Take a datagram (stream id 0) or a message of a stream."""
        datagram = decode_datagram(data) if stream_id == 0 else decode_stream_message(data)
        if isinstance(datagram, MalformedData):
            self.counters.junk += 1
        elif datagram.cluster_tag != self._outbox.cluster_tag:
            self.counters.foreign += 1
        elif datagram.sender.node_id == self._identity.node_id:
            self.counters.own += 1
            if datagram.sender.boot_number != self._identity.boot_number:
                self._clone_seen_at_s = now_s
        elif not self._is_leaving:
            self._on_valid_datagram(datagram, source, stream_id, now_s)

    def _on_valid_datagram(
        self, datagram: Datagram, source: GossipAddress, stream_id: int, now_s: float
    ) -> None:
        before = self._store.member(datagram.sender.node_id)
        was_present = before is not None and is_present(before)
        sender = self._record_contact(datagram.sender, before, now_s)
        if sender is None:
            self.counters.stale += 1
            return
        for item in datagram.items:
            if isinstance(item, Rumour):
                self._suspicions.apply_rumour(item, now_s)
            else:
                self._on_fact_fragment(item, now_s, is_pulled=stream_id > 0)
        if stream_id:
            self._on_stream_message(datagram, sender, source, stream_id, now_s)
            return
        self._on_message(datagram, sender, source, now_s)
        if isinstance(datagram.message, Ping | Ack):
            self._anti_entropy.on_peer_digest(
                datagram.digest,
                source,
                now_s,
                is_back=not was_present,
                is_starved=self._is_starved(now_s),
            )
        member = self._store.member(sender.node_id)
        if member is not None and member.state not in (MemberState.ALIVE, MemberState.LEFT):
            self._outbox.send(source, PiggybackOnly(), (encode_rumour(rumour_from_member(member)),))
            self._suspicions.record_stalled_contact(member, now_s)

    def _record_contact(
        self, sender: SenderHeader, known: Member | None, now_s: float
    ) -> Member | None:
        """Note that a sender was heard, and return it as a member; None: it is to be ignored."""
        if known is not None and sender.boot_number < known.life:
            return None
        is_newer = known is None or (sender.boot_number, sender.incarnation) > (
            known.life,
            known.incarnation,
        )
        if is_newer:
            self._suspicions.apply_rumour(
                Rumour(
                    sender.node_id,
                    sender.boot_number,
                    sender.incarnation,
                    MemberState.ALIVE,
                    sender.name,
                    sender.address,
                ),
                now_s,
                is_direct=True,
            )
        member = self._store.member(sender.node_id)
        if member is None:
            return None
        self._contacts.get_or_create(sender.node_id).last_heard_at_s = now_s
        recorded_s = member.last_contact_at_s
        if recorded_s is None or now_s - recorded_s >= CONTACT_TIME_REFRESH_INTERVAL_S:
            self._store.put_member(dataclasses.replace(member, last_contact_at_s=now_s))
        return member

    def _on_message(
        self, datagram: Datagram, sender: Member, source: GossipAddress, now_s: float
    ) -> None:
        message = datagram.message
        match message:
            case Ping():
                if message.target in (None, self._identity.node_id):
                    self._outbox.send(source, Ack(message.sequence))
                else:
                    self._outbox.send(source, WrongTarget(message.sequence))
            case Ack():
                self._on_seed_ack(source, now_s)
                self._prober.on_ack(message, sender, now_s, is_streamed=False)
            case PingRequest():
                self._prober.on_ping_request(message, source, now_s)
            case Nack():
                self._prober.on_nack(message)
            case WrongTarget():
                self._prober.on_wrong_target(message, source)
            case VerifySuspect():
                self._suspicions.on_verify_request(message, sender.node_id, now_s)
            case PullRequired():
                self._anti_entropy.start_pull(source, now_s)
            case SyncBuckets() | SyncMembers() | SyncFacts():
                self._anti_entropy.on_message(message, source)
            case PiggybackOnly() | PullRequest() | PullResponse():
                pass  # items were all; the others come on streams only

    def _on_stream_message(
        self,
        datagram: Datagram,
        sender: Member,
        source: GossipAddress,
        stream_id: int,
        now_s: float,
    ) -> None:
        message = datagram.message
        if stream_id < 0 and isinstance(message, PullRequest):
            self._anti_entropy.on_pull_request(stream_id, message)
        elif stream_id < 0 and isinstance(message, Ping):
            if message.target == self._identity.node_id:
                self._outbox.send_stream_response(stream_id, Ack(message.sequence))
        elif stream_id > 0 and isinstance(message, PullResponse):
            self._anti_entropy.on_pull_response(stream_id, message, now_s)

    def _on_seed_ack(self, source: GossipAddress, now_s: float) -> None:
        if source in self._seeds and self._outbox.timers.is_armed(JOIN_TIMER):
            self._outbox.timers.disarm(JOIN_TIMER)
            self._anti_entropy.start_pull(source, now_s)

    def _on_tcp_probe_finished(self, event: TcpProbeFinished, now_s: float) -> None:
        member = self._store.member(event.target)
        if member is None:
            return
        if event.probe_result is ReachKind.ANSWERED:
            self._on_tcp_ack(event, now_s)
            return
        self._prober.on_tcp_probe_result(event.target, event.probe_result)
        self._suspicions.on_tcp_probe_result(member, event.probe_result, now_s)

    def _on_tcp_ack(self, event: TcpProbeFinished, now_s: float) -> None:
        """Take a target's own answer to a ping on a stream: it lives."""
        datagram = decode_datagram(event.data)
        if isinstance(datagram, MalformedData) or datagram.cluster_tag != self._outbox.cluster_tag:
            self.counters.junk += 1
            return
        if datagram.sender.node_id != event.target:
            return
        sender = self._record_contact(datagram.sender, self._store.member(event.target), now_s)
        if sender is None or not isinstance(datagram.message, Ack):
            return
        self._prober.on_ack(datagram.message, sender, now_s, is_streamed=True)
        self._suspicions.on_tcp_probe_result(sender, ReachKind.ANSWERED, now_s)

    # ---- commands

    def _on_leave(self) -> None:
        if self._is_leaving:
            return
        own_member = self._outbox.own_member()
        left = dataclasses.replace(own_member, state=MemberState.LEFT)
        self._store.put_member(left)
        self._outbox.broadcast_queue.enqueue(left.node_id, encode_rumour(rumour_from_member(left)))
        self._outbox.add_effect(MemberChanged(own_member, left))
        for member in self._roster.sample_members(LEAVE_FANOUT):
            self._outbox.send_to_member(member, PiggybackOnly())
        self._is_leaving = True

    def _on_remove(self, command: RemoveMembers, now_s: float) -> None:
        """Remove members permanently, with a LEFT rumour at the highest possible boot number."""
        for node_id in command.node_ids[:REMOVALS_PER_COMMAND_MAX]:
            rumour = Rumour(node_id, BOOT_NUMBER_MAX, 0, MemberState.LEFT)
            if node_id != self._identity.node_id:
                self._roster.add_placeholder_member(node_id)
                self._suspicions.apply_rumour(rumour, now_s, is_own=True)

    def _on_publish(self, command: PublishFact, now_s: float) -> None:
        written = self._fact_publisher.publish(command, now_s)
        if isinstance(written, FactRefused):
            self._outbox.add_effect(written)
        elif written is not None:
            self._broadcast_fact(written)
            for fact in self._fact_publisher.retry_refused_facts(now_s):
                self._broadcast_fact(fact)

    # ---- facts

    def _broadcast_fact(self, fact: Fact, encoded: bytes = b"") -> None:
        """Queue a fact for broadcast, unless it is large: then anti-entropy replicates it."""
        pieces = [encoded] if encoded else fragment_fact(fact)
        if len(pieces) <= BROADCAST_FRAGMENTS_MAX:
            for index, piece in enumerate(pieces):
                self._outbox.broadcast_queue.enqueue(_make_subject(fact.key, index), piece)

    def _on_fact_fragment(self, piece: FactFragment, now_s: float, *, is_pulled: bool) -> None:
        """Merge a fact and pass it on, unless it was pulled: that is news to this node only."""
        known = self._store.get_node_facts(piece.key.node_id)
        old = known.facts.get(piece.key.name)
        if old is not None and old.version >= piece.version:
            if old.version == piece.version:
                self._outbox.broadcast_queue.record_duplicate(_make_subject(piece.key, piece.index))
            return
        fact = self._reassembler.add(piece)
        if fact is None:
            return
        if fact.key.node_id == self._identity.node_id:
            overriding_fact = self._fact_publisher.override_stale_fact(fact, now_s)
            if overriding_fact is not None:
                self._broadcast_fact(overriding_fact)
        elif self._store.merge(fact, now_s) is MergeResult.TAKEN and not is_pulled:
            self._broadcast_fact(fact, piece.item if piece.count == 1 else b"")

    # ---- internals

    def _is_starved(self, now_s: float) -> bool:
        return self._local_health.worst_recent_lag_s(now_s) >= LAG_FAULT_THRESHOLD_S

    def _is_isolated(self) -> bool:
        """Return whether this node cannot reach most of those that it knew."""
        states = self._store.list_member_states()
        states.remove(self._outbox.own_member().state)
        known = len(states) - states.count(MemberState.LEFT)
        return known > 1 and 2 * states.count(MemberState.ALIVE) < known


def _make_subject(key: FactKey, index: int) -> tuple[str, str, int]:
    """Return a fragment's key in the queue: plain, since each datagram hashes dozens of them."""
    return key.node_id, key.name, index
