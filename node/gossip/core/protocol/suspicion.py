"""Implements SWIM suspicion: a suspect is verified, then refutes or is declared failed.

A suspicion starts with an accuser whose own probes failed. The member's *witnesses* (the next live
members on the ring of ids) are notified immediately and probe it themselves. Each one that gets no
response becomes an accuser too, which shortens the time that the suspect has to refute. Only
witnesses use the shortened timeout. Before the verdict the suspect is pinged again, and a direct
response outranks all reports. The verdict is STALLED if any accuser's TCP connect was accepted (the
host runs, but the daemon does not respond), and otherwise DEAD.

Every wait grows with the round trip to the suspect. If either end has a mesh address, the path is
silent while it changes, so silence is neither a verdict nor evidence for `mesh_silence_s`. The
member is suspect meanwhile, which sends traffic elsewhere.
"""

from __future__ import annotations

import dataclasses
import math
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from dray.cluster.mesh import is_mesh_address
from dray.model import Member, MemberState, ReachKind
from dray.names import NodeId
from dray.node.gossip.core.config import SwimParameters
from dray.node.gossip.core.interface import EvidenceChanged, MemberChanged, StartTcpProbe
from dray.node.gossip.core.members.observations import ContactTracker, LocalHealth, ProbeResultLog
from dray.node.gossip.core.members.roster import MemberChange
from dray.node.gossip.core.protocol.outbox import Outbox, gossip_address_of
from dray.node.gossip.core.wire.datagrams import encode_rumour
from dray.node.gossip.core.wire.messages import Ack, PiggybackOnly, Ping, VerifySuspect
from dray.node.gossip.core.wire.rumours import (
    INCARNATION_MAX,
    Rumour,
    get_announced_fields,
    is_daemon_down,
    is_present,
    rumour_from_member,
    rumour_precedence,
)

EVIDENCE_TIMER: Final = "evidence"
SUSPICION_TIMER: Final = "suspicion"
VERIFY_TIMER: Final = "verify"
REFUTATION_ROUND_TRIPS: Final = 4  # a rumour and its refutation, with retries
ACCUSERS_MAX: Final = 16  # counted of one suspicion
TCP_RESULT_MAX_AGE_S: Final = 2.5  # how long a TCP probe result stands in for a missing one
TCP_REPROBE_AFTER_S: Final = 1.0  # an older TCP probe result is refreshed
STALLED_FAILED_CHECKS_MAX: Final = 2  # of a stalled member's host; then it is declared dead
# Interval at which a witness reports that a stalled member is heard.
STALL_REPORT_INTERVAL_S: Final = 4.0
# Nodes that are not witnesses rarely hear from a stalled member, so they wait this much longer.
NON_WITNESS_STALL_FACTOR: Final = 4.0


@dataclass(slots=True)
class Suspicion:
    """A suspicion of one (life, incarnation) of a member.

    Attributes:
        boot_number: The suspect's boot number.
        incarnation: The suspect's incarnation.
        started_at_s: When the suspicion started or was restarted.
        is_witness: Whether this node verifies it, and may use the short timeout.
        confirmations_needed: Confirmations needed for the shortest timeout.
        final_pings_left: Pings left before the verdict.
        accusers: The first-hand accusers, with their TCP probe results.
        tcp_probe_result: This node's own TCP probe result.
        tcp_probed_at_s: The time of that result.
        verify_pings_left: Pings left in this node's verification; None if it is not verifying.
        verify_started_at_s: When the verification started.
        failed_stall_checks: Consecutive failed checks of a stalled member.
        last_heard_s: When this node or another witness last heard from a stalled member.
        contact_reported_at_s: When this node last reported that to the other witnesses.
    """

    boot_number: int
    incarnation: int
    started_at_s: float
    is_witness: bool
    confirmations_needed: int
    final_pings_left: int
    accusers: dict[NodeId, ReachKind | None] = field(default_factory=dict)
    tcp_probe_result: ReachKind | None = None
    tcp_probed_at_s: float = float("-inf")
    verify_pings_left: int | None = None
    verify_started_at_s: float = 0.0
    failed_stall_checks: int = 0
    last_heard_s: float = float("-inf")
    contact_reported_at_s: float = float("-inf")

    def all_tcp_probe_results(self) -> set[ReachKind | None]:
        """Return everything that kernel probes found."""
        return {*self.accusers.values(), self.tcp_probe_result}


