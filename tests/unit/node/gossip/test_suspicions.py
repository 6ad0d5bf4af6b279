"""Suspicions begin, are confirmed, end and are refuted as the rules say."""

from __future__ import annotations

import dataclasses

import pytest

from dray.model import FaultKind, MemberState, ReachKind
from dray.names import NodeId
from dray.node.gossip.core.interface import (
    EvidenceChanged,
    GossipAddress,
    MemberChanged,
    RemoveMembers,
    TimerKey,
    ViewChanged,
)
from dray.node.gossip.core.wire.datagrams import encode_datagram, encode_rumour
from dray.node.gossip.core.wire.messages import (
    Ack,
    Datagram,
    PiggybackOnly,
    Ping,
    SenderHeader,
    VerifySuspect,
    WrongTarget,
    cluster_tag,
)
from dray.node.gossip.core.wire.rumours import Rumour
from tests.contract.facts.builders import node_id
from tests.unit.node.gossip.driven_core import (
    CLUSTER,
    ME,
    PARAMETERS,
    A,
    B,
    Bench,
    C,
    buried,
    probe_of,
    sender,
    suspected,
)


def accusation(by: SenderHeader, about: SenderHeader, reach: ReachKind | None = None) -> bytes:
    """Return the rumour by which a node accuses another."""
    rumour = Rumour(
        about.node_id, about.boot_number, about.incarnation, MemberState.SUSPECT, accuser=by.node_id
    )
    return encode_rumour(dataclasses.replace(rumour, accuser_probe_result=reach))


def test_witnesses_are_notified_of_a_suspicion_at_once() -> None:
    """The first suspector asks the witnesses of the suspect to look, with the accusation."""
    bench = Bench()
    bench.hear(A, PiggybackOnly())
    probe_of(bench)
    for other in (B, C):
        bench.hear(other, PiggybackOnly())
    bench.fire("ask", A.node_id)
    sent = bench.fire("verdict", A.node_id)
    asked = {to: d for to, d in sent if isinstance(d.message, VerifySuspect)}
    assert set(asked) == {B.address, C.address}
    assert asked[B.address].message == VerifySuspect(A.node_id, A.boot_number, A.incarnation)
    assert {r.accuser for r in asked[B.address].items if isinstance(r, Rumour)} == {ME.node_id}


def test_a_witness_probes_the_suspect_and_confirms_silence() -> None:
    """Asked to verify, it pings the suspect and asks its kernel; silence makes it agree."""
    bench = Bench()
    for other in (A, B, C):
        bench.hear(other, PiggybackOnly())
    bench.now_s += 3.0
    sent = bench.hear(B, VerifySuspect(A.node_id, A.boot_number, A.incarnation))
    assert bench.state("a") is MemberState.SUSPECT
    pings = sum(to == A.address and isinstance(d.message, Ping) for to, d in sent)
    told: list[tuple[GossipAddress, Datagram]] = []
    while TimerKey("verify", A.node_id) in bench.timers:
        sent = bench.fire("verify", A.node_id)
        pings += sum(to == A.address and isinstance(d.message, Ping) for to, d in sent)
        told = sent
    assert pings == PARAMETERS.verify_pings
    assert {to for to, _ in told} == {B.address, C.address}
    assert [(e.target, e.reach) for e in bench.core.evidence(bench.now_s)] == [
        (A.node_id, ReachKind.SILENT)
    ]
    assert any(isinstance(effect, EvidenceChanged) for effect in bench.told)


def test_a_witness_that_hears_from_the_suspect_reports_it_as_answered() -> None:
    """Whoever answers its witness is no suspect to it for longer than it takes to refute."""
    bench = Bench()
    for other in (A, B, C):
        bench.hear(other, PiggybackOnly())
    bench.now_s += 3.0
    bench.hear(B, VerifySuspect(A.node_id, A.boot_number, A.incarnation))
    bench.hear(A, PiggybackOnly())
    bench.fire("verify", A.node_id)
    assert TimerKey("verify", A.node_id) not in bench.timers
    (found,) = bench.core.evidence(bench.now_s)
    assert (found.target, found.reach) == (A.node_id, ReachKind.ANSWERED)
    assert found.last_contact_s == pytest.approx(PARAMETERS.verify_ping_interval_s)


