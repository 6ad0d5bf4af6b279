"""Defines API responses about ingress routes, their traffic and their certificates."""

from __future__ import annotations

from dataclasses import dataclass

from dray.model import IngressRoute, ServiceKey
from dray.views.header import NO_HEADER, ResponseHeader

__all__ = ["GetIngressResponse", "RouteStatus", "RouteTraffic"]


@dataclass(frozen=True, slots=True)
class RouteTraffic:
    """The traffic of a route, averaged over the last minute.

    Attributes:
        requests_per_s: Requests a second.
        errors_per_s: Those a second that were answered with a status of 5xx.
        p95_s: How long 95 % of them took at most, seconds; 0: there were none.
    """

    requests_per_s: float = 0.0
    errors_per_s: float = 0.0
    p95_s: float = 0.0


@dataclass(frozen=True, slots=True)
class RouteStatus:
    """A route and the status of its certificate.

    Attributes:
        service: The service that it leads to.
        route: The route.
        issuer: Who issued its certificate, or is asked to: "acme URL", "local", "secret PROJECT/KEY
            DIGEST". Empty: it needs none, or there are no proxies.
        ends_unix_s: When its certificate expires; 0: there is none.
        problem: Why the last attempt to obtain a certificate failed; empty: it did not.
        traffic: How it is used; None: not known, as where a password is asked for.
    """

    service: ServiceKey
    route: IngressRoute
    issuer: str = ""
    ends_unix_s: float = 0.0
    problem: str = ""
    traffic: RouteTraffic | None = None


@dataclass(frozen=True, slots=True)
class GetIngressResponse:
    """The routes of the cluster's proxies.

    Attributes:
        header: The response header.
        is_enabled: There are proxies: `dray ingress enable` was run.
        routes: By project and service.
        authority: Certificate of the CA for names that are not public, PEM; empty: none was needed
            yet.
    """

    header: ResponseHeader = NO_HEADER
    is_enabled: bool = False
    routes: tuple[RouteStatus, ...] = ()
    authority: bytes = b""
