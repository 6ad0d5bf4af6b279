"""Builds the parts of Caddy's configuration that close a route: `allow` and `forward_auth`.

They use only what every Caddy from 2.6 on accepts, so a proxy that restarts from its file judges
requests the same way. No pattern of `vars_regexp` may match "<nil>", which 2.6 tries first.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.node_messages import IngressConfig, IngressTarget
from dray.cluster.route_locks import is_restricted
from dray.model import ForwardAuth, ServiceKey
from dray.node.features.ingress.core.address_patterns import build_address_pattern
from dray.node.features.ingress.core.requests import build_log_tag_handler, route_log_tag
from dray.node.features.ingress.core.unavailable import build_unavailable_handler
from dray.node.features.ingress.core.upstreams import (
    PASS_ERROR_ON,
    Json,
    ProxySettings,
    Upstream,
    build_quick_proxy_handler,
    format_dns_name,
)

AUTH_CONNECT_TIMEOUT_S: Final = 5
AUTH_RESPONSE_TIMEOUT_S: Final = 10.0
_ALL_ADDRESSES: Final = ("0.0.0.0/0", "::/0")
_RAW_PATH: Final = "{http.request.uri.path}"  # decoded, but not cleaned as for `path` matchers
# Java drops `;parameters`. Windows takes `\` for `/`, and drops a name's final dots and spaces.
_PATH_SEPARATOR: Final = r"[.\x00-\x20]*(?:[/\\]|;[^/\\]*[/\\])"
_DOT_SEGMENT_PATTERN: Final = r"[/\\]\.\.?(?:[/\\;]|[\x00-\x20]*$)"
_NOT_EMPTY_PATTERN: Final = "^[^<]|.{6}"  # and not "<nil>"
_CREDENTIAL_HEADERS: Final = frozenset({"Authorization", "Cookie"})
# Authentication services believe these about the request, if a proxy sends them.
_FORGEABLE_HEADERS: Final = (
    "Forwarded",
    "X-Auth-Request-Redirect",
    "X-Original-Method",
    "X-Original-Uri",
    "X-Original-Url",
)


# ---- paths ---------------------------------------------------------------------------------------


def match_path_loosely(path: str) -> Json:
    """Return a matcher for the requests that some server may read as a path, or as below it."""
    segments = "".join(f"(?:{_PATH_SEPARATOR})+{re.escape(name)}" for name in path.split("/")[1:])
    pattern = rf"(?i)^{segments}[.\x00-\x20]*(?:[/\\;\x00#]|$)"
    return {"vars_regexp": {_RAW_PATH: {"pattern": pattern}}}


def build_dot_segment_routes(targets: Sequence[IngressTarget]) -> list[Json]:
    """Return the routes that refuse `.` and `..` in paths where the path decides on a restriction.

    Servers resolve them in different ways, or not at all. Browsers never send them.
    """
    closed = {target.route.host for target in targets if is_restricted(target.route)}
    hosts = {
        route.host
        for route in (target.route for target in targets)
        if route.path and closed & {route.host, f"*.{route.host.partition('.')[2]}"}
    }
    has_dot_segment = {_RAW_PATH: {"pattern": _DOT_SEGMENT_PATTERN}}
    return [
        {
            "match": [{"host": [host], "vars_regexp": has_dot_segment}],
            "handle": [
                _build_refusal("- -", "ambiguous-path", _build_response(400, "Bad Request"))
            ],
            "terminal": True,
        }
        for host in sorted(hosts)
    ]


# ---- addresses -----------------------------------------------------------------------------------


def build_visitor_routes(config: IngressConfig) -> list[Json]:
    """Return the routes that set the variable `visitor`: the client's address, if it is known.

    That is the peer, or behind trusted proxies the last other entry of `X-Forwarded-For`. It is
    never a load balancer: one that names no client may well be within an allowed range. Caddy's own
    `client_ip` would not do: it skips an entry such as "unknown", and takes a forged one.
    """
    hosts = sorted({target.route.host for target in config.targets if target.route.is_closed})
    if not hosts:
        return []

    def set_visitor(value: str, condition: Json) -> Json:
        return {"match": [condition], "handle": [{"handler": "vars", "visitor": value}]}

    # This matcher makes an HTTP/3 client repeat early data, whose address may be forged.
    routes = [set_visitor("{http.request.remote.host}", {"remote_ip": {"ranges": _ALL_ADDRESSES}})]
    if trusted := config.trusted_proxies:
        proxy = rf"\[?{build_address_pattern(trusted)}(?:\]?:\d+|\])?"
        # The leftmost match has the longest run of proxies.
        address = r"(?:([0-9.]+)(?::\d+)?|\[([0-9a-f:.]+)\](?::\d+)?|([0-9a-f:.]+))"
        pattern = rf"(?i)(?:^|,)\s*{address}\s*(?:,\s*{proxy}\s*)*$"
        regexp = {"{http.request.header.X-Forwarded-For}": {"name": "hop", "pattern": pattern}}
        routes.append(
            set_visitor(
                "{http.regexp.hop.1}{http.regexp.hop.2}{http.regexp.hop.3}",
                {"remote_ip": {"ranges": [*trusted]}, "vars_regexp": regexp},
            )
        )
    if balancers := (*trusted, *config.proxy_protocol_from):
        routes.append(set_visitor("", _match_visitor(build_address_pattern(balancers))))
    return [{"match": [{"host": hosts}], "handle": [{"handler": "subroute", "routes": routes}]}]


def _match_visitor(pattern: str) -> Json:
    return {"vars_regexp": {"{http.vars.visitor}": {"pattern": f"(?i)^{pattern}(?:%.*)?$"}}}


def _build_allow_handler(target: IngressTarget) -> Json:
    tag, forbidden = route_log_tag(target), _build_response(403, "Forbidden")
    is_allowed = _match_visitor(build_address_pattern(target.route.allow))
    routes = [
        {
            "match": [{"not": [_match_visitor("[0-9a-f.:]+")]}],
            "handle": [_build_refusal(tag, "unknown-address", forbidden)],
        },
        {
            "match": [{"not": [is_allowed]}],
            "handle": [_build_refusal(tag, "address-not-allowed={http.vars.visitor}", forbidden)],
        },
    ]
    return {"handler": "subroute", "routes": routes}


# ---- forward authentication ----------------------------------------------------------------------


def collect_identity_headers(targets: Iterable[IngressTarget]) -> dict[ServiceKey, frozenset[str]]:
    """Return the identity headers of each service that has any."""
    by_service: dict[ServiceKey, frozenset[str]] = {}
    for target in targets:
        if names := _list_identity_headers(target.route.forward_auth):
            by_service[target.service] = by_service.get(target.service, frozenset()).union(names)
    return by_service


def _list_identity_headers(auth: ForwardAuth | None) -> list[str]:
    """Return the headers that a route takes from its authentication service, as Go spells them."""
    names = auth.headers if auth else ()
    return ["-".join(word.capitalize() for word in name.split("-")) for name in names]


def _build_strip_handler(identity_headers: Collection[str], kept_headers: Sequence[str]) -> Json:
    """Return the handler that drops what a client has sent as identity headers.

    A client could also remove a real one, by naming it as hop-by-hop in `Connection`.
    """
    only_upgrade = {"search_regexp": r"(?i)^(?:.*\b(upgrade)\b.*|.*)$", "replace": "$1"}
    names = _list_spellings(identity_headers, kept_headers)
    request = {"delete": names, "replace": {"Connection": [only_upgrade]}}
    return {"handler": "headers", "request": request}


def _list_spellings(names: Collection[str], kept_headers: Sequence[str]) -> list[str]:
    """Return the headers that CGI and its heirs take for these: `Remote_User` is `Remote-User`."""
    if not kept_headers:
        return [*sorted(names), "*_*", "*.*"]
    # Only a Caddy that itself drops all other such headers accepts kept ones.
    lowered = {name.lower() for name in names}
    return [
        *sorted(names),
        *(kept for kept in kept_headers if re.sub("[_.]", "-", kept) in lowered),
    ]


def _build_auth_handler(
    target: IngressTarget, auth: ForwardAuth, proxy: ProxySettings, strip: list[Json]
) -> Json:
    """Return the handler that asks the service, and runs the following ones if that agrees."""
    tag, names = route_log_tag(target), _list_identity_headers(auth)
    upstream = Upstream(
        format_dns_name(auth.resolve_service(target.service.project)),
        str(auth.port),
        target.auth_vip,
        AUTH_CONNECT_TIMEOUT_S,
        response_timeout_s=AUTH_RESPONSE_TIMEOUT_S,
    )
    about_request = {
        **proxy.request_headers,
        "X-Forwarded-For": "{http.vars.visitor}",
        "X-Real-Ip": "{http.vars.visitor}",
        "X-Forwarded-Method": "{http.request.method}",
        "X-Forwarded-Uri": "{http.request.uri}",
    }
    ask = build_quick_proxy_handler(upstream, replace(proxy, request_headers=about_request))
    forgeable = {*names, *_FORGEABLE_HEADERS, "Connection", "Upgrade", "Expect"}
    ask["headers"]["request"]["delete"] = _list_spellings(
        forgeable - _CREDENTIAL_HEADERS - about_request.keys(), proxy.kept_headers
    )
    # Without a query of its own, the service would get the client's.
    ask["rewrite"] = {
        "method": "GET",
        "uri": auth.path if "?" in auth.path else f"{auth.path or '/'}?",
    }
    admit = {"handle": [{"handler": "vars", "admitted": "yes"}, *strip]}
    deny = _build_refusal(tag, "auth-denied", {"handler": "copy_response"})
    ask["handle_response"] = [
        {"match": {"status_code": [2]}, "routes": [admit, *_build_copy_routes(names)]},
        {"routes": [{"handle": [deny]}]},
    ]
    # A subroute also catches the errors of the handlers that follow it.
    page = build_unavailable_handler(target.route.unavailable_page)
    error_routes = [
        {"match": [{"vars": {"admitted": ["yes"]}}], "handle": [PASS_ERROR_ON]},
        {"handle": [_build_refusal(tag, "auth-unavailable", page)]},
    ]
    return {
        "handler": "subroute",
        "routes": [{"handle": [ask]}],
        "errors": {"routes": error_routes},
    }


def _build_copy_routes(names: Iterable[str]) -> list[Json]:
    """Return the routes that copy headers from the service's response, if it has them."""
    values = {name: f"{{http.reverse_proxy.header.{name}}}" for name in names}
    return [
        {
            "match": [{"vars_regexp": {value: {"pattern": _NOT_EMPTY_PATTERN}}}],
            "handle": [{"handler": "headers", "request": {"set": {name: [value]}}}],
        }
        for name, value in values.items()
    ]


