"""Builds the nftables entries that isolate this node's tasks by Compose network.

A task is reachable from containers that share a network with it, and from nodes. It may connect
outside the cluster if one of its networks is not `internal`.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from dataclasses import dataclass

from dray.model import NetworkSpec, ProjectParts, TaskTemplate
from dray.node.network.core.table.state import Entries, Entry, TableState, network_name

__all__ = ["LocalTask", "derive_mac_address", "local_entries", "local_task"]


@dataclass(frozen=True, slots=True)
class LocalTask:
    """The data that the nftables table needs about a container on this node.

    Attributes:
        address: Its IPv4 address.
        mac_address: Its hardware address.
        networks: Full names of its Compose networks, sorted.
        may_leave: Whether it may connect to addresses outside the cluster.
    """

    address: str
    mac_address: str
    networks: tuple[str, ...]
    may_leave: bool


def derive_mac_address(address: str) -> str:
    """Derive a MAC address from an IPv4 address, as Docker does."""
    return "02:42:" + ":".join(f"{byte:02x}" for byte in ipaddress.IPv4Address(address).packed)


def local_task(address: str, template: TaskTemplate, parts: ProjectParts) -> LocalTask:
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
    return LocalTask(
        address, (mac or derive_mac_address(address)).lower(), tuple(sorted(names)), may_leave
    )


def local_entries(task: LocalTask, tables: TableState) -> Entries:
    """Return a task's entries, which are written before its container starts.

    They make it a member of its networks without waiting for gossip.
    """
    address = task.address
    entries = {
        Entry("locals", address): f"goto {tables.group('to', task.networks)}",
        Entry("askers", address): f"goto {tables.group('ask', task.networks)}",
        Entry("sources", f"{address} . {task.mac_address}"): "",
        Entry("selves", f"{address} . {address}"): "",
        Entry("known", address): "",
    }
    if task.may_leave:
        entries[Entry("egress", address)] = ""
    for network in task.networks:
        entries[Entry(network_name(network), address)] = ""
    return entries
