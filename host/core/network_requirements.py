"""Checks a host for network conflicts: ports, advertise address, IP ranges and firewall."""

from __future__ import annotations

import ipaddress
import itertools
from collections.abc import Iterator, Sequence
from typing import Final

from dray.cluster.mesh import is_mesh_address
from dray.cluster.ports import TUNNEL_PORT, WIREGUARD_PORTS
from dray.host.core.preflight import EncryptionNeed, HostFacts, PreflightFinding, SetupPlan
from dray.machine.core.firewall_rules import open_ports_command
from dray.machine.core.ranges import find_overlapping_routes
from dray.views.text import join_truncated

ENCRYPTION_PORTS: Final = tuple(f"{port}/udp" for port in WIREGUARD_PORTS)
# Of `dray init`, in the order of `SetupPlan.cluster_cidrs`.
_RANGE_FLAGS: Final = ("--range", "--vip-range")
_PRIVATE_RANGES: Final = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16")
_GOOGLE_DEFAULT_NETWORK: Final = "10.128.0.0/9"  # has a /20 in each region of Google Cloud
_SHRUNK_PREFIX_LENGTH_MAX: Final = 16  # 128 nodes with the default subnets
_CANDIDATE_RANGES_MAX: Final = 4_096
_ITEMS_PER_MESSAGE_MAX: Final = 3


def check_network(facts: HostFacts, plan: SetupPlan) -> Iterator[PreflightFinding]:
    """Yield what is wrong with ports, the address, the ranges and the firewall."""
    yield from _check_ports(facts, plan)
    yield from _check_advertise_address(facts, plan)
    yield from check_cidr_overlaps(facts, plan)
    for tool, ports in facts.closed.items():
        if ports:
            # A firewall that was set up for plain text only: no node could join with encryption.
            is_plain_only = f"{TUNNEL_PORT}/udp" not in ports and bool(
                {*ports} & {*ENCRYPTION_PORTS}
            )
            yield PreflightFinding(
                f"{tool} is active, and the cluster's other nodes must reach these ports",
                open_ports_command(ports, (tool,)),
                is_fatal=False,
                prevents_encryption=is_plain_only and plan.encryption is EncryptionNeed.PREFERRED,
            )


def _check_ports(facts: HostFacts, plan: SetupPlan) -> Iterator[PreflightFinding]:
    is_dray_expected = plan.is_resuming_setup or bool(facts.cluster_files)  # reported separately
    for port in plan.required_ports:
        if port in facts.holders and not (is_dray_expected and port in facts.own_ports):
            unknown_owner = (
                "the kernel, as for another tunnel" if facts.is_root else "another program"
            )
            holder = facts.holders[port] or unknown_owner
            is_wireguard = port in ENCRYPTION_PORTS
            yield PreflightFinding(
                f"port {port} is in use by {holder}, and "
                f"{'encryption' if is_wireguard else 'dray'} needs it",
                is_fatal=not is_wireguard or plan.encryption is EncryptionNeed.REQUIRED,
                prevents_encryption=is_wireguard,
            )


def _check_advertise_address(facts: HostFacts, plan: SetupPlan) -> Iterator[PreflightFinding]:
    if not plan.advertise_address:
        yield PreflightFinding(
            "this host has no default route, so its address is unknown: use --advertise to set "
            "one that other nodes can reach"
        )
        return
    try:
        address = ipaddress.ip_address(plan.advertise_address)
    except ValueError:
        yield PreflightFinding(f"--advertise {plan.advertise_address}: not an IP address")
        return
    usable = [
        candidate
        for candidate in facts.addresses
        if not ipaddress.ip_address(candidate).is_loopback
    ]
    if is_mesh_address(str(address)):
        return  # the node daemon assigns it
    if address.version == 6 and (address.is_link_local or str(address) not in facts.ipv6_addresses):
        yield PreflightFinding(f"{address} is not a global IPv6 address of this host")
    elif address.is_loopback:
        yield PreflightFinding(
            f"{address} can only be reached from this host itself, so no other node could join",
            is_fatal=not plan.is_new_cluster,
        )
    elif address.version == 4 and usable and str(address) not in usable:
        yield PreflightFinding(
            f"{address} is not an address of this host: choose one of its own with "
            f"--advertise ({', '.join(usable[:_ITEMS_PER_MESSAGE_MAX])})"
        )