class SuspicionTracker:
    """The suspicions of one core. Called with rumours, timers and the results of probes."""

    def __init__(
        self,
        out: Outbox,
        contacts: ContactTracker,
        evidence: ProbeResultLog,
        awareness: LocalHealth,
    ) -> None:
        self._outbox = out
        self._parameters = out.parameters
        self._own_id = out.identity.node_id
        self._store = out.store
        self._roster = out.roster
        self._contacts = contacts
        self._probe_results = evidence
        self._local_health = awareness
        self._counters = out.counters
        self._suspicions_by_node: dict[NodeId, Suspicion] = {}
        self._recovered_node_ids: set[NodeId] = set()

    @property
    def suspect_count(self) -> int:
        """How many members are suspect or stalled."""
        return len(self._suspicions_by_node)

    def take_recovered_members(self, count_max: int) -> list[Member]:
        """Return members that are alive again, but whose last probe by this node failed."""
        node_ids = sorted(self._recovered_node_ids)[:count_max]
        self._recovered_node_ids.difference_update(node_ids)
        members = (self._store.member(node_id) for node_id in node_ids)
        return [member for member in members if member and self._has_outdated_failure(member)]

    def _has_outdated_failure(self, member: Member) -> bool:
        result = self._probe_results.get_result(member.node_id, member.life)
        has_failed = result is not None and result.reachability is not ReachKind.ANSWERED
        return has_failed and member.state is MemberState.ALIVE

    def _reports_as_reached(self, member: Member, now_s: float) -> bool:
        result = self._probe_results.get_result(member.node_id, member.life)
        return (
            result is not None
            and result.reachability is ReachKind.ANSWERED
            and result.should_report(now_s)
        )

    # ---- rumours

    def apply_rumour(
        self, rumour: Rumour, now_s: float, *, is_direct: bool = False, is_own: bool = False
    ) -> None:
        """Apply a rumour if it is news.

        Args:
            is_direct: The member said so itself.
            is_own: This node concluded it.
        """
        if rumour.node_id == self._own_id:
            self._refute_rumour(rumour)
            return
        if not is_own and self._is_unconfirmed_death(rumour, now_s):
            rumour = dataclasses.replace(rumour, state=MemberState.SUSPECT)
        change = self._roster.apply_rumour(rumour, now_s, is_direct=is_direct)
        if change is None:
            known = self._store.member(rumour.node_id)
            if known is not None and rumour_precedence(known) == rumour_precedence(rumour):
                self._outbox.broadcast_queue.record_duplicate(rumour.node_id)
            if rumour.state is MemberState.SUSPECT and rumour.accuser is not None:
                self._add_confirmation(rumour, rumour.accuser, now_s)
            return
        self._outbox.broadcast_queue.enqueue(rumour.node_id, encode_rumour(rumour))
        self._on_state_change(change, rumour, now_s)
        if change.before is None or get_announced_fields(change.before) != get_announced_fields(
            change.after
        ):
            self._outbox.add_effect(MemberChanged(change.before, change.after))

    def find_witnesses(self, node_id: NodeId) -> tuple[list[Member], bool]:
        """Return the other witnesses of a member, and whether this node is one."""
        chosen = list(
            islice(self._roster.iter_alive_successors(node_id), self._parameters.witnesses)
        )
        if len(chosen) < self._parameters.witnesses:
            return chosen, True
        last = chosen[-1].node_id
        is_witness = (self._own_id < node_id, self._own_id) < (last < node_id, last)
        return (chosen[:-1] if is_witness else chosen), is_witness

    def witnessed_node_ids(self) -> set[NodeId]:
        """Return the present members that this node is a witness of."""
        watched_ids: set[NodeId] = set()
        between = 0
        for node_id in self._roster.iter_present_predecessors(self._own_id):
            watched_ids.add(node_id)
            member = self._store.member(node_id)
            between += member is not None and member.state is MemberState.ALIVE
            if between == self._parameters.witnesses:
                break
        return watched_ids

    def _is_unconfirmed_death(self, rumour: Rumour, now_s: float) -> bool:
        """Return whether a reported death counts as a suspicion only.

        Either this node has just heard the member itself; or the report has no accuser (it comes
        from a sync, perhaps after a partition) and there is none here either.
        """
        if rumour.state is not MemberState.DEAD:
            return False
        suspicion = self._suspicions_by_node.get(rumour.node_id)
        if rumour.accuser is None and (suspicion is None or not suspicion.accusers):
            return True
        return self._contacts.was_heard_within(
            rumour.node_id, self._parameters.recent_contact_window_s, now_s
        )

    def _on_state_change(self, change: MemberChange, rumour: Rumour, now_s: float) -> None:
        """Start or end a suspicion after a member's state changed."""
        before, after = change.before, change.after
        if before is not None and before.life < after.life:
            self._contacts.forget(after.node_id)
        elif before is not None and before.state is MemberState.DEAD and is_present(after):
            self._counters.false_alarms += 1
        if after.state is MemberState.SUSPECT:
            self._open_suspicion(after, rumour, now_s)
        elif after.state is MemberState.STALLED:
            self._start_stall_tracking(after, now_s)
        else:
            self._close_suspicion(after.node_id)
            if self._has_outdated_failure(after):
                self._recovered_node_ids.add(after.node_id)
            elif after.state is MemberState.DEAD and self._reports_as_reached(after, now_s):
                self._start_tcp_probe(after)  # the leader would wait until that report expires

    def _refute_rumour(self, rumour: Rumour) -> None:
        """Refute a rumour about this node, with a higher incarnation."""
        own_member = self._outbox.own_member()
        is_old = (rumour.life, rumour.incarnation) < (own_member.life, own_member.incarnation)
        if (
            is_old
            or rumour_precedence(rumour) == rumour_precedence(own_member)
            or own_member.state is MemberState.LEFT
        ):
            return
        if rumour.life > own_member.life or rumour.incarnation >= INCARNATION_MAX:
            # Another daemon with this id, a removal, or a lie: nothing that we send outranks it.
            self._counters.own += 1
            return
        self._counters.refutations += 1
        self._local_health.adjust_score(1)
        own_member = dataclasses.replace(own_member, incarnation=rumour.incarnation + 1)
        self._store.put_member(own_member)
        self._outbox.broadcast_queue.enqueue(
            own_member.node_id, encode_rumour(rumour_from_member(own_member))
        )

    # ---- suspicions

    def start_suspicion(self, member: Member, reach: ReachKind | None, now_s: float) -> None:
        """Suspect a member after this node's own probe of it failed in every way."""
        suspicion = self._suspicions_by_node.get(member.node_id)
        result = reach
        if (
            result is None
            and suspicion is not None
            and now_s - suspicion.tcp_probed_at_s < TCP_RESULT_MAX_AGE_S
        ):
            # Its kernel has been asked, and answers later than a verdict.
            result = suspicion.tcp_probe_result
        self.record_probe_result(member, result or ReachKind.SILENT, now_s)
        if member.state is MemberState.ALIVE:
            self._counters.suspicions += 1
            rumour = self._make_accusation(member, MemberState.SUSPECT, reach)
            self.apply_rumour(rumour, now_s, is_own=True)
            other_witnesses, _ = self.find_witnesses(member.node_id)
            message = VerifySuspect(member.node_id, member.life, member.incarnation)
            for witness in other_witnesses:
                self._outbox.send_to_member(witness, message, (encode_rumour(rumour),))
        elif member.state is MemberState.SUSPECT and suspicion is not None:
            self._join_accusers(suspicion, member, reach, now_s)

    def on_verify_request(self, message: VerifySuspect, accuser: NodeId, now_s: float) -> None:
        """Probe a suspect as its witness, at the request of its accuser."""
        member = self._store.member(message.target)
        if member is None or message.target == self._own_id:
            return
        if (message.boot_number, message.incarnation) != (member.life, member.incarnation):
            return
        if member.state is MemberState.ALIVE:
            rumour = self._make_accusation(member, MemberState.SUSPECT, None)
            self.apply_rumour(dataclasses.replace(rumour, accuser=accuser), now_s)
        suspicion = self._suspicions_by_node.get(message.target)
        member = self._store.member(message.target)
        if suspicion is None or member is None or member.state is not MemberState.SUSPECT:
            return
        if not suspicion.is_witness:
            suspicion.is_witness = True
            self._arm_suspicion_timeout(message.target, suspicion, now_s)
        if suspicion.verify_pings_left is None and self._own_id not in suspicion.accusers:
            self._start_verification(suspicion, member, now_s)

    def _open_suspicion(self, member: Member, rumour: Rumour, now_s: float) -> None:
        other_witnesses, is_witness = self.find_witnesses(member.node_id)
        accuser = rumour.accuser
        is_counted = accuser == self._own_id or any(
            witness.node_id == accuser for witness in other_witnesses
        )
        agreeing = len(other_witnesses) + is_witness - is_counted
        suspicion = Suspicion(
            member.life,
            member.incarnation,
            now_s,
            is_witness,
            min(self._parameters.confirmations, agreeing),
            self._parameters.final_pings,
        )
        if accuser is not None:
            suspicion.accusers[accuser] = rumour.accuser_probe_result
        self._suspicions_by_node[member.node_id] = suspicion
        self._arm_suspicion_timeout(member.node_id, suspicion, now_s)
        if is_witness and accuser != self._own_id:
            self._start_verification(suspicion, member, now_s)

    def _add_confirmation(self, rumour: Rumour, accuser: NodeId, now_s: float) -> None:
        """Count one more accuser of a suspicion that is known."""
        suspicion = self._suspicions_by_node.get(rumour.node_id)
        member = self._store.member(rumour.node_id)
        if suspicion is None or member is None or member.state is not MemberState.SUSPECT:
            return
        if (rumour.life, rumour.incarnation) != (suspicion.boot_number, suspicion.incarnation):
            return
        is_known = accuser in suspicion.accusers
        if is_known and rumour.accuser_probe_result in (None, suspicion.accusers[accuser]):
            return
        if not is_known and len(suspicion.accusers) >= ACCUSERS_MAX:
            return
        suspicion.accusers[accuser] = rumour.accuser_probe_result
        if len(suspicion.accusers) <= self._parameters.confirmations + 1:
            self._outbox.broadcast_queue.enqueue((rumour.node_id, accuser), encode_rumour(rumour))
        self._arm_suspicion_timeout(rumour.node_id, suspicion, now_s)

    def _join_accusers(
        self, suspicion: Suspicion, member: Member, reach: ReachKind | None, now_s: float
    ) -> None:
        """Become one more accuser, and tell the other witnesses."""
        accusers = suspicion.accusers
        if self._own_id in accusers and reach in (None, accusers[self._own_id]):
            return
        suspicion.accusers[self._own_id] = reach
        item = encode_rumour(self._make_accusation(member, MemberState.SUSPECT, reach))
        self._outbox.broadcast_queue.enqueue((member.node_id, self._own_id), item)
        other_witnesses, _ = self.find_witnesses(member.node_id)
        for witness in other_witnesses:
            self._outbox.send_to_member(witness, PiggybackOnly(), (item,))
        self._arm_suspicion_timeout(member.node_id, suspicion, now_s)

    def _arm_suspicion_timeout(self, node_id: NodeId, suspicion: Suspicion, now_s: float) -> None:
        """Arm the suspicion timeout according to the confirmations so far."""
        parameters = self._parameters
        timeout_s = parameters.suspicion_s * parameters.suspicion_timeout_max_factor
        if suspicion.is_witness:
            confirmed = max(0, len(suspicion.accusers) - 1)
            timeout_s = suspicion_timeout_s(parameters, confirmed, suspicion.confirmations_needed)
        timeout_s = max(timeout_s, self._tolerated_silence_s(node_id))
        refused = list(suspicion.accusers.values()).count(ReachKind.REFUSED)
        if suspicion.is_witness and refused >= 2:  # a single one may be a restart
            timeout_s = min(timeout_s, parameters.suspicion_timeout_if_refused_s)
            suspicion.final_pings_left = min(suspicion.final_pings_left, 1)
        timeout_s += REFUTATION_ROUND_TRIPS * self._contacts.path_delay_s(node_id)
        self._outbox.arm_timer(
            SUSPICION_TIMER, node_id, max(now_s, suspicion.started_at_s + timeout_s)
        )

    def _close_suspicion(self, node_id: NodeId) -> None:
        if self._suspicions_by_node.pop(node_id, None) is not None:
            self._outbox.timers.disarm(SUSPICION_TIMER, node_id)
            self._outbox.timers.disarm(VERIFY_TIMER, node_id)

    # ---- verifying a suspect

    def _start_verification(self, suspicion: Suspicion, member: Member, now_s: float) -> None:
        suspicion.verify_pings_left = self._parameters.verify_pings
        suspicion.verify_started_at_s = now_s
        self._start_tcp_probe(member)
        self._send_verify_ping(suspicion, member, now_s)

    def on_verify_timer(self, node_id: NodeId, now_s: float) -> None:
        """Continue verifying a suspect: ping again, or conclude."""
        suspicion = self._suspicions_by_node.get(node_id)
        member = self._store.member(node_id)
        if suspicion is None or member is None or suspicion.verify_pings_left is None:
            return
        contact = self._contacts.get_or_create(node_id)
        if (
            contact.last_heard_at_s is not None
            and contact.last_heard_at_s >= suspicion.verify_started_at_s
        ):
            suspicion.verify_pings_left = None  # it lives, and will refute
            self.record_probe_result(member, ReachKind.ANSWERED, now_s)
        elif not self._local_health.may_declare_failures(now_s):
            self._start_verification(suspicion, member, now_s)
        elif suspicion.verify_pings_left > 0:
            self._send_verify_ping(suspicion, member, now_s)
        else:
            suspicion.verify_pings_left = None
            self.record_probe_result(member, suspicion.tcp_probe_result or ReachKind.SILENT, now_s)
            self._join_accusers(suspicion, member, suspicion.tcp_probe_result, now_s)

    def _send_verify_ping(self, suspicion: Suspicion, member: Member, now_s: float) -> None:
        assert suspicion.verify_pings_left is not None, "a look has pings left"
        self._send_ping(member)
        suspicion.verify_pings_left -= 1
        if suspicion.tcp_probe_result is ReachKind.REFUSED:  # then no daemon is there to answer
            suspicion.verify_pings_left = 0
        wait_s = self._parameters.verify_ping_interval_s
        if not suspicion.verify_pings_left:
            wait_s += self._contacts.path_delay_s(member.node_id)
        self._outbox.arm_timer(VERIFY_TIMER, member.node_id, now_s + wait_s)

    def on_tcp_probe_result(self, member: Member, reach: ReachKind, now_s: float) -> None:
        """Record the result of a TCP connect probe."""
        suspicion = self._suspicions_by_node.get(member.node_id)
        if suspicion is None:
            if not is_present(member):
                self.record_probe_result(member, reach, now_s)
            return
        suspicion.tcp_probe_result, suspicion.tcp_probed_at_s = reach, now_s
        if member.state is MemberState.STALLED:
            self.record_probe_result(member, reach, now_s)
            if reach is ReachKind.ANSWERED:
                self.record_stalled_contact(member, now_s)
        elif self._own_id in suspicion.accusers:
            self.record_probe_result(member, reach, now_s)
            self._join_accusers(suspicion, member, reach, now_s)

    # ---- stalled members

    def record_stalled_contact(self, member: Member, now_s: float) -> None:
        """Note that a stalled member has sent something; tell the other witnesses now and then."""
        suspicion = self._suspicions_by_node.get(member.node_id)
        if suspicion is None or member.state is not MemberState.STALLED:
            return
        suspicion.last_heard_s = now_s
        if (
            suspicion.is_witness
            and now_s - suspicion.contact_reported_at_s >= STALL_REPORT_INTERVAL_S
        ):
            suspicion.contact_reported_at_s = now_s
            other_witnesses, _ = self.find_witnesses(member.node_id)
            for witness in other_witnesses:
                ack = Ack(0, member.node_id, member.life, member.incarnation)
                self._outbox.send_to_member(witness, ack)

    def on_indirect_ack(self, node_id: NodeId, life: int, now_s: float) -> None:
        """Note that a member has answered another node: it is alive, but this is no evidence."""
        suspicion = self._suspicions_by_node.get(node_id)
        if suspicion is not None and suspicion.boot_number == life:
            suspicion.last_heard_s = now_s

    # ---- verdicts

    def on_suspicion_timer(self, node_id: NodeId, now_s: float) -> None:
        """Handle a suspicion timeout, or the next check of a stalled member."""
        suspicion = self._suspicions_by_node.get(node_id)
        member = self._store.member(node_id)
        if suspicion is None or member is None:
            return
        parameters = self._parameters
        if not self._local_health.may_declare_failures(now_s):
            wait_s = (
                self._local_health.verdict_suspension_remaining_s(now_s)
                + parameters.final_ping_interval_s
            )
            suspicion.final_pings_left = max(suspicion.final_pings_left, 1)
            self._outbox.arm_timer(SUSPICION_TIMER, node_id, now_s + wait_s)
        elif self._contacts.was_heard_within(node_id, parameters.recent_contact_window_s, now_s):
            self._send_ping(member)
            suspicion.final_pings_left = parameters.final_pings
            self._outbox.arm_timer(
                SUSPICION_TIMER, node_id, now_s + parameters.recent_contact_window_s / 2
            )
        elif member.state is MemberState.STALLED:
            self._check_stalled(suspicion, member, now_s)
        elif suspicion.final_pings_left > 0:
            suspicion.final_pings_left -= 1
            self._send_ping(member)
            if (
                suspicion.tcp_probe_result is None
                or now_s - suspicion.tcp_probed_at_s > TCP_REPROBE_AFTER_S
            ):
                self._start_tcp_probe(member)
            wait_s = parameters.final_ping_interval_s
            if not suspicion.final_pings_left:
                wait_s += self._contacts.path_delay_s(node_id)
            self._outbox.arm_timer(SUSPICION_TIMER, node_id, now_s + wait_s)
        else:
            self._declare_failed(suspicion, member, now_s)

    def _declare_failed(self, suspicion: Suspicion, member: Member, now_s: float) -> None:
        probe_results = suspicion.all_tcp_probe_results()
        if (
            ReachKind.ACCEPTED in probe_results
            and suspicion.tcp_probe_result is not ReachKind.REFUSED
        ):
            self._counters.stalls += 1
            rumour = self._make_accusation(member, MemberState.STALLED, ReachKind.ACCEPTED)
        else:
            self._counters.deaths += 1
            is_refused = ReachKind.REFUSED in probe_results
            reach = ReachKind.REFUSED if is_refused else ReachKind.SILENT
            rumour = self._make_accusation(member, MemberState.DEAD, reach)
        self.apply_rumour(rumour, now_s, is_own=True)

    def _start_stall_tracking(self, member: Member, now_s: float) -> None:
        _, is_witness = self.find_witnesses(member.node_id)
        known = self._suspicions_by_node.get(member.node_id)
        is_witness |= known is not None and known.is_witness
        suspicion = Suspicion(member.life, member.incarnation, now_s, is_witness, 0, 0)
        if known is not None:
            suspicion.tcp_probe_result, suspicion.tcp_probed_at_s = (
                known.tcp_probe_result,
                known.tcp_probed_at_s,
            )
        self._suspicions_by_node[member.node_id] = suspicion
        self._arm_stall_check(suspicion, member, now_s)

    def _arm_stall_check(self, suspicion: Suspicion, member: Member, now_s: float) -> None:
        parameters = self._parameters
        is_witness = suspicion.is_witness
        wait_s = (
            parameters.stalled_check_interval_s if is_witness else parameters.stalled_until_dead_s
        )
        self._outbox.arm_timer(SUSPICION_TIMER, member.node_id, now_s + wait_s)

    def _check_stalled(self, suspicion: Suspicion, member: Member, now_s: float) -> None:
        is_gone = suspicion.tcp_probe_result in (ReachKind.SILENT, ReachKind.REFUSED)
        suspicion.failed_stall_checks = suspicion.failed_stall_checks + 1 if is_gone else 0
        silent_for_s = now_s - max(suspicion.started_at_s, suspicion.last_heard_s)
        share = 1.0 if suspicion.is_witness else NON_WITNESS_STALL_FACTOR
        longest_s = self._parameters.stalled_until_dead_s * share
        checks_max = STALLED_FAILED_CHECKS_MAX + (
            self._tolerated_silence_s(member.node_id) / self._parameters.stalled_check_interval_s
        )
        if suspicion.failed_stall_checks >= checks_max or silent_for_s >= longest_s:
            self._counters.deaths += 1
            reach = suspicion.tcp_probe_result or ReachKind.ACCEPTED
            self.apply_rumour(
                self._make_accusation(member, MemberState.DEAD, reach), now_s, is_own=True
            )
            return
        self._send_ping(member)
        self._start_tcp_probe(member)
        self._arm_stall_check(suspicion, member, now_s)

    def restart_all(self, now_s: float) -> None:
        """Restart all suspicions: this node stood still, and missed what would have ended them.

        Other accusers still count; the suspects get their whole time again. Members whose last
        probe failed are probed again, since the probe that would have cleared them may be lost.
        """
        self._recovered_node_ids.update(self._probe_results.list_reportable(now_s))
        for node_id, suspicion in sorted(self._suspicions_by_node.items()):
            suspicion.started_at_s = now_s
            suspicion.final_pings_left = self._parameters.final_pings
            suspicion.accusers.pop(self._own_id, None)
            member = self._store.member(node_id)
            assert member is not None, "only members are suspected"
            if member.state is MemberState.STALLED:
                self._arm_stall_check(suspicion, member, now_s)
                continue
            if suspicion.verify_pings_left is not None or suspicion.is_witness:
                self._start_verification(suspicion, member, now_s)
            self._arm_suspicion_timeout(node_id, suspicion, now_s)

    def record_probe_result(self, member: Member, reach: ReachKind, now_s: float) -> None:
        """Record the result of this node's own probes of a member."""
        wait_s = self._tolerated_silence_s(member.node_id) if reach is ReachKind.SILENT else 0.0
        if self._probe_results.record_result(
            member.node_id, member.life, reach, now_s, withhold=wait_s > 0
        ):
            self._outbox.add_effect(EvidenceChanged(self._probe_results.change_count))
            if wait_s:
                self._outbox.arm_timer(EVIDENCE_TIMER, member.node_id, now_s + wait_s)
        known = self._store.member(member.node_id)
        if known is not None:
            after = dataclasses.replace(known, seen=reach, seen_at_s=now_s)
            self._store.put_member(after)
            if is_daemon_down(known) is not is_daemon_down(after):
                self._outbox.add_effect(MemberChanged(known, after))

    def withdraw_failure(self, member: Member, now_s: float) -> None:
        """Note a direct ack that no probe waits for: however late, it shows a working path."""
        result = self._probe_results.get_result(member.node_id, member.life)
        if result is not None and result.reachability is not ReachKind.ANSWERED:
            self.record_probe_result(member, ReachKind.ANSWERED, now_s)

    def on_evidence_timer(self, node_id: NodeId) -> None:
        """Report a member's silence, which has now outlasted a change of its path."""
        if self._probe_results.release(node_id):
            self._outbox.add_effect(EvidenceChanged(self._probe_results.change_count))

    # ---- internals

    def _tolerated_silence_s(self, node_id: NodeId) -> float:
        """Return how long the path to a member may be silent although both ends are well."""
        member = self._store.member(node_id)
        ends = (self._outbox.identity.address.host, member.address if member else "")
        return self._parameters.mesh_silence_s if any(map(is_mesh_address, ends)) else 0.0

    def _send_ping(self, member: Member) -> None:
        self._outbox.send_to_member(member, Ping(self._outbox.next_sequence(), member.node_id))

    def _start_tcp_probe(self, member: Member) -> None:
        ping = Ping(self._outbox.next_sequence(), member.node_id)
        data = self._outbox.encode_message_for_member(member, ping)
        lan_timeout_s = self._parameters.tcp_probe_timeout_s
        timeout_s = self._contacts.tcp_timeout_s(member.node_id, lan_timeout_s)
        self._outbox.add_effect(
            StartTcpProbe(member.node_id, gossip_address_of(member), timeout_s, data)
        )

    def _make_accusation(
        self, member: Member, state: MemberState, reach: ReachKind | None
    ) -> Rumour:
        return Rumour(
            member.node_id,
            member.life,
            member.incarnation,
            state,
            accuser=self._own_id,
            accuser_probe_result=reach,
        )


def suspicion_timeout_s(parameters: SwimParameters, confirmed: int, needed: int) -> float:
    """Return how long after its beginning a suspicion ends, in seconds.

    Shrinks from the longest to the shortest time as witnesses agree, the first of them counting
    most: longest - (longest - shortest) · log(confirmed + 1) / log(needed + 1).

    Args:
        parameters: The shortest time, and the factor of the longest.
        confirmed: How many agree beside the first accuser, >= 0.
        needed: How many must agree for the shortest time; 0: there are no other witnesses.

    Source: Lifeguard (arXiv 1707.00788), LHA-Suspicion.
    """
    shortest_s = parameters.suspicion_s
    longest_s = shortest_s * parameters.suspicion_timeout_max_factor
    if needed < 1:
        return min(longest_s, 2 * shortest_s)
    share = math.log(min(confirmed, needed) + 1) / math.log(needed + 1)
    return longest_s - (longest_s - shortest_s) * share
