"""Tests how a node finds out that its host restricts published ports, and for which clients."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.node.network.core.admission_plan import (
    add_uplinks,
    has_port_rules,
    list_client_routes,
    parse_engine_policy,
)
from dray.node.network.core.observed import Link, Route
from dray.node.network.core.table.admission import PortPolicy
from tests.unit.node.network.sample_network import LINKS, RIGHT, ROUTES, RULES

BINDING = "com.docker.network.bridge.host_binding_ipv4"
EVERY_ADDRESS = "0.0.0.0"  # noqa: S104 - a setting, not bound


def binding(address):
    """Return a daemon.json with a default address for new networks."""
    return {"default-network-opts": {"bridge": {BINDING: address}}}


@pytest.mark.parametrize(
    ("flags", "settings", "expected"),
    [
        ({}, {"ip": EVERY_ADDRESS, "iptables": True, "ip6tables": False}, PortPolicy()),
        ({}, {"default-network-opts": ["nonsense"]}, PortPolicy()),
        ({"ip": ["10.0.0.1"]}, {}, PortPolicy("10.0.0.1")),
        ({}, {"ip": "10.0.0.1", **binding("127.0.0.1")}, PortPolicy("127.0.0.1")),
        ({}, {"ip": "10.0.0.1", **binding(EVERY_ADDRESS)}, PortPolicy()),
        (
            {"default-network-opt": [f"bridge={BINDING}=10.0.0.2", "bridge=mtu=1400"]},
            {},
            PortPolicy("10.0.0.2"),
        ),
        ({}, binding("eth0; flush ruleset"), PortPolicy("127.0.0.1")),
        ({"iptables": ["false"]}, {}, PortPolicy(passes_input=True)),
        ({"iptables": ["--debug"]}, {}, PortPolicy()),
        ({}, {"iptables": False}, PortPolicy(passes_input=True)),
    ],
)
def test_the_engines_flags_and_file_give_the_policy(flags, settings, expected):
    """An address that cannot be parsed opens nothing."""
    assert parse_engine_policy(flags, settings) == expected


def table(name, hook, rule):
    """Return the listing of an nftables table with one base chain."""
    chain = (
        f"\tchain c {{\n\t\ttype filter hook {hook} priority 0; policy accept;\n\t\t{rule}\n\t}}"
    )
    return f"table {name} {{\n{chain}\n}}\n"


def test_an_ordinary_host_has_no_rules_for_published_ports():
    """Neither Docker's own rules count, nor ufw's below them, nor those for the host's programs."""
    observed = replace(
        RIGHT,
        forward_rules=("-A FORWARD -j ts-forward", *RULES, "-A FORWARD -j ufw-before-forward"),
        user_rules=("-A DOCKER-USER -j RETURN",),
        raw_prerouting_rules=(
            "-A PREROUTING -d 172.17.0.2/32 ! -i docker0 -j DROP",
            "-A PREROUTING -d 127.0.0.1/32 ! -i lo -p tcp -m tcp --dport 80 -j DROP",
        ),
    )
    known = ("ip dray", "ip dray_wireguard", "ip filter", "ip docker-bridges", "inet firewalld")
    listing = "".join(table(name, "forward", "drop") for name in known)
    assert not has_port_rules(observed, listing + table("inet filter", "input", "drop"))


@pytest.mark.parametrize(
    ("changes", "listing"),
    [
        ({"user_rules": ("-A DOCKER-USER -m set --match-set banned src -j DROP",)}, ""),
        ({"forward_rules": ("-A FORWARD -j CROWDSEC_CHAIN", *RULES)}, ""),
        ({"raw_prerouting_rules": ("-A PREROUTING -i eth0 -p tcp --dport 5432 -j DROP",)}, ""),
        ({}, table("inet filter", "forward", 'iifname "eth0" jump ports')),
        ({}, table("inet firewalld", "forward", "ct status dnat jump filter_FORWARD_dnat")),
        ({}, table("ip mangle", "prerouting", "tcp dport 5432 drop")),
    ],
)
def test_a_rule_on_the_way_to_a_container_counts(changes, listing):
    """Whatever it matches."""
    assert has_port_rules(replace(RIGHT, **changes), listing)


def test_clients_belong_to_the_interface_of_their_narrowest_route():
    """A VPN's default route is not that of clients, and Docker's bridges get no copies."""
    links = LINKS | {
        "tailscale0": Link("tailscale0", addresses=("100.64.0.1/32",)),
        "docker0": Link("docker0", addresses=("172.17.0.1/16",)),
    }
    main = (*ROUTES, Route("172.17.0.0/16", "docker0"))
    others = (Route("100.64.0.2", "tailscale0"), Route("default", "tailscale0"))
    main, others = ([replace(r, live_device=r.device) for r in rows] for rows in (main, others))
    routes = list_client_routes(links, main, (*others, *main), "192.0.2.1")
    assert routes == [
        ("100.64.0.2/32", "tailscale0"),
        ("192.0.2.0/24", "eth0"),
        ("172.17.0.0/16", "docker0"),
        ("0.0.0.0/0", "eth0"),
    ]
    uplinks = add_uplinks(PortPolicy(), routes, links).uplinks
    assert uplinks == (("eth0", "192.0.2.1"), ("tailscale0", "100.64.0.1"))