def test_each_distinct_accuser_shortens_the_suspicion_timeout() -> None:
    """Each witness that agrees brings the end nearer, down to the shortest time."""
    bench = Bench()
    others = [sender(name, 10 + index) for index, name in enumerate("defgh")]
    for other in (A, *others):
        bench.hear(other, PiggybackOnly())
    bench.now_s += 3.0
    start_s = bench.now_s
    ends = []
    for other in others[:4]:
        bench.hear(other, PiggybackOnly(), accusation(other, A))
        ends.append(bench.timers[TimerKey("suspicion", A.node_id)].at_s - start_s)
    assert ends == sorted(ends, reverse=True)
    assert ends[0] == pytest.approx(
        PARAMETERS.suspicion_s * PARAMETERS.suspicion_timeout_max_factor
    )
    assert ends[3] == pytest.approx(PARAMETERS.suspicion_s)
    bench.hear(others[0], PiggybackOnly(), accusation(others[0], A))
    assert bench.timers[TimerKey("suspicion", A.node_id)].at_s - start_s == ends[3]


def test_two_refused_connections_shorten_a_suspicion() -> None:
    """Two kernels' word that nobody listens there ends it soon; a single one may be a restart."""
    bench = Bench()
    for other in (A, B, C):
        bench.hear(other, PiggybackOnly())
    bench.now_s += 3.0
    start_s = bench.now_s
    bench.hear(B, PiggybackOnly(), accusation(B, A, ReachKind.REFUSED))
    one_s = bench.timers[TimerKey("suspicion", A.node_id)].at_s - start_s
    bench.hear(C, PiggybackOnly(), accusation(C, A, ReachKind.REFUSED))
    two_s = bench.timers[TimerKey("suspicion", A.node_id)].at_s - start_s
    assert one_s > two_s == pytest.approx(PARAMETERS.suspicion_timeout_if_refused_s)
    buried(bench)
    assert bench.member("a").heard_reach is ReachKind.REFUSED


def test_a_dead_members_change_between_refused_and_silent_notifies_readers() -> None:
    """Readers are told when a dead member's machine answers without its daemon, and no more."""
    bench = Bench()
    suspected(bench)
    buried(bench)
    bench.told.clear()
    for reach in (ReachKind.REFUSED, ReachKind.REFUSED, ReachKind.SILENT):
        bench.reach("a", reach)
    changes = [effect for effect in bench.told if isinstance(effect, MemberChanged)]
    assert [(c.before.seen, c.after.seen) for c in changes if c.before is not None] == [
        (ReachKind.SILENT, ReachKind.REFUSED),
        (ReachKind.REFUSED, ReachKind.SILENT),
    ]
    assert sum(isinstance(effect, ViewChanged) for effect in bench.told) == 2


def test_a_suspect_that_accepts_connections_is_stalled() -> None:
    """A suspect whose kernel accepts is STALLED, stays present, and is dead only much later."""
    bench = Bench()
    suspected(bench)
    bench.reach("a", ReachKind.ACCEPTED)
    buried(bench)
    assert bench.state("a") is MemberState.STALLED
    start_s = bench.now_s

    def is_dead() -> bool:
        bench.reach("a", ReachKind.ACCEPTED)
        return bench.state("a") is MemberState.DEAD

    bench.until("suspicion", A.node_id, is_dead)
    assert bench.now_s - start_s == pytest.approx(PARAMETERS.stalled_until_dead_s, abs=1.0)


