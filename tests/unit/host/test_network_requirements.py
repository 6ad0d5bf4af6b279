"""Preflight checks of a host's address, IP ranges and firewall."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.host.core.network_requirements import (
    check_network,
    choose_cluster_cidrs,
    find_unused_private_cidr,
)
from dray.host.core.preflight import HostFacts, PreflightFinding, SetupPlan
from dray.machine.core.ranges import HostRoute

USES = "this host uses a part of the cluster's range"
RANGES = ("10.192.0.0/11", "10.224.0.0/16")
PLAN = SetupPlan("192.0.2.1", cluster_cidrs=RANGES, dray_interface_names=frozenset({"dray0"}))
MACHINE = HostFacts(addresses=("10.0.0.5", "127.0.0.1", "192.0.2.1"))


def only(machine: HostFacts, plan: SetupPlan) -> PreflightFinding:
    """Return the one thing that is found."""
    (found,) = check_network(machine, plan)
    return found


@pytest.mark.parametrize(
    ("address", "text", "is_fatal"),
    [
        ("", "no default route", True),
        ("n1", "--advertise n1: not an IP address", True),
        ("fd00::1", "is not a global IPv6 address of this host", True),
        ("198.51.100.7", "choose one of its own with --advertise (10.0.0.5, 192.0.2.1)", True),
        ("224.0.0.1", "224.0.0.1 is not an address of this host", True),
        ("127.0.0.1", "127.0.0.1 can only be reached from this host itself", False),
    ],
)
def test_an_unusable_advertise_address_is_reported(address: str, text: str, is_fatal: bool) -> None:
    """One that other machines cannot use is refused; a cluster of one machine needs none."""
    found = only(MACHINE, replace(PLAN, advertise_address=address))
    assert text in found.text
    assert found.is_fatal is is_fatal


def test_a_loopback_address_cannot_join() -> None:
    """A second machine that nobody reaches is none."""
    assert only(
        MACHINE, replace(PLAN, advertise_address="127.0.0.1", is_new_cluster=False)
    ).is_fatal


def test_an_address_is_accepted_if_local_addresses_are_unknown() -> None:
    """Where the kernel's file cannot be read, nothing is said against an address."""
    assert not list(check_network(replace(MACHINE, addresses=()), PLAN))


@pytest.mark.parametrize(
    ("routes", "text", "remedy"),
    [
        (
            [HostRoute("10.200.0.0/16", "eth1")],
            f"{USES} 10.192.0.0/11 for 10.200.0.0/16 (eth1)",
            "dray init --range 10.160.0.0/11",
        ),
        (
            [HostRoute("10.224.7.0/24", "br-5")],
            f"{USES} 10.224.0.0/16 for 10.224.7.0/24 (br-5)",
            "dray init --vip-range 10.255.0.0/16",
        ),
        (
            [HostRoute("10.0.0.0/8", "tun0")],
            f"{USES} 10.192.0.0/11 for 10.0.0.0/8 (tun0); "
            f"{USES} 10.224.0.0/16 for 10.0.0.0/8 (tun0), "
            "and no range of private addresses is free",
            "",
        ),
        (
            [HostRoute(f"10.19{n}.0.0/16", f"eth{n}") for n in range(2, 7)],
            f"{USES} 10.192.0.0/11 for "
            "10.192.0.0/16 (eth2), 10.193.0.0/16 (eth3), 10.194.0.0/16 (eth4) and 2 more",
            "dray init --range 10.160.0.0/11",
        ),
    ],
    ids=["containers", "services", "everything", "many"],
)
def test_a_range_conflict_is_reported_with_free_ranges(
    routes: list[HostRoute], text: str, remedy: str
) -> None:
    """A network that is in the way is named, and ranges that are free."""
    machine = replace(MACHINE, routes=tuple(routes))
    assert only(machine, PLAN) == PreflightFinding(text, remedy)
    joining = only(machine, replace(PLAN, is_new_cluster=False))
    assert joining.fix_command == ""
    assert "create the cluster with another range" in joining.text


def test_replacement_container_and_vip_ranges_are_suggested_without_overlap() -> None:
    """The new ones are apart from each other."""
    taken = (HostRoute("10.200.0.0/16", "eth1"), HostRoute("10.224.0.0/24", "eth2"))
    found = only(replace(MACHINE, routes=taken), PLAN)
    assert found.fix_command == "dray init --range 10.160.0.0/11 --vip-range 10.255.0.0/16"


