"""IPv6 addresses, routes and table entries follow from the IPv4 ones."""

from __future__ import annotations

import ipaddress
from dataclasses import replace

from dray.cluster.ipv6 import derive_range6, map_to_ipv6
from dray.model import (
    ContainerSpec,
    ImageOptions,
    NetworkAttachment,
    NetworkSpec,
    ProjectParts,
    TaskTemplate,
)
from dray.node.network.core.ipam import PROXY_TARGET_RANGE, derive_proxy_target
from dray.node.network.core.ipv6_plan import (
    TunnelEntries,
    list_router_advertisement_users,
    plan_tunnel_entries,
    wants_ipv6,
)
from dray.node.network.core.observed import Route
from dray.node.network.core.table.ipv6 import render_member_changes
from dray.node.network.ipv6.proxy_child import derive_source_address

RANGE6 = "fd00:1::/96"
MAC = "02:42:0a:c0:02:00"


def test_ipv6_addresses_are_a_per_cluster_ula_prefix_plus_the_ipv4_address():
    """Each cluster has its own unique local prefix."""
    range6 = ipaddress.IPv6Network(derive_range6("a"))
    assert range6.subnet_of(ipaddress.IPv6Network("fd00::/8"))
    assert derive_range6("b") != str(range6)
    assert map_to_ipv6(RANGE6, "10.192.2.7") == "fd00:1::ac0:207"
    assert map_to_ipv6(RANGE6, "10.192.2.0/23") == "fd00:1::ac0:200/119"


def test_proxy_source_addresses_are_loopback_and_outside_the_target_range():
    """A client's stand-in is outside the range that the table rejects, or replies would be."""
    targets = ipaddress.ip_network(PROXY_TARGET_RANGE)
    assert derive_proxy_target("0:0::1") == derive_proxy_target("::1") != derive_proxy_target("::")
    for address in (f"2001:db8::{number:x}" for number in range(500)):
        assert ipaddress.ip_address(derive_proxy_target(address)) in targets
        assert derive_proxy_target(address) != derive_proxy_target("")
        source = ipaddress.ip_address(derive_source_address(address))
        assert source.is_loopback
        assert source not in targets


def test_a_task_gets_ipv6_from_any_ipv6_network_unless_a_sysctl_disables_it():
    """Unless the service disables IPv6 by sysctl."""
    parts = ProjectParts("shop", (NetworkSpec("a", "a"), NetworkSpec("b", "b", enable_ipv6=True)))
    container = ContainerSpec(ImageOptions("web"))
    both = TaskTemplate(container, networks=(NetworkAttachment("a"), NetworkAttachment("b")))
    assert wants_ipv6(both, parts)
    assert not wants_ipv6(replace(both, networks=both.networks[:1]), parts)
    security = replace(container.security, sysctls=(("net.ipv6.conf.all.disable_ipv6", "1"),))
    assert not wants_ipv6(replace(both, container=replace(container, security=security)), parts)


def test_ipv6_tunnel_routes_and_neighbours_mirror_the_ipv4_ones():
    """A path's MTU is copied too, but IPv6 cannot go below 1,280."""
    ipv4 = TunnelEntries(
        (Route("10.192.2.0/23", gateway="10.192.2.0", mtu=1200),), {"10.192.2.0": MAC}
    )
    link_local = Route("fe80::/64")
    stale = TunnelEntries(
        (link_local, Route("fd00:1::ac0:400/119", gateway="fe80::ac0:400")), {"fe80::ac0:400": MAC}
    )
    assert plan_tunnel_entries(RANGE6, ipv4, stale) == [
        "route delete fd00:1::ac0:400/119 dev dray-vx",
        "neighbour delete fe80::ac0:400 dev dray-vx",
        f"neighbour replace fe80::ac0:200 lladdr {MAC} dev dray-vx nud permanent",
        "route replace fd00:1::ac0:200/119 via fe80::ac0:200 dev dray-vx mtu lock 1280",
    ]
    route = Route("fd00:1::ac0:200/119", gateway="fe80::ac0:200", mtu=1280)
    correct = TunnelEntries((link_local, route), {"fe80::ac0:200": MAC})
    assert plan_tunnel_entries(RANGE6, ipv4, correct) == []


def test_interfaces_that_accept_router_advertisements_are_listed():
    """Interfaces that are created later copy `default`."""
    settings = [("eth0", "1", "0"), ("eth1", "0", "0"), ("eth2", "1", "1"), ("eth3", "2", "0")]
    settings += [("default", "1", "0"), ("all", "1", "0")]
    assert list_router_advertisement_users(settings) == ["eth0", "default"]


def test_only_changed_ipv6_nftables_set_elements_are_written():
    """Without a change there is no transaction."""
    before = {"known": {"10.192.0.1", "10.192.0.2"}}
    assert render_member_changes(RANGE6, before, before) == ""
    assert render_member_changes(RANGE6, before, {"known": {"10.192.0.2", "10.192.0.3"}}) == (
        "delete element ip6 dray known { fd00:1::ac0:1 }\n"
        "add element ip6 dray known { fd00:1::ac0:3 }\n"
    )