@pytest.mark.parametrize("by", ["itself", "another witness"])
def test_a_stalled_member_that_still_sends_is_not_declared_dead(by: str) -> None:
    """A word now and then, though it never refutes, puts the death of a stalled member off."""
    bench = Bench()
    for other in (A, B, C):
        bench.hear(other, PiggybackOnly())
    probe_until_suspected(bench)
    bench.reach("a", ReachKind.ACCEPTED)
    buried(bench)
    start_s = bench.now_s
    heard_s = start_s
    told: list[NodeId] = []
    while bench.now_s < start_s + 3 * PARAMETERS.stalled_until_dead_s:
        assert bench.state("a") is MemberState.STALLED
        if bench.now_s - heard_s > PARAMETERS.stalled_until_dead_s - 3.0:
            heard_s = bench.now_s
            by_other = by == "another witness"
            sent = (
                bench.hear(B, Ack(0, A.node_id, A.boot_number, 0))
                if by_other
                else bench.hear(A, Ack(9_999))
            )
            told += [
                d.message.indirect_target
                for _, d in sent
                if isinstance(d.message, Ack) and d.message.indirect_target
            ]
        bench.reach("a", ReachKind.ACCEPTED)
        bench.fire("suspicion", A.node_id)
    assert set(told) == (set() if by == "another witness" else {A.node_id}), "others are told"

    def is_dead() -> bool:
        bench.reach("a", ReachKind.ACCEPTED)
        return bench.state("a") is MemberState.DEAD

    bench.until("suspicion", A.node_id, is_dead)
    assert bench.now_s - heard_s == pytest.approx(PARAMETERS.stalled_until_dead_s, abs=2.0)


def probe_until_suspected(bench: Bench) -> None:
    """Let the core probe its members, who answer but for a, until it suspects a."""
    for _ in range(20):
        (to, sent), *_ = bench.fire("probe")
        assert isinstance(sent.message, Ping)
        if to == A.address:
            bench.fire("ask", A.node_id)
            bench.fire("verdict", A.node_id)
            assert bench.state("a") is MemberState.SUSPECT
            return
        answering = B if to == B.address else C
        bench.hear(answering, Ack(sent.message.sequence))
    raise AssertionError("a was never probed")


def test_a_stalled_member_is_soon_dead_once_tcp_probes_go_unanswered() -> None:
    """Once the kernel of a stalled member is silent in two checks it is dead."""
    bench = Bench()
    suspected(bench)
    bench.reach("a", ReachKind.ACCEPTED)
    buried(bench)
    start_s = bench.now_s

    def is_dead() -> bool:
        bench.reach("a", ReachKind.SILENT)
        return bench.state("a") is MemberState.DEAD

    bench.until("suspicion", A.node_id, is_dead)
    assert bench.now_s - start_s <= 3 * PARAMETERS.stalled_check_interval_s


def test_a_stalled_member_that_resumes_refutes_its_state() -> None:
    """A stalled member that goes on hears of its state, and refutes it."""
    bench = Bench()
    suspected(bench)
    bench.reach("a", ReachKind.ACCEPTED)
    buried(bench)
    told = [item for _, d in bench.hear(A, PiggybackOnly()) for item in d.items]
    assert MemberState.STALLED in {r.state for r in told if isinstance(r, Rumour)}
    bench.hear(sender("a", 2, incarnation=1), PiggybackOnly())
    assert bench.state("a") is MemberState.ALIVE


def test_a_death_rumour_is_only_a_suspicion_right_after_direct_contact() -> None:
    """The death of somebody who has just been heard is taken for a suspicion."""
    bench = Bench()
    bench.hear(A, PiggybackOnly())
    bench.now_s += PARAMETERS.recent_contact_window_s / 2
    death = Rumour(A.node_id, A.boot_number, 0, MemberState.DEAD, accuser=C.node_id)
    bench.hear(B, PiggybackOnly(), encode_rumour(death))
    assert bench.state("a") is MemberState.SUSPECT
    bench.now_s += PARAMETERS.recent_contact_window_s
    bench.hear(B, PiggybackOnly(), encode_rumour(death))
    assert bench.state("a") is MemberState.DEAD


def test_a_death_rumour_without_an_accuser_is_only_a_suspicion() -> None:
    """What a sync tells of the dead counts where the member is accused already, nowhere else."""
    bench = Bench()
    for other in (A, B, C):
        bench.hear(other, PiggybackOnly())
    bench.now_s += 3.0
    told = encode_rumour(Rumour(A.node_id, A.boot_number, 0, MemberState.DEAD))
    bench.hear(B, PiggybackOnly(), told)
    assert bench.state("a") is MemberState.SUSPECT
    bench.hear(C, PiggybackOnly(), told)
    assert bench.state("a") is MemberState.SUSPECT, "twice told is not vouched for"
    bench.hear(C, PiggybackOnly(), accusation(C, A))
    bench.hear(B, PiggybackOnly(), told)
    assert bench.state("a") is MemberState.DEAD


