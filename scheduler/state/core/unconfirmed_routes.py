"""Compares a service's routes with those that the ingress proxies have confirmed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from dray.cluster.ingress import PROXY
from dray.cluster.node_messages import LoadedRoutes
from dray.model import NodeCondition, ServiceKey
from dray.scheduler.planning.reconcile import ObservedState, TaskIndex
from dray.scheduler.state.core.ingress.renewal import issuer_of_certificate
from dray.scheduler.state.core.ingress.routes import (
    digest_service_routes,
    list_own_certificates,
    required_certificates,
)
from dray.scheduler.store.core.records import IngressKey
from dray.scheduler.store.core.snapshot import Snapshot

__all__ = ["describe_unconfirmed_routes"]

_NAMED_NODES_MAX: Final = 3
_LOST_CONDITIONS: Final = frozenset({NodeCondition.DOWN, NodeCondition.UNREACHABLE})


def describe_unconfirmed_routes(
    snapshot: Snapshot, observed: ObservedState, tasks: TaskIndex, service: ServiceKey
) -> dict[str, bool]:
    """Return why a service's routes are not in force, and for each cause whether it is final.

    A final cause is a rejection of this service's own routes or certificate: waiting cannot help.
    """
    proxies = [item for item in tasks.tasks_of_service(PROXY) if not item.task.stop]
    if not proxies or service not in snapshot.services:
        return {}
    wanted = digest_service_routes(snapshot, service)
    names_by_cause: defaultdict[tuple[str, bool], list[str]] = defaultdict(list)
    for item in proxies:
        node, record = observed.nodes.get(item.node_id), snapshot.nodes.get(item.node_id)
        if node is None or record is None or node.condition in _LOST_CONDITIONS:
            continue
        if observed.is_task_broken(item.task.task_id):
            continue
        if node.routes is None:  # an older node never reports them
            if wanted and (node.is_catching_up or node.condition is NodeCondition.UNKNOWN):
                names_by_cause[" yet", False].append(record.name)
            continue
        if item.task.task_id not in observed.attempts:
            continue
        loaded = node.routes.get(service) or LoadedRoutes(service)
        if loaded.digest != wanted:
            cause = f", whose proxy rejects its configuration: {node.ingress_error}"
            names_by_cause[cause if node.ingress_error else " yet", False].append(record.name)
        elif loaded.error:
            names_by_cause[f", whose proxy rejects them: {loaded.error}", True].append(record.name)
    causes = dict(_describe_missing_certificates(snapshot, service))
    is_certificate_changing = bool(causes)  # then a proxy's rejection is of the previous one
    for (cause, is_final), names in sorted(names_by_cause.items()):
        nodes = ", ".join(sorted(names)[:_NAMED_NODES_MAX])
        causes[f"its routes are not in force on {nodes}{cause}"] = (
            is_final and not is_certificate_changing
        )
    return causes


def _describe_missing_certificates(
    snapshot: Snapshot, service: ServiceKey
) -> Iterator[tuple[str, bool]]:
    """Yield the certificates that the leader has not taken from the service's secrets."""
    missing = [
        (own, key)
        for own in list_own_certificates(snapshot, service)
        if issuer_of_certificate(key := snapshot.ingress_keys.get(own.host, IngressKey(own.host)))
        != own.issuer
    ]
    required = required_certificates(snapshot) if missing else {}
    for own, key in missing:
        if required.get(own.host) != own:
            continue  # another route's certificate counts for this name
        if key.issuer == own.issuer and key.problem and key.failures:
            yield f"the certificate of {own.host} is refused: {key.problem}", True
        else:
            yield f"the certificate of {own.host} is not in force yet", False
