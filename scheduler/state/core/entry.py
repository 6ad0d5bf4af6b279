"""Reads the stored decision on which nodes receive visitors."""

from __future__ import annotations

from typing import Final

from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import EntrySettings

NODES_PER_NAME_MAX: Final = 8  # keeps a DNS response within one UDP packet


def is_entry_configured(snapshot: Snapshot) -> bool:
    """Return whether any stored setting needs the decision."""
    return snapshot.entry not in (None, EntrySettings())


def list_routed_projects(snapshot: Snapshot, name: str) -> set[str]:
    """Return the projects that have a route for a host name."""
    return {
        key.project
        for key, record in snapshot.services.items()
        if any(route.host == name for route in record.spec.dray.ingress)
    }


def select_addresses(snapshot: Snapshot, name: str) -> tuple[str, ...] | None:
    """Return the IPv4 and IPv6 addresses that a name should lead to; None: change nothing.

    They are those of the entry nodes that run the name's project, or else of any entry nodes.
    """
    if (decision := snapshot.entry_decision) is None:
        return None
    projects = list_routed_projects(snapshot, name)
    preferred = {
        node_id
        for item in decision.projects
        if item.project in projects
        for node_id in item.node_ids
    }
    reachable = [node for node in decision.nodes if node.addresses]
    nodes = [node for node in reachable if node.node_id in preferred] or reachable
    addresses = {address for node in nodes[:NODES_PER_NAME_MAX] for address in node.addresses}
    return tuple(sorted(addresses)) or None
