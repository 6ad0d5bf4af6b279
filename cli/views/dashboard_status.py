"""Formats the state of the dashboard that the cluster serves."""

from __future__ import annotations

from dataclasses import asdict, dataclass

from dray.cli.views.tables import Table
from dray.cli.views.text import format_timestamp
from dray.cluster.web import format_login_url
from dray.units import format_duration
from dray.views import GetWebResponse


def list_obstacles(web: GetWebResponse) -> list[str]:
    """Return what an enabled dashboard still lacks. A lost node catches up when it returns."""
    if not web.header.is_observed:
        return ["there is no leader"]
    nodes = [node for node in web.nodes if not node.is_lost]
    return [
        *([f"no certificate: {web.certificate_problem}"] if web.certificate_problem else []),
        *(f"{node.name}: {node.problem}" for node in nodes if node.problem),
        *([] if nodes else ["no node runs an ingress proxy"]),
    ]


@dataclass(frozen=True, slots=True)
class WebView:
    """The dashboard's settings, nodes, mappings and sessions."""

    web: GetWebResponse

    def table(self) -> Table:
        """Return one row for each of them."""
        web = self.web
        rows = [("dashboard", "", "disabled")]
        if web.host:
            state = "; ".join(list_obstacles(web)[:1])
            state = state or f"sessions last {format_duration(round(web.session_ttl_s))}"
            rows = [("dashboard", f"https://{web.host}", state)]
        rows += (("allow", network, "may reach it") for network in web.allow)
        rows += (("node", node.name, node.problem or "serving") for node in web.nodes)
        if web.provider:
            rows.append(("provider", web.provider.issuer, f"client {web.provider.client_id}"))
        rows += (
            (
                "email" if item.email else "group",
                item.email or item.group,
                f"logs in as {item.user}",
            )
            for item in web.mappings
        )
        rows += (
            ("session", item.user, f"{item.login}, until {format_timestamp(item.expires_unix_s)}")
            for item in web.sessions
        )
        return Table(("KIND", "NAME", "STATE"), tuple(rows))

    def to_json(self) -> object:
        """Return the same as one object; the names are stable across versions."""
        web, provider = self.web, self.web.provider
        return {
            "url": f"https://{web.host}" if web.host else None,
            "redirect_uri": format_login_url(web.host) if web.host else None,
            "problems": list_obstacles(web) if web.host else [],
            "allow": list(web.allow),
            "session_ttl_s": web.session_ttl_s,
            "nodes": [{"name": node.name, "problem": node.problem} for node in web.nodes],
            "provider": provider
            and {
                "issuer": provider.issuer,
                "client_id": provider.client_id,
                "groups_claim": provider.groups_claim,
            },
            "mappings": [asdict(mapping) for mapping in web.mappings],
            "sessions": [
                {
                    "id": session.session_id,
                    "user": session.user,
                    "login": session.login,
                    "created": format_timestamp(session.created_unix_s),
                    "expires": format_timestamp(session.expires_unix_s),
                }
                for session in web.sessions
            ],
        }