def test_a_host_address_inside_the_range_is_a_conflict() -> None:
    """Its own address counts, also without a route around it."""
    machine = replace(MACHINE, addresses=("10.193.0.4",))
    found = only(machine, replace(PLAN, advertise_address="10.193.0.4"))
    assert found.text == (f"{USES} 10.192.0.0/11 for its address 10.193.0.4")


def test_an_invalid_range_is_reported() -> None:
    """Whatever was typed gets a sentence."""
    for text in ("10.192.0.1/11", "ten", "fd00::/8"):
        assert text in only(MACHINE, replace(PLAN, cluster_cidrs=(text,))).text


def test_other_private_ranges_are_tried_when_10_slash_8_is_taken() -> None:
    """Where all of 10.0.0.0/8 is taken, the other private networks are looked at."""
    machine = replace(MACHINE, routes=(HostRoute("10.0.0.0/8", "tun0"),))
    assert (
        find_unused_private_cidr("10.224.0.0/16", ["172.31.0.0/16"], machine, PLAN)
        == "172.30.0.0/16"
    )


def test_the_firewall_fix_opens_only_closed_ports() -> None:
    """Only the ports that are closed are to be opened."""
    closed = {"ufw": ("7400/tcp", "7401/tcp", "7401/udp"), "firewalld": ()}
    found = only(replace(MACHINE, closed=closed), PLAN)
    assert found.fix_command == "ufw allow 7400,7401/tcp && ufw allow 7401/udp"
    assert not found.is_fatal


DEFAULT_ROUTE = HostRoute("default", "ens4", False)


def choose(
    address: str,
    *routes: HostRoute,
    requested: tuple[str | None, str | None] = (None, None),
    product_name: str = "",
) -> tuple[str, ...]:
    """Return the ranges of a new cluster on a host."""
    facts = HostFacts(routes=(DEFAULT_ROUTE, *routes), product_name=product_name)
    return choose_cluster_cidrs(requested, facts, replace(PLAN, advertise_address=address))


def test_default_ip_ranges_are_kept_without_a_conflict() -> None:
    """Neither dray's own routes nor a wide route to a router are in their way."""
    own, wide = HostRoute("10.192.0.0/23", "dray0"), HostRoute("10.0.0.0/8", "ens4", False)
    assert choose("10.0.0.2", own, wide) == RANGES
    assert choose("10.130.0.2", HostRoute("10.130.0.0/20", "ens4")) == RANGES


@pytest.mark.parametrize("address", ["10.128.0.2", "10.164.0.9", "10.200.0.2", "10.224.0.2"])
def test_all_regions_of_googles_default_network_are_avoided(address: str) -> None:
    """Whether the host has a /32 address, or an image that configures its subnet."""
    outside = ("10.96.0.0/11", "10.95.0.0/16")
    prefix = address.rpartition(".")[0]
    assert choose(address, HostRoute(f"{prefix}.1/32", "ens4")) == outside
    subnet = HostRoute(f"{prefix}.0/20", "ens4")
    assert choose(address, subnet, product_name="Google Compute Engine") == outside


def test_only_the_default_range_that_conflicts_with_a_route_is_replaced() -> None:
    """The replacement is smaller if nothing else fits."""
    vpn = HostRoute("10.200.0.0/16", "wg0")
    assert choose("192.0.2.1", vpn) == ("10.160.0.0/11", "10.224.0.0/16")
    office, docker = HostRoute("10.0.0.0/8", "ens4"), HostRoute("172.17.0.0/16", "docker0")
    assert choose("10.1.2.3", office, docker) == ("172.24.0.0/13", "172.23.0.0/16")
    everything = (office, HostRoute("172.16.0.0/12", "a"), HostRoute("192.168.0.0/16", "b"))
    assert choose("10.1.2.3", *everything) == RANGES  # which the preflight check refuses


def test_requested_ranges_are_never_replaced() -> None:
    """The preflight check refuses them; a default makes way for them."""
    assert choose("10.200.0.2", requested=(RANGES[0], None)) == (RANGES[0], "10.127.0.0/16")
    assert choose("192.0.2.1", requested=("10.128.0.0/9", None)) == (
        "10.128.0.0/9",
        "10.127.0.0/16",
    )
    assert choose("192.0.2.1", requested=(None, "ten")) == (RANGES[0], "ten")
