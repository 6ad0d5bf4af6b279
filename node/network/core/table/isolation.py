"""Builds the nftables entries that isolate this node's tasks by Compose network.

A task is reachable from containers that share a network with it, and from nodes. It may connect
outside the cluster if one of its networks is not `internal`.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from dataclasses import dataclass

from dray.model import NetworkSpec, ProjectParts, TaskTemplate
from dray.node.network.core.table.state import NftEntries, NftEntry, NftTableState, network_set_name


@dataclass(frozen=True, slots=True)
class TaskFirewallInfo:
    """The data that the nftables table needs about a container on this node.

    Attributes:
        address: Its IPv4 address.
        mac_address: Its hardware address.
        networks: Full names of its Compose networks, sorted.
        allows_egress: Whether it may connect to addresses outside the cluster.
        address6: Its IPv6 address; empty without one.
    """

    address: str
    mac_address: str
    networks: tuple[str, ...]
    allows_egress: bool
    address6: str = ""


def derive_mac_address(address: str) -> str:
    """Derive a MAC address from an IPv4 address, as Docker does."""
    return "02:42:" + ":".join(f"{byte:02x}" for byte in ipaddress.IPv4Address(address).packed)


def build_task_firewall_info(
    address: str, template: TaskTemplate, parts: ProjectParts
) -> TaskFirewallInfo:
    """Return what the table needs of a task.

    A network without a specification has its key for a name, as in endpoints, and is not internal.
    """
    specs_by_key: Mapping[str, NetworkSpec] = {spec.key: spec for spec in parts.networks}
    specs = [specs_by_key.get(attachment.network) for attachment in template.networks]
    names = {
        spec.name if spec else attachment.network
        for spec, attachment in zip(specs, template.networks, strict=True)
    }
    may_leave = not specs or any(spec is None or not spec.internal for spec in specs)
    mac = next(
        (attachment.mac_address for attachment in template.networks if attachment.mac_address), ""
    )
    return TaskFirewallInfo(
        address, (mac or derive_mac_address(address)).lower(), tuple(sorted(names)), may_leave
    )


def build_isolation_entries(task: TaskFirewallInfo, tables: NftTableState) -> NftEntries:
    """Return a task's entries, which are written before its container starts.

    They make it a member of its networks without waiting for gossip.
    """
    address = task.address
    entries = {
        NftEntry("locals", address): f"goto {tables.register_network_group('to', task.networks)}",
        NftEntry("askers", address): f"goto {tables.register_network_group('ask', task.networks)}",
        NftEntry("sources", f"{address} . {task.mac_address}"): "",
        NftEntry("selves", f"{address} . {address}"): "",
        NftEntry("known", address): "",
    }
    if task.allows_egress:
        entries[NftEntry("egress", address)] = ""
    for network in task.networks:
        entries[NftEntry(network_set_name(network), address)] = ""
    return entries
