"""Lists the addresses of the dashboard's projects and services."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection

from dray.cli.dashboard.core.cluster_state import ClusterObjects
from dray.cli.dashboard.core.usage import service_key
from dray.cluster.ingress import PROXY
from dray.cluster.service_addresses import (
    Address,
    describe_service,
    find_floating_host,
    map_ready_hosts,
)


def list_addresses(objects: ClusterObjects, projects: Collection[str]) -> dict[str, list[Address]]:
    """Return the addresses in some projects, links first, by the keys of projects and services."""
    host_by_node = map_ready_hosts(objects.nodes.values())
    hosts_by_service = defaultdict[str, set[str]](set)
    for task in objects.tasks.values():
        if task.slot.project in projects and (host := host_by_node.get(task.node_name)):
            hosts_by_service[service_key(task.slot.project, task.slot.service)].add(host)
    any_host = min(host_by_node.values(), default="")
    floating = find_floating_host(objects.nodes.values())
    addresses = defaultdict[str, list[Address]](list)
    for key, service in sorted(objects.services.items()):
        if (project := service.record.project) in projects and project != PROXY.project:
            own_host = min(hosts_by_service[key], default="")
            addresses[key] = [*describe_service(service.record.spec, own_host, any_host, floating)]
            addresses[project] += addresses[key]
    return {
        key: sorted(dict.fromkeys(items), key=lambda item: not item.is_link)
        for key, items in addresses.items()
        if items
    }
