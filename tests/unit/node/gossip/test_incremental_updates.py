"""Gossip passes on and reports only what has changed."""

from __future__ import annotations

from dataclasses import replace

from dray.model import Fact, FactKey, FactVersion, MemberState, ServiceKey
from dray.node.gossip.core.facts import store as store_module
from dray.node.gossip.core.facts.store import FactStore, fact_hash
from dray.node.gossip.core.interface import LoopLagged, StreamReceived
from dray.node.gossip.core.protocol.outbox import BroadcastQueue
from dray.node.gossip.core.protocol.sync import fragment_fact
from dray.node.gossip.core.wire.datagrams import encode_datagram
from dray.node.gossip.core.wire.messages import (
    FactFragment,
    PiggybackOnly,
    Ping,
    PullRequired,
    PullResponse,
    SyncBuckets,
    cluster_tag,
)
from tests.contract.facts.builders import member, service_fact
from tests.unit.node.gossip.driven_core import CLUSTER, A, Bench


def test_the_hash_of_a_fact_is_that_of_earlier_releases() -> None:
    """Otherwise the digests of two releases would never agree."""
    fact = Fact(FactKey("a" * 26, "node:x"), FactVersion(3, 4), b"v")
    assert fact_hash(fact) == 0x9B128EA17A02D8CE


def test_a_gossiped_fact_is_rebroadcast_and_a_pulled_one_is_not() -> None:
    """A joining node would otherwise broadcast the whole cluster's state."""
    pulled, heard = (Fact(FactKey(A.node_id, name), FactVersion(1, 1), b"v") for name in "ph")
    bench = Bench()
    bench.hear(A, PullRequired())
    data = encode_datagram(cluster_tag(CLUSTER), A, 0, PullResponse(None), fragment_fact(pulled))
    bench.core.handle(StreamReceived(A.address, 1, data), bench.now_s)
    bench.hear(A, PiggybackOnly(), *fragment_fact(heard))
    assert bench.core.view().fact(pulled.key) == pulled
    items = {item for _, sent in bench.fire("spread") for item in sent.items}
    pieces = {item for item in items if isinstance(item, FactFragment)}
    assert pieces == {FactFragment(heard.key, heard.version, 0, 1, b"v")}


def test_a_node_short_of_cpu_time_broadcasts_only_the_newest_of_a_backlog() -> None:
    """Duplicates would otherwise take the time that it needs to apply the updates."""

    def broadcast(lag_s: float) -> list[str]:
        bench = Bench()
        for number in range(40):
            fact = Fact(FactKey(A.node_id, str(number)), FactVersion(1, 1), bytes(600))
            bench.hear(A, PiggybackOnly(), *fragment_fact(fact))
        bench.core.handle(LoopLagged(lag_s), bench.now_s)
        items = (item for _, sent in bench.fire("spread") for item in sent.items)
        return [item.key.name for item in items if isinstance(item, FactFragment)]

    usual, starved = broadcast(0.1), broadcast(0.6)
    assert len(usual) == 4 * len(starved)
    assert starved[0] == "39"


def test_a_node_short_of_cpu_time_syncs_less_often_while_facts_change() -> None:
    """The digests differ all that time, and each sync sends what is already on its way."""

    def count_syncs(lag_s: float) -> int:
        bench, count = Bench(), 0
        bench.core.handle(LoopLagged(lag_s), bench.now_s)
        for step in range(80):
            bench.now_s += 0.25
            bench.publish("fact", bytes([step]))
            sent = bench.hear(A, Ping(step, None), digest=1)
            count += sum(isinstance(datagram.message, SyncBuckets) for _, datagram in sent)
        return count

    assert (count_syncs(0.1), count_syncs(0.6)) == (10, 2)


def test_a_small_item_fills_the_room_that_large_ones_leave() -> None:
    """The search ends early only when no item can fit."""
    queue = BroadcastQueue()
    for subject, size in enumerate((10, 60, 60)):
        queue.enqueue(subject, bytes(size))
    assert queue.take_for_datagram(70, 5) == [bytes(60), bytes(10)]


def test_a_refutation_changes_no_service_of_a_member_that_was_alive() -> None:
    """Readers have nothing to read again."""
    store = FactStore()
    store.put_member(member("a"))
    store.merge(service_fact("a", 1), 0.0)
    before = store.sequence
    store.put_member(replace(member("a"), incarnation=5))
    assert store.view().changed_since(before) == frozenset()


def test_changed_services_are_exact_or_unknown_after_history_compaction(monkeypatch) -> None:
    """Every view answers exactly, or that it cannot tell; for the last three services, exactly."""
    monkeypatch.setattr(store_module, "HISTORY_SERVICES_MAX", 3)
    store = FactStore()
    store.put_member(member("a"))
    services = [ServiceKey("shop", name) for name in "abababababcdefgaaaaaaaahij"]
    views = [store.view()]
    for version, service in enumerate(services, 1):
        store.merge(service_fact("a", version, service=service, version=version), 0.0)
        views.append(store.view())
    for last, view in enumerate(views):
        for first in range(last + 1):
            changed, expected = view.changed_since(views[first].sequence), set(services[first:last])
            assert changed == expected or (changed is None and len(expected) > 3)
    assert views[-1].changed_since(views[0].sequence) is None


def test_members_sequence_rises_on_node_changes_but_not_on_endpoint_changes() -> None:
    """The overlay network and the nodes' DNS names are rebuilt only when it rises."""
    store, node = FactStore(), member("a")

    def rises(change, *arguments) -> bool:
        before = store.view().members_sequence
        change(*arguments)
        return store.view().members_sequence > before

    subnet = Fact(FactKey(node.node_id, "node:subnet"), FactVersion(node.life, 1), b"10.0.0.0/24")
    endpoints = service_fact("a", 1)
    assert rises(store.put_member, node)
    assert rises(store.merge, subnet, 0.0)
    assert not rises(store.merge, endpoints, 0.0)
    assert not rises(store.put_member, replace(node, last_contact_at_s=5.0, incarnation=3))
    assert rises(store.put_member, replace(node, state=MemberState.DEAD))
    # A fact of the next boot deletes the subnet.
    assert rises(store.merge, replace(endpoints, version=FactVersion(node.life + 1, 1)), 0.0)
    assert rises(store.forget_member, node.node_id)
