"""The core follows the protocol's rules, one by one."""

from __future__ import annotations

import pytest

from dray.errors import InvalidRequest
from dray.model import Fact, FactKey, FactVersion, MemberState, ReachKind
from dray.names import ClusterId
from dray.node.gossip.core.config import NodeIdentity
from dray.node.gossip.core.interface import (
    DatagramReceived,
    GossipAddress,
    LoopLagged,
    MemberChanged,
    StartTcpProbe,
    TimerFired,
    TimerKey,
)
from dray.node.gossip.core.protocol.sync import fragment_fact
from dray.node.gossip.core.wire.datagrams import encode_datagram
from dray.node.gossip.core.wire.messages import (
    Ack,
    Nack,
    PiggybackOnly,
    Ping,
    PingRequest,
    SenderHeader,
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
    datagram,
    probe_of,
    rumour,
    sender,
    suspected,
)


def test_a_ping_is_acked_to_its_source() -> None:
    """A ping for us, or for whoever is here, is answered; one for another node is not."""
    bench = Bench()
    for target in (None, ME.node_id):
        (to, answer), *_ = bench.hear(A, Ping(7, target))
        assert to == A.address
        assert answer.message == Ack(7)
    sent = bench.hear(A, Ping(8, node_id("somebody else")))
    assert not any(isinstance(d.message, Ack) for _, d in sent)


def test_a_datagram_from_an_unknown_sender_adds_it_as_an_alive_member() -> None:
    """Whoever speaks is a member from then on, where it says it is, and its contact is noted."""
    bench = Bench()
    bench.hear(A, PiggybackOnly())
    member = bench.member("a")
    assert (member.state, member.gossip_port) == (MemberState.ALIVE, 2)
    assert member.last_contact_at_s == bench.now_s
    assert member.seen is None, "what it says of itself is no probe of ours"


def test_datagrams_of_another_cluster_are_dropped() -> None:
    """A datagram of another cluster, or one that bears our own id, is counted and dropped."""
    bench = Bench()
    data = encode_datagram(cluster_tag(ClusterId("other")), A, 0, Ping(1, None))
    assert bench.core.handle(DatagramReceived(A.address, data), 100.0) == []
    assert bench.core.handle(datagram(ME, Ping(1, None)), 100.0) == []
    assert (bench.core.counters.foreign, bench.core.counters.own) == (1, 1)


def test_datagrams_of_an_earlier_boot_are_dropped() -> None:
    """Once a new life was heard of, a late datagram of the older one changes nothing."""
    bench = Bench()
    bench.hear(sender("a", 5, life=2), PiggybackOnly())
    assert bench.hear(A, Ping(1, None)) == []
    assert (bench.member("a").life, bench.member("a").gossip_port) == (2, 5)
    assert bench.core.counters.stale == 1


def test_an_acked_probe_records_contact_and_round_trip_time() -> None:
    """An answer to our own probe is seen evidence, with its time, and measures the round trip."""
    bench = Bench()
    bench.hear(A, PiggybackOnly())
    ping = probe_of(bench)
    bench.now_s += 0.04
    bench.hear(A, Ack(ping.sequence))
    member = bench.member("a")
    assert member.seen is ReachKind.ANSWERED
    assert member.seen_at_s == bench.now_s
    assert member.rtt_s == pytest.approx(0.04)
    assert bench.fire("ask", A.node_id) == []
    assert bench.state("a") is MemberState.ALIVE
    assert TimerKey("verdict", A.node_id) not in bench.timers


def test_an_ack_from_another_member_is_ignored() -> None:
    """Somebody else's answer with the right number does not answer for the target."""
    bench = Bench()
    bench.hear(A, PiggybackOnly())
    ping = probe_of(bench)
    bench.hear(B, Ack(ping.sequence))
    bench.fire("ask", A.node_id)
    bench.fire("verdict", A.node_id)
    assert bench.state("a") is MemberState.SUSPECT


