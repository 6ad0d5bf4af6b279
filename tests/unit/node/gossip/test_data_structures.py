"""Gossip's broadcast queue, fragments, probe order, roster and timers keep their limits."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterable

import pytest

from dray.errors import InvalidRequest
from dray.model import (
    MEMBERS_MAX,
    FactKey,
    FactVersion,
    MemberState,
    ServiceFacts,
    ServiceKey,
    ServiceRevision,
)
from dray.names import NodeId
from dray.node.gossip.core.config import SwimParameters
from dray.node.gossip.core.facts.packing import encode_service_facts
from dray.node.gossip.core.facts.store import (
    TOMBSTONES_PER_NODE_MAX,
    FactStore,
    MergeResult,
    digest_bucket_of,
)
from dray.node.gossip.core.interface import GossipAddress, TimerFired, TimerKey
from dray.node.gossip.core.members.roster import KNOWN_MEMBERS_MAX, MemberList, sample_node_ids
from dray.node.gossip.core.protocol.outbox import (
    QUEUED_ITEMS_MAX,
    BroadcastQueue,
    Timers,
    pack_items,
    retransmit_limit,
)
from dray.node.gossip.core.protocol.probing import next_probe_round, probe_ring_offsets
from dray.node.gossip.core.protocol.suspicion import suspicion_timeout_s
from dray.node.gossip.core.protocol.sync import PARTIAL_FACTS_MAX, FactReassembler
from dray.node.gossip.core.wire.binary import MalformedData
from dray.node.gossip.core.wire.messages import DIGEST_BUCKET_COUNT, FactFragment
from dray.node.gossip.core.wire.rumours import (
    GOSSIPED_STATES,
    Rumour,
    apply_rumour,
    rumour_precedence,
)
from tests.contract.facts.builders import endpoint, fact, member, node_id


@pytest.mark.parametrize(("members", "sends"), [(1, 4), (9, 4), (10, 8), (99, 8), (100, 12)])
def test_the_retransmit_limit_grows_logarithmically(members: int, sends: int) -> None:
    """News is sent 4 · ⌈log10(n + 1)⌉ times."""
    assert retransmit_limit(members, 4) == sends


def test_a_broadcast_is_sent_a_bounded_number_of_times() -> None:
    """Every item is taken as often as it may be, those taken least first, and is then gone."""
    queue = BroadcastQueue()
    for name in "abc":
        queue.enqueue(name, name.encode())
    taken = [queue.take_for_datagram(2, times_max=2) for _ in range(4)]
    assert sorted(itertools.chain(*taken)) == [b"a", b"a", b"b", b"b", b"c", b"c"]
    assert taken[0] == [b"c", b"b"]
    assert b"a" in taken[1]
    assert len(queue) == 0


def test_a_newer_broadcast_replaces_the_older_one() -> None:
    """Of one subject only the newest item is spread, from the start."""
    queue = BroadcastQueue()
    queue.enqueue("a", b"old")
    queue.take_for_datagram(10, times_max=9)
    queue.enqueue("a", b"new")
    assert [queue.take_for_datagram(10, times_max=2) for _ in range(3)] == [[b"new"], [b"new"], []]


def test_a_full_queue_evicts_the_most_sent_broadcast() -> None:
    """Beyond the limit the item that was sent most makes room."""
    queue = BroadcastQueue()
    queue.enqueue("first", b"x")
    queue.take_for_datagram(1, times_max=9)
    for number in range(QUEUED_ITEMS_MAX):
        queue.enqueue(number, b"y")
    assert len(queue) == QUEUED_ITEMS_MAX
    assert b"x" not in queue.take_for_datagram(10_000, times_max=9)


def test_a_large_item_does_not_block_small_ones() -> None:
    """What does not fit is passed over, and waits for more room."""
    queue = BroadcastQueue()
    queue.enqueue("small", b"s")
    queue.enqueue("large", b"l" * 100)
    assert queue.take_for_datagram(10, times_max=1) == [b"s"]
    assert queue.take_for_datagram(100, times_max=1) == [b"l" * 100]


def test_items_are_packed_in_order_within_the_size_limit() -> None:
    """Groups are filled in order, none above its room, nothing is lost."""
    items = [bytes(size) for size in (5, 5, 1, 10, 9, 2)]
    groups = list(pack_items(items, 10))
    assert list(itertools.chain(*groups)) == items
    assert [sum(map(len, group)) for group in groups] == [10, 1, 10, 9, 2]
    assert list(pack_items([], 10)) == []


def piece(name: str, index: int, count: int, version: int = 1) -> FactFragment:
    """Return a piece of a fact of node a."""
    key = FactKey(node_id("a"), name)
    return FactFragment(key, FactVersion(1, version), index, count, bytes([index]))


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_fragments_reassemble_in_any_order(order: tuple[int, ...]) -> None:
    """The last piece to arrive, whichever it is, completes the fact; twice does no harm."""
    pieces = FactReassembler()
    for index in order[:2]:
        assert pieces.add(piece("x", index, 3)) is None
        assert pieces.add(piece("x", index, 3)) is None
    whole = pieces.add(piece("x", order[2], 3))
    assert whole is not None
    assert whole.value == b"\0\1\2"
    assert len(pieces) == 0


def test_fragments_of_different_versions_do_not_mix() -> None:
    """A newer version discards the older one's pieces, and late older ones are ignored."""
    pieces = FactReassembler()
    assert pieces.add(piece("x", 0, 2, version=1)) is None
    assert pieces.add(piece("x", 1, 2, version=2)) is None
    assert pieces.add(piece("x", 1, 2, version=1)) is None
    whole = pieces.add(piece("x", 0, 2, version=2))
    assert whole is not None
    assert whole.version == FactVersion(1, 2)


