"""Compares a service's routes with those that the ingress proxies have confirmed."""

from __future__ import annotations

from collections import defaultdict

from dray.cluster.ingress import PROXY
from dray.model import ServiceKey
from dray.scheduler.ingress.core.routes import digest_routes
from dray.scheduler.planning.reconcile import ObservedState, TaskIndex
from dray.scheduler.store.core.snapshot import Snapshot

__all__ = ["describe_unconfirmed_routes"]

_NAMED_NODES_MAX = 3


def describe_unconfirmed_routes(
    snapshot: Snapshot, observed: ObservedState, tasks: TaskIndex, service: ServiceKey
) -> list[str]:
    """Return why serving proxies lack a service's routes, or still have old ones; once a cause."""
    proxies = [item for item in tasks.tasks_of_service(PROXY) if not item.task.stop]
    if not proxies or service not in snapshot.services:
        return []
    wanted = digest_routes(snapshot.services[service].spec.dray.ingress)
    names_by_error: defaultdict[str, list[str]] = defaultdict(list)
    for item in proxies:
        node, record = observed.nodes.get(item.node_id), snapshot.nodes.get(item.node_id)
        if node is None or record is None or node.route_digests is None:
            continue
        is_serving = observed.is_task_serving(item.node_id, item.task.task_id)
        if is_serving and node.route_digests.get(service, b"") != wanted:
            names_by_error[node.ingress_error].append(record.name)
    return [
        f"its routes are not in force on {', '.join(sorted(names)[:_NAMED_NODES_MAX])}"
        + (f", whose proxy rejects its configuration: {error}" if error else " yet")
        for error, names in sorted(names_by_error.items())
    ]
