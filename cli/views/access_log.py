"""Formats the JSON access log of the ingress proxies as one readable line per request."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from dray.cli.views.ingress import format_latency
from dray.cli.views.log_lines import LogLineDecoder
from dray.cli.views.text import format_timestamp
from dray.units import format_size

if TYPE_CHECKING:
    from dray.names import TaskId
    from dray.views import LogLine, RouteStatus


_REDIRECT_STATUS: Final = 308  # the proxy's redirect to HTTPS
_REFUSAL_PATTERN: Final = re.compile(r" refused:([a-z-]+)=?(\S*)")
_TEXTS_BY_REFUSAL: Final = {
    "address-not-allowed": "{} is not in allow",
    "unknown-address": "the load balancer has named no client",
    "auth-denied": "forward_auth has not admitted it",
    "auth-unavailable": "the service of forward_auth is down or slow",
    "ambiguous-path": "the path has a dot segment",
}


def find_matching_route(
    routes: Sequence[RouteStatus], scheme: str, host: str, path: str
) -> RouteStatus | None:
    """Return the route that a request took: exact names first, then the longest path."""
    names = (host, f"*.{host.partition('.')[2]}")
    matches = [
        status
        for status in routes
        if status.route.host in names
        and status.route.url.startswith(f"{scheme}://")
        and (not status.route.path or f"{path}/".startswith(f"{status.route.path}/"))
    ]
    return max(
        matches,
        key=lambda status: (status.route.host == host, len(status.route.path)),
        default=None,
    )


def _is_forwarded_https(record: dict[str, Any]) -> bool:
    """Return whether a request on port 80 was served as HTTPS, because a trusted proxy ended TLS.

    The log names the route, except one with `users`. Other senders of the header are redirected.
    """
    if " " in (route_tag := str(record["user_id"])):
        return " https://" in route_tag
    schemes = record["request"].get("headers", {}).get("X-Forwarded-Proto", ())
    return "https" in schemes and record["status"] != _REDIRECT_STATUS


def _describe_refusal(route_tag: str) -> str:
    """Return why a closed route has refused a request; empty: it has not."""
    if (match := _REFUSAL_PATTERN.search(route_tag)) is None:
        return ""
    return f"refused: {_TEXTS_BY_REFUSAL.get(match[1], match[1]).format(match[2])}"


class AccessLogFormatter:
    """Formats the requests to the selected routes."""

    def __init__(
        self, routes: Sequence[RouteStatus], is_wanted: Callable[[RouteStatus], bool]
    ) -> None:
        """Take all routes, and the predicate that selects among them."""
        self._routes = routes
        self._is_route_selected = is_wanted
        self._decoder = LogLineDecoder()
        self._partial_lines: dict[TaskId, str] = {}
        self.has_seen_request = False  # any request, which shows that logging is on

    def format_line(self, line: LogLine) -> str:
        """Format a request; empty if the line is not a request to a selected route."""
        text = self._partial_lines.pop(line.task_id, "") + self._decoder.decode(line)
        if line.is_partial:
            self._partial_lines[line.task_id] = text
            return ""
        try:
            record = json.loads(text)
            return self._format_request(record, record["request"])
        except ValueError, LookupError, TypeError, AttributeError:
            return ""  # another message of the proxy

    def _format_request(self, record: dict[str, Any], request: dict[str, Any]) -> str:
        scheme = "https" if "tls" in request else "http"
        host, uri = str(request["host"]).lower().partition(":")[0], str(request["uri"])
        status, took_s = int(record["status"]) or 200, float(record["duration"])
        self.has_seen_request = True
        path = uri.partition("?")[0]
        if _is_forwarded_https(record) and find_matching_route(self._routes, "https", host, path):
            scheme = "https"
        route = find_matching_route(self._routes, scheme, host, path)
        if route is None or not self._is_route_selected(route):
            return ""
        service = f"{route.service.project}/{route.service.service}"
        upstream_slot = (
            str(record["user_id"]).rpartition(" ")[2] if " " in str(record["user_id"]) else ""
        )
        fields = (
            format_timestamp(float(record["ts"])),
            str(request.get("client_ip") or request["remote_ip"]),
            str(request["method"]),
            f"{scheme}://{host}{uri}",
            str(status),
            format_latency(took_s),
            format_size(int(record["size"])),
            f"{service} {_describe_refusal(str(record['user_id'])) or upstream_slot}".rstrip(),
        )
        # Clients control the method and URI, so keep control characters from the terminal.
        return (
            "".join(
                character if character.isprintable() else "?" for character in "  ".join(fields)
            )
            + "\n"
        )