def check_cidr_overlaps(facts: HostFacts, plan: SetupPlan) -> Iterator[PreflightFinding]:
    """Yield one finding for all cluster ranges that overlap the host's networks."""
    for text in plan.cluster_cidrs:
        if not _is_ipv4_cidr(text):
            yield PreflightFinding(f"{text!r} is not an IPv4 range such as 10.192.0.0/11")
            return
    reasons = {text: _describe_overlap(text, facts, plan) for text in plan.cluster_cidrs}
    conflicting = [text for text, reason in reasons.items() if reason]
    if not conflicting:
        return
    text = "; ".join(
        f"this host uses a part of the cluster's range {cidr} for {reasons[cidr]}"
        for cidr in conflicting
    )
    if not plan.is_new_cluster:
        yield PreflightFinding(f"{text}: change that, or create the cluster with another range")
        return
    kept = [text for text in plan.cluster_cidrs if text not in conflicting]
    options = []
    for option, wanted in zip(_RANGE_FLAGS, plan.cluster_cidrs, strict=False):
        if wanted in conflicting:
            free = find_unused_private_cidr(wanted, kept, facts, plan)
            if not free:
                yield PreflightFinding(f"{text}, and no range of private addresses is free")
                return
            kept.append(free)
            options.append(f"{option} {free}")
    yield PreflightFinding(text, f"dray init {' '.join(options)}")


def _is_ipv4_cidr(text: str) -> bool:
    try:
        ipaddress.IPv4Network(text)
    except ValueError:
        return False
    return True


def _describe_overlap(text: str, facts: HostFacts, plan: SetupPlan) -> str:
    """Describe the host's routes or address that overlap a range; empty if none do."""
    overlaps = [
        f"{route.destination} ({route.device})"
        for route, _ in find_overlapping_routes(
            [text], facts.routes, own_devices=plan.dray_interface_names
        )
    ]
    if not overlaps and _contains_address(text, plan.advertise_address):
        return f"its address {plan.advertise_address}"
    return join_truncated(overlaps, _ITEMS_PER_MESSAGE_MAX)


def _contains_address(text: str, address: str) -> bool:
    try:
        return ipaddress.ip_address(address) in ipaddress.IPv4Network(text)
    except ValueError:  # reported by `_check_advertise_address`
        return False


def choose_cluster_cidrs(
    requested: Sequence[str | None], facts: HostFacts, plan: SetupPlan
) -> tuple[str, ...]:
    """Return a new cluster's ranges: each requested one, else its default, else a free one.

    A default stays if no range is free, and `check_cidr_overlaps` reports that.

    Args:
        requested: The user's ranges; None for each that dray chooses.
        plan: The intended setup, with the default ranges.
    """
    if not all(map(_is_ipv4_cidr, filter(None, requested))):
        return tuple(
            cidr or default for cidr, default in zip(requested, plan.cluster_cidrs, strict=True)
        )
    taken = (*filter(None, requested), *_list_remote_networks(facts, plan))
    chosen = [
        cidr or (default if _is_free(default, taken, facts, plan) else "")
        for cidr, default in zip(requested, plan.cluster_cidrs, strict=True)
    ]
    for index, default in enumerate(plan.cluster_cidrs):
        if not chosen[index]:
            others = list(filter(None, chosen))
            # 172.16.0.0/12 and 192.168.0.0/16 cannot hold a range of the default size.
            lengths = range(ipaddress.IPv4Network(default).prefixlen, _SHRUNK_PREFIX_LENGTH_MAX + 1)
            free = (
                find_unused_private_cidr(f"0.0.0.0/{bits}", others, facts, plan) for bits in lengths
            )
            chosen[index] = next(filter(None, free), default)
    return tuple(chosen)


def _list_remote_networks(facts: HostFacts, plan: SetupPlan) -> tuple[str, ...]:
    """Return networks from which nodes may join although this host has no route that shows them.

    A host in Google Cloud sees at most its own region's subnet, and usually has a /32 address.
    """
    address = plan.advertise_address
    has_subnet = any(
        route.is_on_link and _contains_address(route.destination, address) for route in facts.routes
    )
    is_google = facts.product_name == "Google Compute Engine" or not has_subnet
    is_inside = _contains_address(_GOOGLE_DEFAULT_NETWORK, address)
    return (_GOOGLE_DEFAULT_NETWORK,) if is_google and is_inside else ()


def _is_free(cidr: str, others: Sequence[str], facts: HostFacts, plan: SetupPlan) -> bool:
    network = ipaddress.IPv4Network(cidr)
    is_disjoint = not any(network.overlaps(ipaddress.IPv4Network(other)) for other in others)
    return is_disjoint and not _describe_overlap(cidr, facts, plan)


def find_unused_private_cidr(
    wanted: str, others: Sequence[str], facts: HostFacts, plan: SetupPlan
) -> str:
    """Return a private range of the same size that is unused on this host; empty if none is.

    The search starts at the top, because offices and clouds use the low ranges.

    Args:
        wanted: The range that conflicts.
        others: Ranges that the result must not overlap.
    """
    bits = ipaddress.IPv4Network(wanted).prefixlen
    others = (*others, *_list_remote_networks(facts, plan))
    for private in map(ipaddress.IPv4Network, _PRIVATE_RANGES):
        if bits < private.prefixlen:
            continue
        size = 2 ** (32 - bits)
        starts = range(int(private[-1]) + 1 - size, int(private[0]) - 1, -size)
        for start in itertools.islice(starts, _CANDIDATE_RANGES_MAX):
            candidate = str(ipaddress.IPv4Network((start, bits)))
            if _is_free(candidate, others, facts, plan):
                return candidate
    return ""
