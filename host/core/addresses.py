"""Decides what to tell the user about an advertise address that dray chose."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Sequence
from typing import Final

from dray.cluster.mesh import PUBLIC_ADDRESS_LABEL
from dray.errors import FailedPrecondition

__all__ = [
    "IPV6_NEEDS_ENCRYPTION",
    "check_address_family",
    "check_mesh_node",
    "check_public_addresses",
    "describe_public_address",
]

IPV6_NEEDS_ENCRYPTION: Final = "nodes with IPv6 addresses are connected only through WireGuard"
# RFC 1918, and the shared range of RFC 6598 that VPNs such as Tailscale use.
_PRIVATE_NETWORKS: Final = tuple(
    map(ipaddress.IPv4Network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10"))
)


def describe_public_address(address: str, host_addresses: Iterable[str]) -> str:
    """Return a warning if the address is public although the host has a private one, else ""."""
    private = next(filter(_is_private, host_addresses), "")
    if not private or ":" in address or _is_private(address):
        return ""
    return (
        f"{address} is a public address, although this host has a private one; "
        f"`dray readdress --advertise {private}` moves this node to its private network"
    )


def check_address_family(address: str, *, is_ipv6: bool) -> None:
    """Refuse an address of another family than the managers', since gossip uses one.

    Raises:
        FailedPrecondition: It has another.
    """
    if (":" in address) != is_ipv6:
        family = "IPv6" if is_ipv6 else "IPv4"
        other = "" if is_ipv6 else "; a worker without one joins with --behind-nat"
        raise FailedPrecondition(
            f"the nodes of this cluster have {family} addresses, and {address} is not one",
            hint=f"name an {family} address of this host with --advertise{other}",
        )


def check_mesh_node(reason: str, *, is_manager: bool, is_encrypted: bool, is_ipv6: bool) -> None:
    """Refuse a mesh address where it cannot work; `reason` says why the host needs one.

    Raises:
        FailedPrecondition: It is to be a manager, or the cluster is unencrypted or uses IPv6.
    """
    otherwise = "if the other nodes do reach this host, name its address with --advertise"
    if is_manager:
        raise FailedPrecondition(
            f"this host {reason}, and managers must reach each other at their own addresses",
            hint=f"join it as a worker; {otherwise}",
        )
    if is_ipv6:
        raise FailedPrecondition(
            f"this host {reason}, which a cluster with IPv6 addresses does not support",
            hint=otherwise,
        )
    if not is_encrypted:
        raise FailedPrecondition(
            f"this host {reason}, which needs an encrypted cluster",
            hint=f"run `dray network encrypt`, then this command again; {otherwise}",
        )


def check_public_addresses(unlabelled_managers: Sequence[str]) -> None:
    """Refuse a host outside the managers' network that would not find every possible leader.

    Raises:
        FailedPrecondition: A manager's public address is unknown.
    """
    if unlabelled_managers:
        raise FailedPrecondition(
            "this host reaches no manager at its own address, and the public address of "
            f"{', '.join(unlabelled_managers)} is not known",
            hint=f"run `dray node label MANAGER {PUBLIC_ADDRESS_LABEL}=ADDRESS` for each, then "
            "this command again",
        )


def _is_private(address: str) -> bool:
    return any(ipaddress.IPv4Address(address) in network for network in _PRIVATE_NETWORKS)