def test_a_successful_indirect_probe_prevents_suspicion() -> None:
    """Without an answer others are asked; who is reached by a helper is silent, not suspect."""
    bench = Bench()
    bench.hear(A, PiggybackOnly())
    ping = probe_of(bench)
    for other in (B, C):
        bench.hear(other, PiggybackOnly())
    asked = bench.fire("ask", A.node_id)
    assert [(to, d.message) for to, d in asked[:1]] == [(A.address, ping)], "it is pinged again"
    assert {to for to, _ in asked[1:]} == {B.address, C.address}
    assert all(d.message == PingRequest(ping.sequence, A.node_id, A.address) for _, d in asked[1:])
    (reach,) = (effect for effect in bench.told if isinstance(effect, StartTcpProbe))
    assert (reach.target, reach.destination) == (A.node_id, A.address)
    bench.hear(B, Ack(ping.sequence, A.node_id, A.boot_number, A.incarnation))
    bench.fire("verdict", A.node_id)
    assert bench.state("a") is MemberState.ALIVE
    assert bench.core.evidence(bench.now_s) == (), "hearsay is no evidence of ours"


@pytest.mark.parametrize(
    ("nacks", "scale"),
    [
        pytest.param(0, 3.0, id="nobody: it may be this node, which waits longer by each of two"),
        pytest.param(1, 1.0, id="one of two: this node is heard, the other one is gone as well"),
        pytest.param(2, 1.0, id="both"),
    ],
)
def test_probe_timeouts_grow_when_no_indirect_prober_responds(nacks: int, scale: float) -> None:
    """Half of a cluster that is cut off is no reason to wait longer for the rest."""
    bench = Bench()
    bench.hear(A, PiggybackOnly())
    ping = probe_of(bench)
    for other in (B, C):
        bench.hear(other, PiggybackOnly())
    bench.fire("ask", A.node_id)
    for helper in (B, C)[:nacks]:
        bench.hear(helper, Nack(ping.sequence))
    bench.fire("verdict", A.node_id)
    assert bench.state("a") is MemberState.SUSPECT
    bench.fire("probe")
    waits_s = [t.at_s - bench.now_s for key, t in bench.timers.items() if key.kind == "ask"]
    usual_s = (PARAMETERS.probe_timeout_min_s + PARAMETERS.probe_timeout_max_s) / 2
    assert waits_s == [pytest.approx(scale * usual_s)] * 2, "one is suspect, so two are probed"


def test_a_helper_sends_a_nack_when_the_target_is_silent() -> None:
    """A helper whom the target does not answer says that it lives itself."""
    bench = Bench()
    bench.hear(A, PingRequest(99, B.node_id, B.address))
    ((to, sent),) = bench.fire("nack", next(k.node_id for k in bench.timers if k.kind == "nack"))
    assert (to, sent.message) == (A.address, Nack(99))


def test_a_helper_relays_the_ack() -> None:
    """Asked to probe, it pings the target, and its answer goes to who asked, once."""
    bench = Bench()
    bench.hear(B, PiggybackOnly())
    sent = bench.hear(A, PingRequest(99, B.node_id, B.address))
    pings = [(to, d.message) for to, d in sent if isinstance(d.message, Ping)]
    assert [to for to, _ in pings] == [B.address]
    passed = bench.hear(B, Ack(pings[0][1].sequence))
    assert (A.address, Ack(99, B.node_id, B.boot_number, B.incarnation)) in [
        (to, d.message) for to, d in passed
    ]
    assert bench.hear(B, Ack(pings[0][1].sequence)) == []


def test_a_silent_member_becomes_suspect_then_dead() -> None:
    """Who answers neither us nor helpers is suspect, and dead after the suspicion's time."""
    bench = Bench()
    suspected(bench)
    start_s = bench.now_s
    assert buried(bench) == PARAMETERS.final_pings
    # Nobody else could agree, so it is twice the shortest time.
    last_chances_s = PARAMETERS.final_pings * PARAMETERS.final_ping_interval_s
    assert bench.now_s - start_s == pytest.approx(2 * PARAMETERS.suspicion_s + last_chances_s)
    assert bench.state("a") is MemberState.DEAD
    changes = [e.after.state for e in bench.told if isinstance(e, MemberChanged)]
    assert changes == [MemberState.ALIVE, MemberState.SUSPECT, MemberState.DEAD]


