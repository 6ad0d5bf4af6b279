"""Builds snapshots that have ingress routes."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.cluster.ingress import IMAGE, PROXY, Acme, proxy_project
from dray.model import (
    ContentKind,
    ContentRef,
    IngressRoute,
    IngressScheme,
    ProjectSpec,
    ServiceExtensions,
)
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.snapshot import Snapshot
from tests.support.builders import a_key, a_record, a_service, a_snapshot

ACME: Final = Acme("https://acme.test/dir")
SECRET: Final = ContentRef(ContentKind.SECRET, "tls", digest=b"\x01" * 32)
ROUTES: Final = (
    IngressRoute("shop.example.com", 80),
    IngressRoute("shop.example.com", 81, "/api"),
    IngressRoute("shop.internal", 80),
    IngressRoute("own.example.com", 80, certificate="tls"),
    IngressRoute("plain.example.com", 80, scheme=IngressScheme.HTTP),
)


def with_routes(routes: tuple[IngressRoute, ...] = ROUTES, *, has_proxies: bool = True) -> Snapshot:
    """Return a store with one service that has routes, and a secret for one of them."""
    service = replace(a_service("web"), dray=ServiceExtensions(ingress=routes))
    proxies = {PROXY.project: ProjectRecord(proxy_project(IMAGE, ACME, is_everywhere=True))}
    return replace(
        a_snapshot(),
        services={a_key("web"): a_record(service)},
        projects={
            **(proxies if has_proxies else {}),
            a_key("web").project: ProjectRecord(ProjectSpec("shop"), (SECRET,)),
        },
    )
