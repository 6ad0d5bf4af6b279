"""Formats the ingress routes with their traffic and certificates."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Final

from dray.cli.views.certificates import certificate_to_json, describe_certificate
from dray.cli.views.entry_nodes import EntryNodesView
from dray.cli.views.tables import Table
from dray.cli.views.text import format_timestamp
from dray.cluster.route_locks import is_locked
from dray.model import IngressRoute
from dray.views import (
    CertificateStatus,
    FloatingStatus,
    GetIngressResponse,
    RouteStatus,
    RouteTraffic,
)
from dray.views.text import format_number, join_truncated

_NETWORKS_SHOWN_MAX: Final = 3


@dataclass(frozen=True, slots=True)
class IngressView:
    """The routes and their certificates; `now_s` is the wall clock."""

    reply: GetIngressResponse
    now_s: float

    def table(self) -> Table:
        """Return one row per route."""
        by_host = {certificate.host: certificate for certificate in self.reply.certificates}
        restrictions = [_describe_restriction(status.route) for status in self.reply.routes]
        has_access = any(restrictions)  # the column takes space, so it is shown only if needed
        rows = tuple(
            (
                status.route.url,
                f"{status.service.project}/{status.service.service}:{status.route.port}",
                *([restriction or "open"] if has_access else []),
                *_format_traffic_cells(status.traffic),
                self._describe_certificate(status, by_host),
            )
            for status, restriction in zip(self.reply.routes, restrictions, strict=True)
        )
        return Table(
            (
                "URL",
                "SERVICE",
                *["ACCESS"] * has_access,
                "REQUESTS",
                "ERRORS",
                "P95",
                "CERTIFICATE",
            ),
            rows,
            has_notes_column=True,
            empty_text="no host names; `x-ports: [example.com:8000/https]` on a service adds one",
        )

    def _describe_certificate(
        self, status: RouteStatus, by_host: Mapping[str, CertificateStatus]
    ) -> str:
        """Describe a route's certificate, or that of a redirecting name if it needs attention."""
        if not status.issuer:
            return ""
        route = status.route
        troubled = (
            certificate
            for certificate in map(by_host.get, route.hosts)
            if certificate and (certificate.problem or certificate.is_expiring)
        )
        # The list of certificates has a limit; beyond it, there is only the route's status.
        certificate = next(troubled, by_host.get(route.host)) or CertificateStatus(
            route.host, status.issuer, status.issuer, status.ends_unix_s, problem=status.problem
        )
        text = describe_certificate(certificate, self.now_s)
        return text if certificate.host == route.host else f"{certificate.host}: {text}"

    def to_json(self) -> object:
        """Return an object; its keys are stable across versions."""
        return {
            "enabled": self.reply.is_enabled,
            "entry_nodes": EntryNodesView(self.reply.entry_nodes).to_json(),
            "is_observed": self.reply.header.is_observed,
            "health_port": self.reply.health_port or None,
            "routes": [
                {
                    "url": status.route.url,
                    "project": status.service.project,
                    "service": status.service.service,
                    "port": status.route.port,
                    "allow": list(status.route.allow),
                    "forward_auth": status.route.forward_auth and asdict(status.route.forward_auth),
                    "issuer": status.issuer,
                    "ends": format_timestamp(status.ends_unix_s) if status.ends_unix_s else None,
                    "problem": status.problem,
                    "requests_per_s": status.traffic and round(status.traffic.requests_per_s, 3),
                    "errors_per_s": status.traffic and round(status.traffic.errors_per_s, 3),
                    "p95_ms": status.traffic and round(1000 * status.traffic.p95_s, 1),
                }
                for status in self.reply.routes
            ],
            "certificates": list(map(certificate_to_json, self.reply.certificates)),
            "floating_addresses": [
                {
                    "address": status.address,
                    "holders": list(status.holders),
                    "standbys": list(status.standbys),
                    "problems": list(status.problems),
                }
                for status in self.reply.floating_addresses
            ],
        }


def _describe_restriction(route: IngressRoute) -> str:
    """Return what a request must pass, in that order; empty: nothing."""
    if is_locked(route):
        return "nobody, until the next `dray up`"
    checks = [f"allow {join_truncated(route.allow, _NETWORKS_SHOWN_MAX)}"] if route.allow else []
    if auth := route.forward_auth:
        checks.append(f"forward_auth {auth.service}")
    return " + ".join([*checks, "password"] if route.users else checks)


def describe_floating_address(status: FloatingStatus) -> str:
    """Return a line with an address's nodes, and one for each of its problems."""
    holders = " and ".join(status.holders) or "no connected node"
    count = len(status.standbys)
    others = f"{count} other nodes" if count > 1 else "".join(status.standbys) or "no other node"
    summary = f"floating address {status.address} is on {holders}; {others} can take it over"
    return "\n  ".join((summary, *status.problems))


def format_latency(seconds: float) -> str:
    """Format the duration of a request: "42.1 ms", "1.5 s"."""
    if seconds < 1:
        return f"{format_number(1000 * seconds)} ms"
    return f"{format_number(seconds)} s"


def _format_traffic_cells(traffic: RouteTraffic | None) -> tuple[str, str, str]:
    """Return the request rate, the error rate and the 95th percentile latency."""
    if traffic is None or not traffic.requests_per_s:
        return ("", "", "") if traffic is None else ("0/s", "", "")
    per_s = traffic.requests_per_s
    percent = format_number(100 * traffic.errors_per_s / per_s, 2)
    failed = f"{percent} %" if traffic.errors_per_s else ""
    return f"{format_number(per_s)}/s", failed, format_latency(traffic.p95_s)