def test_a_suspect_is_notified_and_a_higher_incarnation_makes_it_alive() -> None:
    """A suspect that speaks is told at once; its raised incarnation ends the suspicion."""
    bench = Bench()
    suspected(bench)
    told = [item for _, d in bench.hear(A, PiggybackOnly()) for item in d.items]
    assert Rumour(A.node_id, 1, 0, MemberState.SUSPECT, accuser=ME.node_id) in told
    assert bench.state("a") is MemberState.SUSPECT, "its silence is not explained by an old word"
    bench.hear(sender("a", 2, incarnation=1), PiggybackOnly())
    assert bench.state("a") is MemberState.ALIVE
    timer = bench.timers[TimerKey("suspicion", A.node_id)]
    bench.core.handle(TimerFired(timer.key, timer.generation), timer.at_s)
    assert bench.state("a") is MemberState.ALIVE, "the timer of an ended suspicion is void"


def test_an_ended_suspicion_does_not_shorten_the_next() -> None:
    """Suspected again, a member has the whole time again: the first timer is an old generation."""
    bench = Bench()
    suspected(bench)
    first = bench.timers[TimerKey("suspicion", A.node_id)]
    bench.hear(sender("a", 2, incarnation=1), PiggybackOnly())
    bench.now_s += 2.0
    bench.hear(B, PiggybackOnly(), rumour(A, MemberState.SUSPECT, incarnation=1))
    assert bench.state("a") is MemberState.SUSPECT
    bench.core.handle(TimerFired(first.key, first.generation), first.at_s)
    assert bench.state("a") is MemberState.SUSPECT


def test_a_node_refutes_its_own_reported_death() -> None:
    """Held dead by others, it raises its incarnation above theirs, and spreads that."""
    bench = Bench()
    bench.hear(B, PiggybackOnly(), rumour(ME, MemberState.DEAD, incarnation=4))
    assert bench.member("me").incarnation == 5
    assert bench.state("me") is MemberState.ALIVE
    (_, answer), *_ = bench.hear(B, Ping(1, None))
    assert answer.sender.incarnation == 5
    assert bench.core.counters.refutations == 1
    bench.hear(B, PiggybackOnly(), rumour(ME, MemberState.SUSPECT, incarnation=4))
    assert bench.member("me").incarnation == 5, "an older word needs no answer"


def test_a_rumour_of_a_later_boot_of_this_node_is_not_refuted() -> None:
    """Another daemon with our id and a later life cannot be outranked: counted, nothing more."""
    bench = Bench()
    clone = SenderHeader(ME.node_id, 11, 0, "me", ME.address)
    bench.hear(B, PiggybackOnly(), rumour(clone, MemberState.SUSPECT))
    assert bench.member("me").life == 10
    assert bench.core.counters.own == 1


@pytest.mark.parametrize("kind", ["ask", "suspicion"])
def test_a_late_timer_causes_no_suspicion_or_death(kind: str) -> None:
    """A timer that fires late (this machine stood still) ends in no suspicion and no death."""
    bench = Bench()
    if kind == "suspicion":
        suspected(bench)
        bench.fire(kind, A.node_id, late_s=30.0)
        assert bench.state("a") is MemberState.SUSPECT
        buried(bench)
        assert bench.state("a") is MemberState.DEAD, "put off, not given up"
    else:
        bench.hear(A, PiggybackOnly())
        probe_of(bench)
        bench.fire(kind, A.node_id, late_s=30.0)
        assert TimerKey("verdict", A.node_id) not in bench.timers
        assert bench.state("a") is MemberState.ALIVE
    assert bench.core.counter_values()["late"] == 1


def test_event_loop_lag_postpones_verdicts() -> None:
    """While the driver says that the loop runs late, a verdict waits."""
    bench = Bench()
    bench.hear(A, PiggybackOnly())
    probe_of(bench)
    bench.fire("ask", A.node_id)
    bench.core.handle(LoopLagged(0.9), bench.now_s + 0.2)
    bench.fire("verdict", A.node_id)
    assert bench.state("a") is MemberState.ALIVE
    bench.fire("verdict", A.node_id)
    assert bench.state("a") is MemberState.SUSPECT, "put off, not given up"


