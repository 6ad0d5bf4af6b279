"""Checks a host for network conflicts: ports, advertise address, IP ranges and firewall."""

from __future__ import annotations

import ipaddress
import itertools
from collections.abc import Iterator, Sequence
from typing import Final

from dray.host.core.findings import Finding
from dray.host.core.host_facts import HostFacts, SetupPlan
from dray.machine.core.firewall_rules import open_ports_command
from dray.machine.core.ranges import collisions

__all__ = ["check_network", "free_range"]

_OPTIONS: Final = ("--range", "--vip-range")  # of `dray init`, in the order of `SetupPlan.ranges`
_PRIVATE_RANGES: Final = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16")
_CANDIDATES_MAX: Final = 4_096
_LISTED_MAX: Final = 3


def check_network(machine: HostFacts, plan: SetupPlan) -> Iterator[Finding]:
    """Yield what is wrong with ports, the address, the ranges and the firewall."""
    yield from _check_ports(machine, plan)
    yield from _check_address(machine, plan)
    yield from _check_ranges(machine, plan)
    for tool, ports in machine.closed.items():
        if ports:
            yield Finding(
                f"{tool} is active, and the cluster's other machines must reach these ports",
                open_ports_command(ports, (tool,)),
                is_fatal=False,
            )


def _check_ports(machine: HostFacts, plan: SetupPlan) -> Iterator[Finding]:
    may_be_own = plan.is_resumed or bool(machine.cluster_files)  # reported separately
    for port in plan.ports:
        if port in machine.holders and not (may_be_own and port in machine.own_ports):
            unknown_owner = (
                "the kernel, as for another tunnel" if machine.is_root else "another program"
            )
            holder = machine.holders[port] or unknown_owner
            yield Finding(f"port {port} is in use by {holder}, and dray needs it")


def _check_address(machine: HostFacts, plan: SetupPlan) -> Iterator[Finding]:
    if not plan.advertise:
        yield Finding(
            "this machine has no default route, so its address is unknown: give the one "
            "that the other machines reach, with --advertise"
        )
        return
    try:
        address = ipaddress.ip_address(plan.advertise)
    except ValueError:
        yield Finding(f"--advertise {plan.advertise}: not an IP address")
        return
    usable = [
        candidate
        for candidate in machine.addresses
        if not ipaddress.ip_address(candidate).is_loopback
    ]
    if address.version != 4:
        yield Finding(f"the address {address} is IPv6; machines are connected over IPv4")
    elif address.is_loopback:
        yield Finding(
            f"{address} can only be reached from this machine itself, so no other one could join",
            is_fatal=not plan.is_new_cluster,
        )
    elif usable and str(address) not in usable:
        yield Finding(
            f"{address} is not an address of this machine: choose one of its own with "
            f"--advertise ({', '.join(usable[:_LISTED_MAX])})"
        )


def _check_ranges(machine: HostFacts, plan: SetupPlan) -> Iterator[Finding]:
    """Yield one finding for all cluster ranges that overlap the host's networks."""
    for text in plan.ranges:
        if not _is_range(text):
            yield Finding(f"{text!r} is not an IPv4 range such as 10.192.0.0/11")
            return
    reasons = {text: _describe_overlap(text, machine, plan) for text in plan.ranges}
    taken = [text for text, reason in reasons.items() if reason]
    if not taken:
        return
    text = "; ".join(
        f"this machine uses a part of the cluster's range {cidr} for {reasons[cidr]}"
        for cidr in taken
    )
    if not plan.is_new_cluster:
        yield Finding(f"{text}: change that, or create the cluster with another range")
        return
    kept = [text for text in plan.ranges if text not in taken]
    options = []
    for option, wanted in zip(_OPTIONS, plan.ranges, strict=False):
        if wanted in taken:
            free = free_range(wanted, kept, machine, plan)
            if not free:
                yield Finding(f"{text}, and no range of private addresses is free")
                return
            kept.append(free)
            options.append(f"{option} {free}")
    yield Finding(text, f"dray init {' '.join(options)}")


def _is_range(text: str) -> bool:
    try:
        ipaddress.IPv4Network(text)
    except ValueError:
        return False
    return True


def _describe_overlap(text: str, machine: HostFacts, plan: SetupPlan) -> str:
    """Describe the host's routes or address that overlap a range; empty if none do."""
    overlaps = [
        f"{route.destination} ({route.device})"
        for route, _ in collisions([text], machine.routes, own_devices=plan.own_interfaces)
    ]
    if not overlaps and _contains_address(text, plan.advertise):
        return f"its address {plan.advertise}"
    more = f" and {len(overlaps) - _LISTED_MAX} more" if len(overlaps) > _LISTED_MAX else ""
    return f"{', '.join(overlaps[:_LISTED_MAX])}{more}"


def _contains_address(text: str, address: str) -> bool:
    try:
        return ipaddress.ip_address(address) in ipaddress.IPv4Network(text)
    except ValueError:  # reported by `_check_address`
        return False


def free_range(wanted: str, others: Sequence[str], machine: HostFacts, plan: SetupPlan) -> str:
    """Return a private range of the same size that is unused on this host; empty if none is.

    The search starts at the top, because offices and clouds use the low ranges.

    Args:
        wanted: The range that conflicts.
        others: Ranges that the result must not overlap.
        machine: The host's facts.
        plan: The intended setup.
    """
    bits = ipaddress.IPv4Network(wanted).prefixlen
    for private in map(ipaddress.IPv4Network, _PRIVATE_RANGES):
        if bits < private.prefixlen:
            continue
        size = 2 ** (32 - bits)
        starts = range(int(private[-1]) + 1 - size, int(private[0]) - 1, -size)
        for start in itertools.islice(starts, _CANDIDATES_MAX):
            candidate = ipaddress.IPv4Network((start, bits))
            is_disjoint = not any(
                candidate.overlaps(ipaddress.IPv4Network(other)) for other in others
            )
            if is_disjoint and not _describe_overlap(str(candidate), machine, plan):
                return str(candidate)
    return ""
