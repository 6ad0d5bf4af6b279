"""The priorities, identities and interfaces of floating addresses."""

import itertools

import pytest

from dray.node.network.floating.core import (
    Candidacy,
    Standing,
    choose_interface,
    compute_priority,
    derive_router,
)


def list_priorities(standing, *, is_holder):
    """Return the priorities of all nodes of a large cluster."""
    return [
        compute_priority(Candidacy(standing, *rest), is_holder=is_holder)
        for rest in itertools.product(range(500), (True, False), (True, False))
    ]


def test_only_a_better_standing_takes_an_address_from_its_holder():
    """VRRP reserves the priorities 0 and 255."""
    ranks = [
        list_priorities(standing, is_holder=is_holder)
        for standing in (Standing.SERVING, Standing.WITHDRAWN, Standing.NOT_SERVING)
        for is_holder in (True, False)
    ]
    for better, worse in itertools.pairwise([[255], *ranks, [0]]):
        assert min(better) > max(worse)


@pytest.mark.parametrize("has_leader", [True, False])
@pytest.mark.parametrize("holder_has_leader", [True, False])
def test_a_claim_outranks_only_a_holder_without_a_leader(has_leader, holder_has_leader):
    """So an outdated claim moves nothing."""
    claimant = Candidacy(Standing.SERVING, 1, has_leader=has_leader, is_claiming=True)
    holder = Candidacy(Standing.SERVING, 2, has_leader=holder_has_leader)
    wins = compute_priority(claimant, is_holder=False) > compute_priority(holder, is_holder=True)
    assert wins == (has_leader and not holder_has_leader)


def test_the_nodes_of_a_small_cluster_do_not_take_over_at_the_same_moment():
    """Ten steps of priority are 20 ms."""
    nodes = [Candidacy(Standing.SERVING, index) for index in range(1, 6)]
    priorities = sorted(compute_priority(node, is_holder=False) for node in nodes)
    assert min(high - low for low, high in itertools.pairwise(priorities)) >= 10


def test_the_addresses_of_a_subnet_have_different_identities():
    """Otherwise their elections would disturb each other."""
    routers = [derive_router("cluster", f"192.0.2.{host}") for host in range(256)]
    assert len({(router.group, router.router_id) for router in routers}) == 256


def test_an_identity_is_the_same_in_every_release():
    """Otherwise an upgrade would produce two holders."""
    routers = [derive_router("a", address) for address in ("192.0.2.100", "2001:db8::1")]
    identities = [(router.group, router.router_id) for router in routers]
    assert identities == [("224.0.0.245", 85), ("ff12::d7a9:48", 245)]


@pytest.mark.parametrize(
    ("address", "route", "interface"),
    [
        ("192.0.2.9", {"dev": "eth1"}, "eth1"),
        ("192.0.2.255", {"dev": "eth1"}, None),
        ("192.0.2.9", {"dev": "eth1", "gateway": "10.0.0.1"}, None),
        ("192.0.2.9", {"dev": "dray0"}, None),
        ("192.0.2.9", {"type": "blackhole"}, None),
    ],
)
def test_an_address_must_be_a_host_of_a_connected_network(address, route, interface):
    """A default route without a gateway does not count."""
    routes = [{"dst": "default", "dev": "eth0"}, {"dst": "192.0.2.0/24", **route}]
    assert choose_interface(address, routes) == interface