def test_a_busy_node_keeps_its_probe_rate_with_longer_timeouts() -> None:
    """However often the loop runs late, probes stay as frequent, and wait three times as long."""
    bench = Bench()
    bench.hear(A, PiggybackOnly())
    for _ in range(20):
        bench.now_s += 0.2
        bench.core.handle(LoopLagged(0.08), bench.now_s)
    probe_of(bench)
    begun_s = bench.now_s
    wait_s = bench.timers[TimerKey("probe", "")].at_s - begun_s
    assert PARAMETERS.probe_period_s / 2 <= wait_s <= PARAMETERS.probe_period_s
    least_s, most_s = PARAMETERS.probe_timeout_min_s, PARAMETERS.probe_timeout_max_s
    usual_s = (least_s + most_s) / 2  # nobody was measured
    asked_s = bench.timers[TimerKey("ask", A.node_id)].at_s - begun_s
    assert asked_s == pytest.approx(3 * usual_s)


def test_dead_members_are_pinged_and_revived_by_an_ack() -> None:
    """Now and then a dead member is pinged with the word of its death; its answer revives it."""
    bench = Bench()
    suspected(bench)
    buried(bench)
    (to, sent), *_ = bench.fire("heal")
    assert to == A.address
    assert isinstance(sent.message, Ping)
    death = Rumour(
        A.node_id, 1, 0, MemberState.DEAD, accuser=ME.node_id, accuser_probe_result=ReachKind.SILENT
    )
    assert sent.items[0] == death
    bench.hear(sender("a", 2, incarnation=1), Ack(sent.message.sequence))
    assert bench.state("a") is MemberState.ALIVE
    assert bench.member("a").flaps == 1


def test_dead_members_and_their_facts_expire() -> None:
    """After its time a dead member and its facts are gone, and word of its death brings nothing."""
    bench = Bench()
    suspected(bench)
    buried(bench)
    bench.now_s += PARAMETERS.departed_member_retention_s + 1.0
    bench.fire("heal")
    assert bench.core.view().member(A.node_id) is None
    bench.hear(B, PiggybackOnly(), rumour(A, MemberState.DEAD))
    assert bench.core.view().member(A.node_id) is None


def test_a_stale_copy_of_an_own_deleted_fact_triggers_a_new_tombstone() -> None:
    """A copy that outlived its tombstone elsewhere is met by its owner with a new deletion."""
    bench = Bench()
    bench.publish("node:x", b"old")
    bench.publish("node:x", None)
    bench.now_s += PARAMETERS.tombstone_retention_s + 1.0
    bench.fire("heal")
    zombie = Fact(FactKey(ME.node_id, "node:x"), FactVersion(10, 1), b"old")
    bench.hear(B, PiggybackOnly(), *fragment_fact(zombie))
    assert bench.core.view().fact(zombie.key) is None
    spread = [item for _, d in bench.fire("spread") for item in d.items]
    deletions = [item for item in spread if not isinstance(item, Rumour) and item.data is None]
    assert [item.version for item in deletions] == [FactVersion(10, 3)]


def test_an_older_value_of_its_own_fact_is_ignored() -> None:
    """What it published itself stands against an older copy, without a new version."""
    bench = Bench()
    bench.publish("node:x", b"old")
    bench.publish("node:x", b"new")
    copy = Fact(FactKey(ME.node_id, "node:x"), FactVersion(10, 1), b"old")
    bench.hear(B, PiggybackOnly(), *fragment_fact(copy))
    fact = bench.core.view().fact(copy.key)
    assert fact is not None
    assert (fact.value, fact.version.version) == (b"new", 2)


@pytest.mark.parametrize(
    ("name", "host", "life"), [("n" * 64, "127.0.0.1", 1), ("n", "here", 1), ("n", "::1", 0)]
)
def test_an_unencodable_identity_is_refused(name: str, host: str, life: int) -> None:
    """A name, address or life that no datagram can carry is refused at once, not in mid-work."""
    with pytest.raises(InvalidRequest, match="cannot gossip"):
        NodeIdentity(CLUSTER, ME.node_id, name, GossipAddress(host, 1), life)


def test_the_join_ping_to_every_seed_carries_the_nodes_facts():
    """Peers of commit 6a298c4b reset connections if a restart arrives ahead of its facts."""
    bench = Bench()
    bench.publish("one", b"first value")
    bench.publish("two", b"second value")
    sent = bench.join(tuple(GossipAddress("127.0.0.1", port) for port in range(2, 18)))
    assert len(sent) == 16
    for _, ping in sent:
        assert {item.key.name for item in ping.items} == {"one", "two"}
    assert bench.core.is_broadcast_pending("one")