def test_direct_messages_postpone_a_suspects_death() -> None:
    """As long as anything comes from a suspect directly its end is put off."""
    bench = Bench()
    suspected(bench)
    for _ in range(20):
        bench.hear(A, PiggybackOnly())
        bench.fire("suspicion", A.node_id)
        assert bench.state("a") is MemberState.SUSPECT


def test_a_ping_for_another_node_gets_wrong_target_which_counts_as_refused() -> None:
    """A ping for another node is answered by NotMe, and that counts as a refusal."""
    bench = Bench()
    sent = bench.hear(A, Ping(7, node_id("former")))
    assert (A.address, WrongTarget(7)) in [(to, d.message) for to, d in sent]
    ping = probe_of(bench)
    bench.fire("ask", A.node_id)
    new = sender("new", A.address.port)
    bench.hear(new, WrongTarget(ping.sequence))
    bench.fire("verdict", A.node_id)
    assert [e.reach for e in bench.core.evidence(bench.now_s)] == [ReachKind.REFUSED]


def test_a_member_acking_only_over_tcp_stays_alive_with_a_udp_blocked_fault() -> None:
    """Who answers by TCP and not by UDP is no suspect; three times in a row it is a fault."""
    bench = Bench()
    bench.hear(A, PiggybackOnly())
    for _ in range(3):
        ping = probe_of(bench)
        bench.fire("ask", A.node_id)
        data = encode_datagram(cluster_tag(CLUSTER), A, 0, Ack(ping.sequence))
        bench.reach("a", ReachKind.ANSWERED, data)
        bench.fire("verdict", A.node_id)
        assert bench.state("a") is MemberState.ALIVE
    ((kind, text),) = bench.core.faults(bench.now_s)
    assert kind is FaultKind.UDP_BLOCKED
    assert "a responds to gossip over TCP but not UDP" in text


def test_a_tcp_ack_from_another_node_is_ignored() -> None:
    """An answer that does not come from the target, or is junk, is no sign of its life."""
    bench = Bench()
    bench.hear(A, PiggybackOnly())
    ping = probe_of(bench)
    bench.fire("ask", A.node_id)
    bench.reach(
        "a", ReachKind.ANSWERED, encode_datagram(cluster_tag(CLUSTER), B, 0, Ack(ping.sequence))
    )
    bench.reach("a", ReachKind.ANSWERED, b"junk")
    bench.fire("verdict", A.node_id)
    assert bench.state("a") is MemberState.SUSPECT


def test_a_one_way_link_is_a_fault() -> None:
    """Somebody who is heard, reached by helpers and never answers directly: a link is half cut."""
    bench = Bench()
    bench.hear(A, PiggybackOnly())
    bench.hear(B, PiggybackOnly())
    missed = 0
    while missed < 5:
        missed += _vouched(bench)
        bench.hear(A, PiggybackOnly())
    kinds = [kind for kind, _ in bench.core.faults(bench.now_s)]
    assert kinds == [FaultKind.ONE_WAY_LINK]
    assert bench.state("a") is MemberState.ALIVE


def _vouched(bench: Bench) -> int:
    """Let a period pass in which a answers b only; return how often a was probed."""
    missed = 0
    for _, sent in bench.fire("probe"):
        ping = sent.message
        assert isinstance(ping, Ping)
        if ping.target == B.node_id:
            bench.hear(B, Ack(ping.sequence))
            continue
        missed += 1
        bench.fire("ask", A.node_id)
        bench.hear(B, Ack(ping.sequence, A.node_id, A.boot_number, A.incarnation))
        bench.fire("verdict", A.node_id)
    return missed


