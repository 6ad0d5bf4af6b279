"""Collisions of the cluster's ranges with the machine's networks."""

from __future__ import annotations

import pytest

from dray.machine.core.ranges import (
    HostRoute,
    describe_range_conflicts,
    describe_static_ip_conflicts,
)

RANGE, VIPS = "10.192.0.0/11", "10.224.0.0/16"
OWN = frozenset({"dray0", "dray-vx"})


@pytest.mark.parametrize(
    ("route", "said"),
    [
        (HostRoute("default", "eth0", False), ""),
        (HostRoute("192.168.1.0/24", "eth0"), ""),
        (HostRoute("10.0.0.0/8", "eth0", False), ""),
        (HostRoute("10.200.0.0/23", "dray0"), ""),
        (HostRoute("10.192.0.0/11"), ""),
        (HostRoute("fd00::/8", "eth0"), ""),
        (HostRoute("10.0.0.0/8", "eth0"), "10.0.0.0/8 (interface eth0) overlaps"),
        (HostRoute("10.200.0.0/16", "tun0", False), "10.200.0.0/16 (interface tun0) overlaps"),
        (HostRoute("10.224.1.5", "br7"), "range 10.224.0.0/16"),
        (HostRoute("10.192.0.0/11", "eth1", False), "10.192.0.0/11 (interface eth1) overlaps"),
    ],
    ids=[
        "default", "elsewhere", "covering-router", "own", "unreachable", "other-family",
        "covering-link", "inside", "host-in-vips", "equal",
    ],
)  # fmt: skip
def test_routes_that_overlap_a_cluster_range_are_reported(route: HostRoute, said: str) -> None:
    """A route inside a range, or a network around it, is in the way; a router's is not."""
    found = describe_range_conflicts([RANGE, VIPS], [route], own_devices=OWN)
    assert bool(found) == bool(said)
    assert said in "".join(found)


def test_a_node_address_inside_the_container_range_is_reported() -> None:
    """A node whose own address lies in the containers' range cannot take part."""
    (said,) = describe_range_conflicts(
        [RANGE, VIPS], [], own_devices=OWN, peers=["10.193.0.4", "10.1.0.1"]
    )
    assert "10.193.0.4" in said
    assert "--range" in said


def test_overlapping_cluster_ranges_are_reported() -> None:
    """The ranges of containers and services must be apart."""
    (said,) = describe_range_conflicts(["10.0.0.0/8", VIPS], [], own_devices=OWN)
    assert said == "the cluster's ranges 10.0.0.0/8 and 10.224.0.0/16 overlap"


@pytest.mark.parametrize(
    ("route", "is_taken"),
    [
        (HostRoute("10.5.0.0/16", "eth0"), True),
        (HostRoute("10.5.0.9", "br7"), True),
        (HostRoute("10.5.0.0/16", "eth0", False), False),
        (HostRoute("default", "eth0"), False),
        (HostRoute("10.6.0.0/16", "eth0"), False),
        (HostRoute("10.0.0.0/8"), False),
    ],
    ids=["link", "host", "router", "default", "elsewhere", "unreachable"],
)
def test_a_static_address_in_the_hosts_network_is_a_conflict(
    route: HostRoute, is_taken: bool
) -> None:
    """One that a neighbour of the machine may have is none for a service."""
    found = describe_static_ip_conflicts(["10.5.0.9"], [route])
    assert bool(found) is is_taken
    assert all("10.5.0.9" in each and route.device in each for each in found)
