"""In a canary update each revision gets its share: over VIPs, by DNS, whoever publishes."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace

import dns.message
import pytest

from dray.model import EndpointView, Health, ServiceFacts, ServiceKey, ServiceRevision
from dray.node.core.usable_endpoints import repeat_by_weight, select_endpoints
from dray.node.dns.core.resolver import EncodedResponse, resolve
from dray.node.dns.core.wire import TCP_BYTES_MAX, Query, parse_query
from dray.node.dns.core.zone import HOST_CLIENT, DnsClient
from dray.node.gossip.core.facts.packing import decode_service_facts, encode_service_facts
from dray.node.network.core.table.load_balancing import build_service_entries
from dray.node.network.core.table.ruleset import AFFINITY_BUCKETS, BACKENDS_MAX
from tests.support.clusters.dns import WEB, World, an_asker, an_endpoint, query_bytes
from tests.unit.node.network.builders import LAYOUT, facts, view


def old(count: int) -> list[EndpointView]:
    """Return so many endpoints of the revision before."""
    return [view(number) for number in range(1, count + 1)]


def new(count: int, share: int | None, **marks: object) -> list[EndpointView]:
    """Return so many endpoints of the new revision, in the same slots."""
    found = []
    for number in range(1, count + 1):
        seen = view(number + 100, **marks)  # type: ignore[arg-type]
        slot = replace(seen.endpoint.slot, slot=number)
        found.append(replace(seen, endpoint=replace(seen.endpoint, slot=slot, share=share)))
    return found


def part_of_new(views: list[EndpointView]) -> float:
    """Return which part of random picks is of the new revision, per cent."""
    found = repeat_by_weight(select_endpoints(views).used)
    return 100 * sum(each.endpoint.share is not None for each in found) / len(found)


@pytest.mark.parametrize("percent", [1, 5, 10, 25, 50, 75, 95, 99])
@pytest.mark.parametrize(("before", "after"), [(1, 1), (3, 1), (3, 2), (10, 1), (40, 10), (900, 9)])
def test_traffic_matches_the_canary_percentage(before: int, after: int, percent: int) -> None:
    """Within a twentieth of the smaller share, whatever the numbers of replicas."""
    views = [*old(before), *new(after, percent)]
    found = repeat_by_weight(select_endpoints(views).used)
    assert len(found) <= BACKENDS_MAX
    assert part_of_new(views) == pytest.approx(percent, abs=0.051 * min(percent, 100 - percent))


def test_zero_or_full_canary_traffic_uses_one_revision() -> None:
    """Without traffic new tasks are a last resort; with all of it the old ones are not used."""
    assert select_endpoints([*old(2), *new(2, 0)]).used == tuple(old(2))
    assert select_endpoints([*old(2), *new(2, 100)]).used == tuple(new(2, 100))
    assert select_endpoints(new(2, 0)).used == tuple(new(2, 0))
    assert select_endpoints([*old(2), *new(2, 100, health=Health.UNHEALTHY)]).used == tuple(old(2))


def test_the_lowest_share_applies_while_canary_endpoints_disagree() -> None:
    """A step up is everywhere when the last node knows of it."""
    assert part_of_new([*old(3), *new(2, 25)[:1], *new(2, 5)[1:]]) == pytest.approx(5, abs=0.3)


def test_without_a_share_the_newest_task_of_a_slot_is_used() -> None:
    """Without a share they are tasks like any others."""
    assert {each.endpoint.address for each in select_endpoints([*old(2), *new(1, None)]).used} == {
        "10.192.4.2",
        "10.192.4.101",
    }


def test_vip_backends_are_weighted_by_share() -> None:
    """One more share changes few of them."""
    table = build_service_entries(facts(), [*old(3), *new(1, 25)], [], LAYOUT)
    assert Counter(table.backend_order) == {f"10.192.4.{number}": 1 for number in (1, 2, 3, 101)}
    later = build_service_entries(facts(), [*old(3), *new(1, 50)], [], LAYOUT, table.backend_order)
    assert Counter(later.backend_order)["10.192.4.101"] == 3
    assert later.backend_order[:4] == table.backend_order


def test_sticky_clients_move_only_to_the_new_revision() -> None:
    """With session affinity a greater share takes the same clients, and more."""
    before: set[str] = set()
    for percent, buckets in ((1, 1), (5, 3), (25, 16), (50, 32)):
        table = build_service_entries(facts(affinity=True), [*old(3), *new(2, percent)], [], LAYOUT)
        places = {
            entry.set_name: to for entry, to in table.entries.items() if "_" in entry.set_name
        }
        assert len(places) == AFFINITY_BUCKETS
        now = {place for place, address in places.items() if address.endswith((".101", ".102"))}
        assert len(now) == buckets
        assert before <= now
        before = now


def variants(world: World, asker: DnsClient) -> tuple[bytes, ...]:
    """Return the answers to who asks for all replicas."""
    query = parse_query(query_bytes("tasks.web.shop.dray.internal"))
    assert isinstance(query, Query)
    told = resolve(query, world.zone, asker, random.Random(1), TCP_BYTES_MAX)
    assert isinstance(told, EncodedResponse)
    return told.variants


def test_dns_answers_follow_the_canary_share() -> None:
    """A client that takes the first address keeps to it, and a proxy that takes any."""
    world = World()
    found = [an_endpoint(number, f"10.192.0.{number}") for number in (1, 2, 3)]
    newest = replace(an_endpoint(1, "10.192.0.9", task=9), share=5)
    world.publish("b", WEB, *found, newest)
    world.zone.update(world.view())
    read = [dns.message.from_wire(each) for each in variants(world, an_asker())]
    lists = [[str(item) for item in each.answer[0]] for each in read]
    assert {len(each) for each in lists} == {4}
    assert [each[0] for each in lists].count("10.192.0.9") / len(lists) == pytest.approx(0.05, 0.05)
    (message, *_) = variants(world, HOST_CLIENT)
    counts = [message.count(bytes([10, 192, 0, number])) for number in (1, 2, 3, 9)]
    assert counts == [13, 13, 13, 2]


def test_gossip_encodes_shares_only_when_present() -> None:
    """A service without any needs no bytes for them."""
    service = ServiceKey("shop", "web")
    endpoints = [each.endpoint for each in (*old(2), *new(2, 0))]
    endpoints.sort(key=lambda each: (each.slot.slot, each.task_id))
    told = ServiceFacts(ServiceRevision(2), "10.224.0.1", endpoints=tuple(endpoints))
    value = encode_service_facts(told)
    assert isinstance(value, bytes)
    assert decode_service_facts(service, value) == told
    plain = replace(told, endpoints=tuple(each.endpoint for each in old(2)))
    before = encode_service_facts(plain)
    assert isinstance(before, bytes)
    assert before[2] & 0x04 == 0