def test_incomplete_facts_are_limited_in_number() -> None:
    """Incomplete facts are bounded in number; the oldest is given up."""
    pieces = FactReassembler()
    for number in range(PARTIAL_FACTS_MAX + 5):
        pieces.add(piece(f"x{number}", 0, 2))
    assert len(pieces) == PARTIAL_FACTS_MAX
    assert pieces.add(piece("x0", 1, 2)) is None


def test_in_each_turn_all_nodes_probe_different_members() -> None:
    """The nodes' targets of one turn are all different: the first, the second, and so on."""
    for count in range(2, 12):
        for turn in range(3 * count):
            for wanted in range(1, 6):
                chosen = [
                    [
                        (place + 1 + step) % count
                        for step in probe_ring_offsets(turn, count - 1, wanted)
                    ]
                    for place in range(count)
                ]
                for number, probed in enumerate(zip(*chosen, strict=True)):
                    assert sorted(probed) == list(range(count)), f"target {number}"
                assert all(place not in probed for place, probed in enumerate(chosen))
                assert all(len(set(p)) == min(wanted, count - 1) for p in chosen)


def test_each_node_probes_all_others_in_a_round() -> None:
    """In as many turns as there are others each of them is the target once."""
    for others in range(1, 9):
        seen = [probe_ring_offsets(turn, others, 1) for turn in range(7, 7 + others)]
        assert sorted(step for steps in seen for step in steps) == list(range(others))


def test_a_lone_node_has_no_probe_target() -> None:
    """With nobody present there is no target."""
    assert probe_ring_offsets(5, 0, 3) == []


@pytest.mark.parametrize("count", [2, 3, 5, 8, 64])
def test_the_gap_between_probes_of_a_member_is_bounded(count: int) -> None:
    """With clocks that agree the time between two probes of one member has its bound."""
    period_s, begin_s = 2.0, 1_700_000_000.3
    probed: dict[int, list[float]] = {}
    for place in range(count):
        at_s = begin_s
        while at_s < begin_s + 3 * count * period_s:
            at_s, turn = next_probe_round(at_s, place, count, period_s)
            (step,) = probe_ring_offsets(turn, count - 1, 1)
            probed.setdefault((place + 1 + step) % count, []).append(at_s)
            at_s += period_s / 2
    for times in probed.values():
        gaps = [after - before for before, after in itertools.pairwise(sorted(times))]
        assert max(gaps) <= (1 + 2 / count) * period_s + 1e-6
        assert len(gaps) >= 3 * count - 4


def test_the_next_probe_round_starts_within_one_period() -> None:
    """The next turn never lies in the past."""
    for now_s in (0.0, 0.25, 12.999, 1e9 + 0.1):
        for place in range(4):
            at_s, _ = next_probe_round(now_s, place, 4, 0.5)
            assert now_s <= at_s + 1e-6 < now_s + 0.5 + 2e-6


def test_a_sample_has_no_duplicates_or_excluded_member() -> None:
    """A sample has no duplicates, never the one left out, and everybody else can be in it."""
    names = [node_id(name) for name in "abcde"]
    rng = random.Random(1)
    seen: set[NodeId] = set()
    for _ in range(200):
        chosen = sample_node_ids(rng, names, 3, but=names[0])
        assert len(set(chosen)) == 3
        seen.update(chosen)
    assert seen == set(names[1:])
    assert sample_node_ids(rng, names[:1], 3, but=names[0]) == []