# ---- both ----------------------------------------------------------------------------------------


def build_guard_handlers(target: IngressTarget, proxy: ProxySettings) -> list[Json]:
    """Return the handlers that precede all others of a route.

    A service's identity headers are dropped on all its routes: it cannot tell which one was taken.
    """
    route, names = target.route, proxy.identity_headers.get(target.service, frozenset())
    own_names = _list_identity_headers(route.forward_auth)
    names -= _CREDENTIAL_HEADERS.difference(own_names)  # other routes may need the client's
    strip = [_build_strip_handler(names, proxy.kept_headers)] if names else []
    handlers = [_build_allow_handler(target)] if route.allow else []
    if route.forward_auth is None:
        return [*handlers, *strip]
    return [*handlers, _build_auth_handler(target, route.forward_auth, proxy, strip)]


def _build_refusal(tag: str, reason: str, response: Json) -> Json:
    """Return a handler that responds, and puts the reason into the logs."""
    log_reason = build_log_tag_handler(f"{tag} refused:{reason}  ")
    return {"handler": "subroute", "routes": [{"handle": [log_reason, response]}]}


def _build_response(status: int, text: str) -> Json:
    return {
        "handler": "static_response",
        "status_code": status,
        "headers": {"Content-Type": ["text/plain"], "Cache-Control": ["no-store"]},
        "body": f"{status} {text}\n",
    }
