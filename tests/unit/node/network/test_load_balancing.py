"""The table entries that balance a service."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from dray.model import (
    Health,
    MemberState,
    PortProtocol,
    PublishedPort,
    PublishMode,
)
from dray.node.network.core.table.load_balancing import (
    NodePort,
    addresses_to_keep_in_conntrack,
    arrange_backends,
    build_host_port_entries,
    build_network_membership_entries,
    build_service_entries,
    ingress_mode_ports,
    service_match_entries,
)
from dray.node.network.core.table.ruleset import AFFINITY_BUCKETS, BACKENDS_MAX
from dray.node.network.core.table.state import LIST_SHAPES, NftEntry, list_name, network_set_name
from tests.unit.node.network.builders import LAYOUT, VIP, address, facts, view

ONE, TWO, THREE = address(1), address(2), address(3)


@pytest.mark.parametrize(
    ("places", "usable", "expected"),
    [
        ((), (), ()),
        ((), (ONE, TWO), (ONE, TWO)),
        ((ONE, TWO), (TWO, ONE), (ONE, TWO)),
        ((ONE, TWO, THREE), (TWO, THREE), (THREE, TWO)),
        ((ONE, TWO, THREE), (ONE, TWO), (ONE, TWO)),
        ((ONE, TWO), (TWO, THREE), (THREE, TWO)),
        ((ONE, TWO), (ONE, TWO, THREE), (ONE, TWO, THREE)),
        ((ONE, TWO, THREE), (THREE,), (THREE,)),
        ((ONE, TWO), (), ()),
    ],
    ids=["none", "new", "order", "first-gone", "last-gone", "replaced", "added", "two", "all"],
)
def test_backends_keep_their_positions_and_gaps_are_filled(
    places: tuple[str, ...], usable: tuple[str, ...], expected: tuple[str, ...]
) -> None:
    """Endpoints keep their places; a hole is filled by a new one, or else by the last."""
    assert arrange_backends(places, usable) == expected


def test_vip_and_published_port_lead_to_every_usable_endpoint() -> None:
    """The VIP keeps the port, the published port leads to its target, on every usable endpoint."""
    port = NodePort("tcp", "", 8080, 80)
    table = build_service_entries(facts(), [view(1), view(2)], [port], LAYOUT)
    assert table.backend_order == (ONE, TWO)
    assert table.entries == {
        NftEntry("vips", VIP): "goto vip_pick_2",
        NftEntry("vip_0", VIP): ONE,
        NftEntry("vip_1", VIP): TWO,
        NftEntry("pubs", "tcp . 8080"): "goto pub_pick_2",
        NftEntry("pub_0", "tcp . 8080"): f"{ONE} . 80",
        NftEntry("pub_1", "tcp . 8080"): f"{TWO} . 80",
    }


def test_a_port_with_a_host_address_matches_only_that_address() -> None:
    """A port with a host address is looked up together with it."""
    table = build_service_entries(
        facts(""), [view(1)], [NodePort("udp", "192.0.2.7", 53, 5353)], LAYOUT
    )
    assert table.entries == {
        NftEntry("ats", "192.0.2.7 . udp . 53"): "goto at_pick_1",
        NftEntry("at_0", "192.0.2.7 . udp . 53"): f"{ONE} . 5353",
    }


def test_only_usable_endpoints_are_served() -> None:
    """Draining and unhealthy ones, and those of suspect nodes, get no place."""
    views = [
        view(1),
        view(2, draining=True),
        view(3, health=Health.UNHEALTHY),
        view(4, state=MemberState.SUSPECT),
    ]
    assert build_service_entries(facts(), views, [], LAYOUT).backend_order == (ONE,)
    assert build_service_entries(facts(), [], [NodePort("tcp", "", 1, 1)], LAYOUT).entries == {}


def test_backends_are_capped_at_the_limit() -> None:
    """Of a service with more endpoints than can be balanced over, so many are."""
    views = [
        replace(view(1), endpoint=replace(view(n).endpoint, address=f"10.200.{n // 250}.{n % 250}"))
        for n in range(1, BACKENDS_MAX + 10)
    ]
    table = build_service_entries(facts(), views, [], LAYOUT)
    assert len(table.backend_order) == BACKENDS_MAX
    assert table.entries[NftEntry(LIST_SHAPES, list_name("vip", VIP))] == str(BACKENDS_MAX)


def test_sticky_clients_keep_their_endpoint_when_another_is_removed() -> None:
    """With affinity only the buckets of the endpoint that went are given to others."""
    before = build_service_entries(facts(affinity=True), [view(n) for n in range(1, 6)], [], LAYOUT)
    after = build_service_entries(
        facts(affinity=True),
        [view(n) for n in range(1, 6) if n != 3],
        [],
        LAYOUT,
        before.backend_order,
    )
    assert before.entries[NftEntry("vips", VIP)] == f"goto vip_stick_{AFFINITY_BUCKETS}"
    buckets = [NftEntry(f"vip_{bucket}", VIP) for bucket in range(AFFINITY_BUCKETS)]
    moved = [each for each in buckets if before.entries[each] != after.entries[each]]
    assert {before.entries[each] for each in moved} == {THREE}
    shares = Counter(before.entries[each] for each in buckets)
    assert len(shares) == 5
    assert max(shares.values()) <= 3 * min(shares.values())


def test_only_supported_ingress_ports_are_published_on_every_node() -> None:
    """Ports in host mode, without a number, over SCTP or on IPv6 while it is off are left out."""
    ports = (
        PublishedPort(80, 8080),
        PublishedPort(53, 53, protocol=PortProtocol.UDP, host_ip="192.0.2.1"),
        PublishedPort(81, 8081, mode=PublishMode.HOST),
        PublishedPort(82),
        PublishedPort(83, 8083, protocol=PortProtocol.SCTP),
        PublishedPort(84, 8084, host_ip="::1"),
    )
    found = ingress_mode_ports(replace(facts(), published=ports))
    assert found == (NodePort("tcp", "", 8080, 80), NodePort("udp", "192.0.2.1", 53, 53))


def test_local_tasks_that_share_a_host_mode_port_are_balanced() -> None:
    """Two tasks of a node that share a port are balanced; others have their own."""
    shared, own = NodePort("tcp", "", 8080, 80), NodePort("tcp", "", 9090, 80)
    assert build_host_port_entries([(shared, TWO), (own, THREE), (shared, ONE)]) == {
        NftEntry("pubs", "tcp . 8080"): "goto pub_pick_2",
        NftEntry("pub_0", "tcp . 8080"): f"{ONE} . 80",
        NftEntry("pub_1", "tcp . 8080"): f"{TWO} . 80",
        NftEntry("pubs", "tcp . 9090"): "goto pub_pick_1",
        NftEntry("pub_0", "tcp . 9090"): f"{THREE} . 80",
    }


def test_membership_sets_have_unhealthy_endpoints_but_only_this_nodes_networks() -> None:
    """All endpoints are known, also unhealthy ones; only networks of this node count."""
    views = [
        view(1, networks=("shop_a", "shop_b")),
        view(2, health=Health.UNHEALTHY, networks=("shop_b",)),
        view(3, state=MemberState.LEFT, networks=("shop_a",)),
    ]
    a = network_set_name("shop_a")
    assert set(build_network_membership_entries(facts(), views, {"shop_a"}, LAYOUT)) == {
        NftEntry("known", ONE), NftEntry("known", TWO), NftEntry(a, ONE), NftEntry(a, VIP),
    }  # fmt: skip


def test_a_static_address_has_the_same_backends_as_the_vip() -> None:
    """It leads where the VIP leads, and is told even where nobody serves or may ask it."""
    known = replace(facts(""), static=(("shop_a", "10.5.0.9"),))
    views = [view(1, networks=("shop_a", "shop_b"))]
    assert build_service_entries(known, views, [], LAYOUT).entries == {
        NftEntry("vips", "10.5.0.9"): "goto vip_pick_1",
        NftEntry("vip_0", "10.5.0.9"): ONE,
    }
    assert build_service_entries(known, [], [], LAYOUT).entries == {}
    told = NftEntry("statics", "10.5.0.9")
    assert set(build_network_membership_entries(known, [], {"shop_b"}, LAYOUT)) == {told}
    found = build_network_membership_entries(known, views, {"shop_a", "shop_b"}, LAYOUT)
    members = {NftEntry(network_set_name(name), ONE) for name in ("shop_a", "shop_b")}
    mine = NftEntry(network_set_name("shop_a"), "10.5.0.9")
    assert set(found) == {told, mine, NftEntry("known", ONE), *members}
    assert service_match_entries(known, []) == {NftEntry("vips", "10.5.0.9")}


def test_only_endpoints_of_dead_or_departed_nodes_lose_their_connections() -> None:
    """Draining and unhealthy endpoints keep theirs; those of dead nodes lose them.

    Containers outlive their node's daemon, and so do connections to them.
    """
    views = [view(1, draining=True), view(2, state=MemberState.STALLED)]
    dead = view(3, state=MemberState.DEAD)
    views += [dead, view(4, state=MemberState.LEFT)]
    assert addresses_to_keep_in_conntrack(views, LAYOUT) == {ONE, TWO}
    left_alone = replace(dead, is_daemon_down=True)
    assert addresses_to_keep_in_conntrack([*views, left_alone], LAYOUT) == {ONE, TWO, THREE}


def test_connections_to_a_silent_node_last_until_another_endpoint_is_ready() -> None:
    """They survive a link loss unless clients have somewhere better to go."""
    silent = view(1, state=MemberState.DEAD)
    ready = view(2)
    starting = replace(ready, endpoint=replace(ready.endpoint, health=Health.STARTING))
    assert addresses_to_keep_in_conntrack([silent], LAYOUT) == {ONE}
    assert addresses_to_keep_in_conntrack([silent, starting], LAYOUT) == {ONE, TWO}
    assert addresses_to_keep_in_conntrack([silent, ready], LAYOUT) == {TWO}
    assert addresses_to_keep_in_conntrack([view(1, state=MemberState.LEFT)], LAYOUT) == set()


def test_host_network_containers_are_vip_backends_at_the_node_address() -> None:
    """Their address is the node's: VIPs lead to it; ports, filter and flows leave it alone."""
    near = view(1)
    far = replace(near, endpoint=replace(view(2).endpoint, address="192.0.2.2"))
    table = build_service_entries(facts(), [near, far], [NodePort("tcp", "", 80, 80)], LAYOUT)
    assert table.entries[NftEntry("vips", VIP)] == "goto vip_pick_2"
    assert table.entries[NftEntry("pubs", "tcp . 80")] == "goto pub_pick_1"
    assert addresses_to_keep_in_conntrack([near, far], LAYOUT) == {ONE}
    a = network_set_name("shop_default")
    found = build_network_membership_entries(facts(), [far], {"shop_default"}, LAYOUT)
    assert set(found) == {NftEntry(a, VIP)}