def roster_of(names: Iterable[str]) -> tuple[MemberList, list[NodeId]]:
    """Return a roster in which these others are present, and their ids in the order of the ring."""
    roster = MemberList(FactStore(), random.Random(1))
    for name in names:
        where = GossipAddress("10.0.0.1", 7946)
        alive = Rumour(node_id(name), 1, 0, MemberState.ALIVE, name, where)
        roster.apply_rumour(alive, 0.0, is_direct=False)
    return roster, sorted(map(node_id, names))


def test_broadcasts_go_to_ring_successors_and_one_random_member() -> None:
    """The next two are always told, the third is anybody else, nobody is told twice."""
    roster, ring = roster_of("abcdefgh")
    me = NodeId(ring[0][:-1])  # directly before the first one
    others: set[NodeId] = set()
    for _ in range(200):
        told = [member.node_id for member in roster.choose_recipients(me, 3)]
        assert told[:2] == ring[:2]
        assert len(set(told)) == 3
        others.add(told[2])
    assert others == set(ring[2:])


def test_broadcasts_skip_suspects_on_the_ring() -> None:
    """A suspect has no place on the ring of news: who follows it is told instead."""
    roster, ring = roster_of("abcdefgh")
    suspect = Rumour(ring[1], 1, 0, MemberState.SUSPECT, accuser=ring[5])
    roster.apply_rumour(suspect, 1.0, is_direct=False)
    told = [member.node_id for member in roster.choose_recipients(ring[0], 3)]
    assert told[:2] == ring[2:4]


@pytest.mark.parametrize(("names", "count", "told"), [("", 3, 0), ("a", 3, 1), ("ab", 3, 2)])
def test_a_cluster_smaller_than_the_fanout_broadcasts_to_all(
    names: str, count: int, told: int
) -> None:
    """Where fewer are present than may be told, all are; with no fanout nobody is."""
    roster, _ = roster_of(names)
    me = node_id("me")
    assert len(roster.choose_recipients(me, count)) == told
    assert roster.choose_recipients(me, 0) == []


def test_a_fanout_of_one_picks_a_random_member() -> None:
    """With a fanout of one nobody is left to the ring alone."""
    roster, ring = roster_of("abcdefgh")
    me = node_id("me")
    assert {roster.choose_recipients(me, 1)[0].node_id for _ in range(200)} == set(ring)


def test_rumours_are_ordered_by_boot_number_incarnation_and_state() -> None:
    """Life before incarnation before state; LEFT over DEAD over SUSPECT over ALIVE."""
    ordered = [
        Rumour(node_id("a"), life, incarnation, state)
        for life in (1, 2)
        for incarnation in (0, 1)
        for state in GOSSIPED_STATES
    ]
    assert sorted(ordered, key=rumour_precedence) == ordered
    assert len({rumour_precedence(rumour) for rumour in ordered}) == len(ordered)


def test_a_rumour_of_a_new_boot_resets_probe_results_and_updates_the_address() -> None:
    """What was seen of the old life says nothing of the new one; what was heard is kept apart."""
    rumour = Rumour(node_id("a"), 2, 0, MemberState.ALIVE, "a", GossipAddress("127.0.0.2", 9))
    known = member("a", MemberState.DEAD)
    after = apply_rumour(known, rumour, 7.0, is_direct=True)
    assert after.state_since_s == 7.0
    assert (after.seen, after.last_contact_at_s, after.rtt_s) == (None, None, None)
    assert (after.address, after.gossip_port) == ("127.0.0.2", 9)
    assert after.heard_state is known.heard_state


def test_a_full_roster_evicts_departed_members_or_refuses_new_ones() -> None:
    """Members beyond the limit are refused; who is gone longest makes room for who is there."""
    store = FactStore()
    roster = MemberList(store, random.Random(1))

    def hear(number: int, state: MemberState) -> bool:
        address = GossipAddress("127.0.0.1", 1)
        rumour = Rumour(node_id(f"{number}"), 1, 0, state, f"{number}", address)
        return roster.apply_rumour(rumour, float(number), is_direct=False) is not None

    accepted = sum(hear(number, MemberState.ALIVE) for number in range(MEMBERS_MAX + 50))
    assert accepted == roster.present_peer_count == MEMBERS_MAX - 1
    for number in range(300):
        assert hear(number, MemberState.DEAD)
    assert all(hear(2_000 + number, MemberState.ALIVE) for number in range(300))
    assert len(store) == KNOWN_MEMBERS_MAX
    assert store.member(node_id("0")) is None
    assert store.member(node_id("299")) is not None
    assert all(size <= size_max for size, size_max in roster.state_sizes_and_limits().values())


