"""Refuses ingress routes that would not fit in the one message that configures the proxies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from dray.cluster.ingress import is_public
from dray.cluster.node_messages import IngressTarget
from dray.errors import ResourceExhausted
from dray.model import IngressRoute, IngressScheme, ServiceKey, ServiceSpec
from dray.scheduler.state.core.ingress.routes import (
    CERTIFICATES_BYTES_MAX,
    ROUTES_BYTES_MAX,
    ROUTES_PER_MESSAGE_MAX,
    target_size_bytes,
)
from dray.scheduler.store.core.snapshot import Snapshot

__all__ = ["INGRESS_LIMITS", "INGRESS_UNITS", "check_route_limits", "measure_ingress_usage"]

_LONGEST_VIP: Final = "255.255.255.255"
# Estimates for a certificate with its key that is not issued yet.
_PUBLIC_CERTIFICATE_BYTES: Final = 3_200  # from an ACME server or a secret, with an intermediate
_CLUSTER_CERTIFICATE_BYTES: Final = (
    900  # from the cluster's CA, without the name, which it has twice
)


class _IngressUsage(NamedTuple):
    routes: int
    route_bytes: int
    certificate_bytes: int


INGRESS_LIMITS: Final = _IngressUsage(
    ROUTES_PER_MESSAGE_MAX, ROUTES_BYTES_MAX, CERTIFICATES_BYTES_MAX
)
INGRESS_UNITS: Final = ("routes", "bytes of routes", "bytes of certificates")
_LIMIT_HINTS: Final = (
    "remove routes, or replace many host names by one with *.",
    "remove routes, or shorten their headers and users",
    "remove https routes, or replace many host names by one with *.",
)


def check_route_limits(snapshot: Snapshot, project: str, services: Sequence[ServiceSpec]) -> None:
    """Refuse services that take the cluster past a limit; one that is past it may still shrink.

    Raises:
        ResourceExhausted: The message names the limit.
    """
    name = next((service.name for service in services if service.dray.ingress), None)
    if name is None:
        return
    stored = {
        key: record.spec.dray.ingress
        for key, record in snapshot.services.items()
        if record.spec.dray.ingress
    }
    requested = {ServiceKey(project, service.name): service.dray.ingress for service in services}
    before = measure_ingress_usage(snapshot, stored)
    after = measure_ingress_usage(snapshot, stored | requested)
    for old, new, limit, unit, hint in zip(
        before, after, INGRESS_LIMITS, INGRESS_UNITS, _LIMIT_HINTS, strict=True
    ):
        if new > max(old, limit):
            raise ResourceExhausted(
                f"with project {project} the cluster would have {new} {unit}; the limit is {limit}",
                hint=hint,
                context={"field": f"services.{name}.x-dray.ingress"},
            )


def measure_ingress_usage(
    snapshot: Snapshot, routes: Mapping[ServiceKey, Sequence[IngressRoute]]
) -> _IngressUsage:
    """Return what these routes take of each of `INGRESS_LIMITS`."""
    targets = [IngressTarget(key, _LONGEST_VIP, route) for key in routes for route in routes[key]]
    certificates = {
        host: len(host) + _certificate_bytes(snapshot, host, target.route)
        for target in targets
        if target.route.scheme is IngressScheme.HTTPS
        for host in target.route.hosts
    }
    return _IngressUsage(
        len(targets), sum(map(target_size_bytes, targets)), sum(certificates.values())
    )


def _certificate_bytes(snapshot: Snapshot, host: str, route: IngressRoute) -> int:
    key = snapshot.ingress_keys.get(host)
    if key is not None and key.public:
        return len(key.public) + len(key.private_key)
    return (
        _PUBLIC_CERTIFICATE_BYTES
        if route.certificate or is_public(host)
        else _CLUSTER_CERTIFICATE_BYTES + 3 * len(host)
    )