def test_a_member_reached_only_indirectly_is_probed_again() -> None:
    """Three probes in a row, one each period, are a finding; an answer ends it and the looking."""
    bench = Bench()
    bench.hear(A, PiggybackOnly())
    bench.hear(B, PiggybackOnly())
    missed = periods = 0
    while missed < 3:
        assert [each for each in bench.core.evidence(bench.now_s) if each.target == A.node_id] == []
        missed += _vouched(bench)
        periods += 1
    assert periods <= 5, "its turn has come in three, and then it is probed in every period"
    [found] = [each for each in bench.core.evidence(bench.now_s) if each.target == A.node_id]
    assert found.reach is ReachKind.SILENT
    assert bench.state("a") is MemberState.ALIVE
    for _, sent in bench.fire("probe"):
        assert isinstance(sent.message, Ping)
        bench.hear(A if sent.message.target == A.node_id else B, Ack(sent.message.sequence))
    [found] = [each for each in bench.core.evidence(bench.now_s) if each.target == A.node_id]
    assert found.reach is ReachKind.ANSWERED
    assert len(bench.fire("probe")) == 1, "whose turn it is, and nobody beside"


def test_a_datagram_with_this_nodes_id_from_another_boot_is_a_clone_fault() -> None:
    """Another daemon that gossips with this node's id, in another life, is reported."""
    bench = Bench()
    bench.hear(
        SenderHeader(ME.node_id, 11, 0, "me", GossipAddress("127.0.0.9", 9)), PiggybackOnly()
    )
    assert [kind for kind, _ in bench.core.faults(bench.now_s)] == [FaultKind.CLONE]
    assert bench.core.faults(bench.now_s + 100.0) == ()


def test_a_removed_member_cannot_rejoin_with_a_later_boot_number() -> None:
    """No later life of a member that an operator removed comes back, not even an unknown one's."""
    bench = Bench()
    bench.hear(A, PiggybackOnly())
    bench.core.handle(RemoveMembers((A.node_id, B.node_id)), bench.now_s)
    for back in (sender("a", 2, life=99, incarnation=3), sender("b", 3, life=99)):
        assert bench.hear(back, Ping(1, None)) == []
        assert bench.state(back.name) is MemberState.LEFT
    told = [item for _, d in bench.hear(C, Ping(1, None)) for item in d.items]
    assert {(r.node_id, r.state) for r in told if isinstance(r, Rumour)} >= {
        (A.node_id, MemberState.LEFT),
        (B.node_id, MemberState.LEFT),
    }
    bench.now_s += PARAMETERS.departed_member_retention_s + 1.0
    bench.fire("heal")
    assert bench.state("a") is MemberState.LEFT, "it is not forgotten either"


def test_a_node_that_misses_most_members_marks_itself_cut_off() -> None:
    """Who cannot reach most of the others labels its evidence, and still gives it."""
    bench = Bench()
    for other in (A, B, C):
        bench.hear(other, PiggybackOnly())
    bench.now_s += 3.0
    for other in (A, B):
        bench.hear(C, VerifySuspect(other.node_id, other.boot_number, other.incarnation))
        while TimerKey("verify", other.node_id) in bench.timers:
            bench.fire("verify", other.node_id)
    evidence = bench.core.evidence(bench.now_s)
    assert {(e.reach, e.cut_off) for e in evidence} == {(ReachKind.SILENT, True)}
    assert len(evidence) == 2


def list_findings(bench: Bench) -> list[ReachKind]:
    """Return what the core would report to the leader."""
    return [entry.reach for entry in bench.core.evidence(bench.now_s)]


def test_a_member_whose_kernel_has_accepted_is_not_reported_as_silent() -> None:
    """The probe ends before its connection does, and silence can mean `down` at once."""
    bench = Bench()
    bench.hear(A, PiggybackOnly())
    probe_of(bench)
    bench.fire("ask", A.node_id)
    bench.connect("a")
    bench.fire("verdict", A.node_id)
    assert list_findings(bench) == [ReachKind.ACCEPTED]


def test_a_late_ack_withdraws_a_failure_but_other_datagrams_do_not() -> None:
    """Only an ack shows that both directions work."""
    bench = Bench()
    suspected(bench)
    bench.hear(A, PiggybackOnly())
    bench.hear(B, Ack(1, A.node_id, A.boot_number, A.incarnation))
    assert list_findings(bench) == [ReachKind.SILENT]
    bench.hear(A, Ack(1))
    assert list_findings(bench) == [ReachKind.ANSWERED]