def test_only_the_latest_arming_of_a_timer_fires() -> None:
    """Of two armings of one key the later counts, once; a disarmed one never."""
    timers = Timers()
    key = TimerKey("x", "a")
    first, second = timers.arm("x", "a", 1.0), timers.arm("x", "a", 2.0)
    assert timers.pop_due_time(TimerFired(key, first.generation)) is None
    assert timers.pop_due_time(TimerFired(key, second.generation)) == 2.0
    assert timers.pop_due_time(TimerFired(key, second.generation)) is None
    third = timers.arm("x", "a", 3.0)
    timers.disarm("x", "a")
    assert timers.pop_due_time(TimerFired(key, third.generation)) is None


def test_facts_of_non_members_and_excess_facts_are_refused() -> None:
    """Facts of nodes that are no members, and more than a node may have, are not taken."""
    store = FactStore()
    assert store.merge(fact("a", "x", b"1"), 0.0) is MergeResult.REFUSED
    store.put_member(member("a"))
    outcomes = [
        store.merge(fact("a", f"x{n}", bytes(10_000), version=n + 1), 0.0) for n in range(17)
    ]
    assert outcomes == [MergeResult.TAKEN] * 13 + [MergeResult.REFUSED] * 4
    assert store.merge(fact("a", "", b"1", version=99), 0.0) is MergeResult.REFUSED


def test_tombstones_have_a_limit_and_an_age() -> None:
    """A node's deletions are remembered up to a number and an age; the oldest go first."""
    store = FactStore()
    store.put_member(member("a"))
    for number in range(TOMBSTONES_PER_NODE_MAX + 10):
        store.merge(fact("a", f"x{number}", None, version=number + 1), float(number))
    assert store.tombstone_count == TOMBSTONES_PER_NODE_MAX
    assert "x9" not in store.get_node_facts(node_id("a")).facts
    store.drop_tombstones(before_s=100.0)
    assert store.tombstone_count == TOMBSTONES_PER_NODE_MAX - 90
    assert store.merge(fact("a", "x50", b"again", version=51), 200.0) is MergeResult.TAKEN


def test_members_spread_over_all_buckets() -> None:
    """Members spread over all buckets, so that a sync looks at few of them."""
    used = {digest_bucket_of(node_id(f"{number}")) for number in range(2_000)}
    assert used == set(range(DIGEST_BUCKET_COUNT))


@pytest.mark.parametrize(
    ("name", "value"),
    [("probe_period_s", 0.0), ("helpers", 9), ("suspicion_s", float("nan")), ("spread_factor", 0)],
)
def test_parameters_out_of_bounds_are_refused(name: str, value: float) -> None:
    """A number out of its bounds is refused, by name."""
    with pytest.raises(InvalidRequest, match=name):
        SwimParameters(**{name: value})  # type: ignore[arg-type]


def test_parameters_that_contradict_are_refused() -> None:
    """Limits of one time have an order, and more cannot agree than are asked."""
    with pytest.raises(InvalidRequest, match="probe_timeout_min_s"):
        SwimParameters(probe_timeout_min_s=0.6, probe_timeout_max_s=0.5)
    with pytest.raises(InvalidRequest, match="witnesses"):
        SwimParameters(confirmations=4, witnesses=3)


@pytest.mark.parametrize(
    ("confirmed", "needed", "timeout_s"),
    [(0, 3, 4.8), (1, 3, 3.0), (2, 3, 1.947), (3, 3, 1.2), (9, 3, 1.2), (0, 1, 4.8), (1, 1, 1.2)],
)
def test_the_suspicion_timeout_shrinks_with_each_confirmation(
    confirmed: int, needed: int, timeout_s: float
) -> None:
    """From the longest to the shortest time, the first that agree counting most."""
    found_s = suspicion_timeout_s(SwimParameters(), confirmed, needed)
    assert found_s == pytest.approx(timeout_s, abs=0.001)


def test_an_unconfirmable_suspicion_lasts_twice_the_minimum() -> None:
    """Of two nodes one decides alone: it waits twice the shortest time."""
    assert suspicion_timeout_s(SwimParameters(), 0, 0) == 2.4


def test_encoding_more_than_508_endpoints_returns_malformed_data() -> None:
    """More endpoints than a node can have, and ids that are none, are returned as errors."""
    service = ServiceKey("shop", "web")
    many = tuple(endpoint(slot, service) for slot in range(1, 510))
    assert isinstance(
        encode_service_facts(ServiceFacts(ServiceRevision(1), endpoints=many)), MalformedData
    )
    assert isinstance(
        encode_service_facts(ServiceFacts(ServiceRevision(1), endpoints=many[:508])), bytes
    )
