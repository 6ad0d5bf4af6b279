"""Reads the stored decision on which nodes receive visitors."""

from __future__ import annotations

import ipaddress
from typing import Final

from dray.cluster.entry import has_web_port
from dray.model import PublishMode
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import EntryNode, EntrySettings

NODES_PER_NAME_MAX: Final = 8  # keeps a DNS response within one UDP packet


def is_entry_configured(snapshot: Snapshot) -> bool:
    """Return whether any stored setting needs the decision."""
    return bool(list_managed_names(snapshot)) or snapshot.entry not in (None, EntrySettings())


def list_managed_names(snapshot: Snapshot) -> set[str]:
    """Return the host names whose A and AAAA records follow the decision."""
    names = (item for zone in snapshot.dns_zones.values() for item in zone.names)
    return {item.name for item in names if not item.is_certificate_only}


def list_named_projects(snapshot: Snapshot) -> set[str]:
    """Return the projects behind all managed names."""
    names = list_managed_names(snapshot)
    return _list_projects(snapshot, names) if names else set()


def _list_projects(snapshot: Snapshot, names: set[str]) -> set[str]:
    """Return the projects with routes for the names, and one with its own proxy for all names."""
    return {
        key.project
        for key, record in snapshot.services.items()
        if any(not names.isdisjoint(route.hosts) for route in record.spec.dray.ingress)
        or has_web_port(record.spec.ports, PublishMode.INGRESS)
    }


def _has_global_address(node: EntryNode) -> bool:
    return any(ipaddress.ip_address(address).is_global for address in node.addresses)


def select_addresses(snapshot: Snapshot, name: str) -> tuple[str, ...] | None:
    """Return the IPv4 and IPv6 addresses that a name should lead to; None: change nothing.

    They are those of the entry nodes that run the name's project, or else of any entry nodes.
    """
    if (decision := snapshot.entry_decision) is None:
        return None
    projects = _list_projects(snapshot, {name})
    preferred = {
        node_id
        for item in decision.projects
        if item.project in projects
        for node_id in item.node_ids
    }
    reachable = [node for node in decision.nodes if node.addresses]
    reachable = list(filter(_has_global_address, reachable)) or reachable
    nodes = [node for node in reachable if node.node_id in preferred] or reachable
    addresses = {address for node in nodes[:NODES_PER_NAME_MAX] for address in node.addresses}
    return tuple(sorted(addresses)) or None
