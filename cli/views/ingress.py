"""Formats the ingress routes with their traffic and certificates."""

from __future__ import annotations

from dataclasses import asdict, dataclass, replace
from typing import Final

from dray.cli.views.certificates import certificate_to_json, describe_certificate
from dray.cli.views.entry_nodes import EntryNodesView
from dray.cli.views.tables import Table, keep_whole
from dray.cli.views.text import format_timestamp
from dray.cluster.route_locks import is_locked
from dray.cluster.route_states import RouteState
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

    def list_names(self) -> list[tuple[RouteStatus, IngressRoute]]:
        """Return the subject of each row: a route, then each name that redirects to it."""
        return [
            (status, replace(route, host=host, path=route.path * (host == route.host)))
            for status in self.reply.routes
            for route in (status.route,)
            for host in route.hosts
        ]

    def table(self) -> Table:
        """Return one row per route and per redirecting name, which shares the route's state."""
        by_host = {certificate.host: certificate for certificate in self.reply.certificates}
        # This column takes space, so it is shown only if needed.
        has_access = any(_describe_restriction(status.route) for status in self.reply.routes)
        rows, failing = [], set[tuple[int, str]]()
        for number, (status, route) in enumerate(self.list_names()):
            is_redirect = route.host != status.route.host
            # The list of certificates has a limit; beyond it, there is only the route's status.
            certificate = by_host.get(route.host) or CertificateStatus(
                route.host, status.issuer, status.issuer, status.ends_unix_s, problem=status.problem
            )
            if status.issuer and (certificate.problem or certificate.is_expiring):
                failing.add((number, "CERTIFICATE"))
            if status.state in (RouteState.DOWN, RouteState.FAILING):
                failing.add((number, "STATE"))
            rows.append(
                (
                    route.url,
                    f"{status.service.project}/{status.service.service}:{route.port}",
                    status.state or RouteState.UNKNOWN.value,
                    *["" if is_redirect else _describe_restriction(route) or "open"] * has_access,
                    *_format_traffic_cells(None if is_redirect else status.traffic),
                    describe_certificate(certificate, self.now_s) if status.issuer else "",
                    f"redirects to {status.route.host}" if is_redirect else status.reason,
                )
            )
        return Table(
            (
                *("URL", "SERVICE", "STATE", *["ACCESS"] * has_access),
                *("REQUESTS", "ERRORS", "P95", "CERTIFICATE", "NOTE"),
            ),
            tuple(rows),
            has_notes_column=True,
            failing_cells=frozenset(failing),
            empty_text="no host names; `x-ports: [example.com:8000/https]` on a service adds one",
        )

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
                    "state": status.state or RouteState.UNKNOWN.value,
                    "reason": status.reason,
                    "redirect_from": list(status.route.redirect_from),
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
    checks = [f"forward_auth {route.forward_auth.service}"] if route.forward_auth else []
    checks += ["password"] * bool(route.users)
    if not route.allow:
        return " + ".join(checks)
    lists = join_truncated(route.allow, _NETWORKS_SHOWN_MAX), ", ".join(route.allow)
    return keep_whole(*(" + ".join((f"allow {networks}", *checks)) for networks in lists))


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
