"""Parsing what the network tools print."""

from __future__ import annotations

import pytest

from dray.errors import PeerMisbehaved
from dray.node.network.core.observed import (
    Link,
    Route,
    find_detached_container_veths,
    find_unbridged_veths,
    parse_fdb,
    parse_iptables_rules,
    parse_links,
    parse_neighbours,
    parse_nft_chains,
    parse_routes,
)

ROUTES = """[
{"dst":"default","gateway":"10.77.0.1","dev":"eth0","flags":[]},
{"type":"unreachable","dst":"10.192.0.0/11","metric":9999,"flags":[]},
{"dst":"10.192.2.0/23","gateway":"10.192.2.0","dev":"dray-vx","prefsrc":"10.192.0.1",
 "metrics":[{"mtu":1350}],"flags":["onlink"]},
{"dst":"10.224.0.0/16","dev":"dray0","scope":"link","prefsrc":"10.192.0.1","flags":["linkdown"]}]
"""
LINKS = """[
{"ifname":"eth0","flags":["UP","LOWER_UP"],"mtu":1400,"link_type":"ether",
 "addr_info":[{"family":"inet","local":"10.77.0.11","prefixlen":24},
              {"family":"inet6","local":"fe80::1","prefixlen":64}]},
{"ifname":"dray-vx","flags":["BROADCAST"],"mtu":1364,
 "address":"02:42:0a:c0:00:00",
 "linkinfo":{"info_kind":"vxlan","info_data":{"id":7777,"port":4790,"learning":false}}}]
"""
LISTING = """table ip dray {
\tset peers {
\t\ttype ipv4_addr
\t}

\tchain deny {
\t\tmeta l4proto tcp reject with tcp reset
\t\treject
\t}

\tchain empty {
\t}
}
"""


def test_routes_are_parsed_with_device_gateway_and_source() -> None:
    """Where each leads, over which router, and the address that the machine itself uses."""
    assert parse_routes(ROUTES) == (
        Route("default", "eth0", gateway="10.77.0.1"),
        Route("10.192.0.0/11", kind="unreachable", metric=9999),
        Route("10.192.2.0/23", "dray-vx", gateway="10.192.2.0", source="10.192.0.1", mtu=1350),
        Route("10.224.0.0/16", "dray0", source="10.192.0.1"),
    )


def test_links_are_parsed_with_addresses_mtu_and_state() -> None:
    """Addresses, size, whether it is up, and what its kind says of itself."""
    found = parse_links(LINKS)
    assert found["eth0"] == Link("eth0", "", 1400, True, ("10.77.0.11/24",))
    assert found["dray-vx"] == Link(
        "dray-vx",
        "vxlan",
        1364,
        is_up=False,
        mac_address="02:42:0a:c0:00:00",
        link_options={"id": "7777", "port": "4790", "learning": "false"},
    )


def test_tunnel_flags_are_parsed_for_old_and_new_iproute2() -> None:
    """iproute2 before 6.4 prints true for one that is set, later releases null."""
    for printed in ("true", "null"):
        found = parse_links(LINKS.replace('"learning"', f'"gpe":{printed},"learning"'))
        assert found["dray-vx"].link_options["gpe"] == "true"


def test_neighbour_and_forwarding_entries_are_parsed() -> None:
    """Neighbours with their hardware address, and the nodes behind hardware addresses."""
    neighbours = """[{"dst":"10.192.4.0","lladdr":"02:42:0a:c0:04:00","state":["PERMANENT"]},
        {"dst":"10.192.6.0","state":["FAILED"]}]"""
    assert parse_neighbours(neighbours) == {"10.192.4.0": "02:42:0a:c0:04:00"}
    ends = """[{"mac":"02:42:0a:c0:04:00","dst":"10.77.0.12","flags":["self"]},
        {"mac":"33:33:00:00:00:01","flags":["self"],"state":"permanent"}]"""
    assert parse_fdb(ends) == {"02:42:0a:c0:04:00": "10.77.0.12"}


def test_veths_detached_from_the_bridge_are_found() -> None:
    """Ends of containers' interfaces without a bridge, and nothing of anybody else's."""
    links = [
        Link("veth1", "veth", index=11),
        Link("veth2", "veth", index=12, master="dray0"),
        Link("veth3", "veth", index=13),
        Link("eth0", index=14),
    ]
    assert find_detached_container_veths({link.name: link for link in links}, {11, 12, 14}) == (
        "veth1",
    )


def test_find_unbridged_veths_skips_the_hosts_uplink_and_veths_being_attached() -> None:
    """The machine's own way out may be a veth too: it is no reason to look at all containers."""
    uplink = Link("eth0", kind="veth", index=3)
    port = Link("veth0", kind="veth", index=4, master="dray0")
    coming = Link("veth2", kind="veth", index=6, peer="veth0")  # on its way into a container
    loose = Link("veth1", kind="veth", index=5)
    assert find_unbridged_veths({link.name: link for link in (uplink, port, coming)}) == ()
    assert find_unbridged_veths({link.name: link for link in (uplink, port, loose)}) == (loose,)


def test_empty_tool_output_parses_to_nothing() -> None:
    """Tools print nothing at all when there is nothing."""
    assert parse_routes("") == ()
    assert parse_links("") == {}
    assert parse_neighbours("") == parse_fdb("") == {}


@pytest.mark.parametrize("text", ["{", "{}", "Error: x"])
def test_unexpected_tool_output_is_an_error(text: str) -> None:
    """A tool that does not print what it should is told of."""
    with pytest.raises(PeerMisbehaved, match="ip route printed no"):
        parse_routes(text)


def test_iptables_rules_are_grouped_by_chain() -> None:
    """By chain; policies and empty chains bring none."""
    shown = "-P INPUT DROP\n-N DOCKER-USER\n-A INPUT -i lo -j ACCEPT\n-A FORWARD -j DOCKER-USER\n"
    assert parse_iptables_rules(shown) == {
        "INPUT": ("-A INPUT -i lo -j ACCEPT",),
        "FORWARD": ("-A FORWARD -j DOCKER-USER",),
    }


def test_nft_chains_are_parsed_with_their_rules() -> None:
    """Every chain of a listing with its rules, nothing of sets."""
    rules = "\t\tmeta l4proto tcp reject with tcp reset\n\t\treject\n"
    assert parse_nft_chains(LISTING, "ip dray") == {"deny": rules, "empty": ""}


@pytest.mark.parametrize("own", ["table ip dray {\n}\n", "table ip dray2 {\n}\n", ""])
def test_chains_of_other_tables_are_ignored(own: str) -> None:
    """A table without chains, or none, has none of those that stand beside it."""
    other = LISTING.replace("ip dray", "ip nat")
    assert parse_nft_chains(own + other, "ip dray") == {}
    assert parse_nft_chains(other + own, "ip dray") == {}
