"""Derives the routes of the syncs' webhooks.

They use host names that have a certificate anyway, so a webhook needs no DNS record of its own.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dray.cluster.webhooks import INGRESS_PATH_PREFIX
from dray.model import IngressRoute, IngressScheme
from dray.scheduler.access.core.web_sessions import find_enabled_web
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.records import SyncRecord
from dray.scheduler.store.core.snapshot import Snapshot

_PROJECT_HOSTS_MAX: Final = 4  # several, so that a new name does not break the URL in use


def iter_project_routes(snapshot: Snapshot, project: str) -> Iterator[IngressRoute]:
    """Yield a project's routes that have no wildcard, by service."""
    for _, record in sorted(services_of(snapshot, project).items()):
        yield from (route for route in record.spec.dray.ingress if "*" not in route.host)


def list_webhook_routes(snapshot: Snapshot, sync: SyncRecord) -> list[IngressRoute]:
    """Return the routes of a sync's webhook: on its project's names, then on the dashboard's."""
    if not sync.has_webhook or sync.preview:
        return []
    routes = iter_project_routes(snapshot, sync.project)
    names = dict.fromkeys(route.host for route in routes if route.scheme is IngressScheme.HTTPS)
    hosts = [*names][:_PROJECT_HOSTS_MAX]
    if (web := find_enabled_web(snapshot)) and web.host not in hosts:
        hosts.append(web.host)
    path = f"{INGRESS_PATH_PREFIX}/sync/{sync.project}"
    return [IngressRoute(host, 0, path=path) for host in hosts]
