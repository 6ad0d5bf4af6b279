"""Builds the Caddy handler that sends a request to a service's containers, and retries connects.

Caddy is told to retry only failed connects. That alone is not enough: when a reused connection
closes before the response, Go's HTTP client resends a GET to the same container by itself. If the
request crashed the container, Caddy sees only that second, failed connect, and moves on to the
next container, and so on through all of them.

So only the first attempt uses pooled connections, and retries use new ones, on which Go resends
nothing. A request reaches at most two containers, and only one unless it is idempotent and took a
pooled connection.

A reload, after any project's change of a route, ends the pauses between retries of the old
configuration, and with them the wait. Such requests go on with retries that need no pause: while a
service's connections are held, each connect takes the whole dial timeout.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from dray.cluster.ingress import PROXY_ONLY_HEADERS
from dray.cluster.node_messages import IngressConfig
from dray.model import ServiceKey
from dray.names import dns_label
from dray.node.dns.core.names import TASKS_LABEL, ZONE_NAME
from dray.node.features.ingress.core.unavailable import build_unavailable_handler

Json: TypeAlias = dict[str, Any]

# Below servers' keep-alive timeouts (5 s in Node.js), so a request never races with a close. A
# stopping container gets its signal only when its connections are closed.
IDLE_TIMEOUT_S: Final = 2
IDLE_CONNECTIONS_MAX: Final = 32  # per container; with an idle timeout Caddy defaults to two
_POOLED: Final[Json] = {
    "idle_timeout": f"{IDLE_TIMEOUT_S}s",
    "max_idle_conns_per_host": IDLE_CONNECTIONS_MAX,
    "probe_interval": "30s",
}
DIAL_TIMEOUT_S: Final = 1
RETRY_INTERVAL_MS: Final = 250  # without containers each retry costs a DNS query
STREAM_CLOSE_DELAY_H: Final = 24  # how long a WebSocket outlives a configuration reload
# Stands in for a missing VIP. Caddy 2.6 retries an empty list of upstreams only where it would also
# retry a delivered request; connecting to port 0 fails at once.
_REFUSING_ADDRESS: Final = "127.0.0.1:0"
_CONNECT_ERROR_PATTERN: Final = "^dial "
_MATCH_NOTHING: Final[Json] = {"not": [{}]}
PASS_ERROR_ON: Final[Json] = {
    "handler": "error",
    "status_code": "{http.error.status_code}",
    "error": "{http.error.message}",
}

CLIENT_SCHEME: Final = "{http.vars.scheme}"
MATCH_CLIENT_USES_HTTPS: Final[Json] = {"vars": {"scheme": ["https"]}}
FORWARDED_HEADERS: Final[Mapping[str, str]] = {
    "X-Forwarded-For": "{http.vars.client}",
    "X-Real-Ip": "{http.vars.client}",
    "X-Forwarded-Proto": CLIENT_SCHEME,
    # Balancers pass a client's X-Forwarded-Host on unchanged; routing needs the right Host anyway.
    "X-Forwarded-Host": "{http.request.hostport}",
}
DIRECT_HEADERS: Final[Mapping[str, str]] = {"X-Real-Ip": "{http.request.remote.host}"}
"""Without trusted proxies, Caddy itself sets the other three."""
PROXY_HEADER_TIMEOUT_S: Final = 5

# The last item of a list: IPv4 or bracketed IPv6, either with an optional port, or bare IPv6.
_LAST_ADDRESS_PATTERN: Final = (
    r"(?:^|,)\s*(?:([0-9.]+)(?::\d+)?|\[([0-9A-Fa-f:.]+)\](?::\d+)?|([0-9A-Fa-f:.]+))\s*$"
)


@dataclass(frozen=True, slots=True)
class ProxySettings:
    """The settings that all proxy handlers share.

    Attributes:
        resolver_address: The node's DNS server.
        dns_refresh_ms: How long its responses are cached.
        keeps_streams_on_reload: WebSockets outlive a reload. Caddy 2.6 rejects that.
        request_headers: Headers to set on every request.
        socket_paths: The sockets of the node daemon that stand in for containers.
        kept_headers: Request headers with an underscore or a dot that are not dropped.
        identity_headers: The headers that each service gets from forward authentication.
    """

    resolver_address: str
    dns_refresh_ms: int
    keeps_streams_on_reload: bool
    request_headers: Mapping[str, str]
    socket_paths: Mapping[ServiceKey, str] = field(default_factory=dict)
    kept_headers: tuple[str, ...] = ()
    identity_headers: Mapping[ServiceKey, frozenset[str]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Upstream:
    """Where a handler sends requests. The first three may be Caddy placeholders.

    Attributes:
        dns_name: Resolves to the containers.
        vip: Used while the name does not resolve; empty: none.
        wait_s: How long a request waits for a container that accepts a connection.
        sticky_cookie: Name of the cookie that keeps a client with one container; empty: none.
        is_grpc: The containers speak HTTP/2 in clear text.
        response_timeout_s: How long a container may take to begin its response; 0: any time.
        socket_path: A Unix socket, which replaces the containers; empty: none.
        unavailable_page: The response when the wait is over; empty: the default page.
    """

    dns_name: str
    port: str
    vip: str
    wait_s: int
    sticky_cookie: str = ""
    is_grpc: bool = False
    response_timeout_s: float = 0.0
    socket_path: str = ""
    unavailable_page: str = ""


def format_dns_name(service: ServiceKey) -> str:
    """Return the DNS name that resolves to a service's containers."""
    return f"{TASKS_LABEL}.{dns_label(service.service)}.{service.project}.{ZONE_NAME}."


def build_quick_proxy_handler(upstream: Upstream, settings: ProxySettings) -> Json:
    """Return one `reverse_proxy` handler that retries failed connects, and raises its errors."""
    handler = _build_reverse_proxy(upstream, settings, keep_alive=_POOLED)
    handler["load_balancing"] |= {
        "try_duration": f"{upstream.wait_s}s",
        "try_interval": f"{RETRY_INTERVAL_MS}ms",
        "retry_match": [_MATCH_NOTHING],
    }
    return handler


def build_proxy_handler(upstream: Upstream, settings: ProxySettings) -> Json:
    """Return a handler that tries once, and after a failed connect retries on new connections."""
    first_attempt = _build_reverse_proxy(upstream, settings, keep_alive=_POOLED)
    retries = _build_retries(
        upstream,
        settings,
        try_duration=f"{upstream.wait_s}s",
        try_interval=f"{RETRY_INTERVAL_MS}ms",
    )
    after_reload = _build_retries(upstream, settings, retries=upstream.wait_s // DIAL_TIMEOUT_S)
    page = build_unavailable_handler(upstream.unavailable_page)
    resumption = {
        "handler": "subroute",
        "routes": [
            {"match": [_match_younger_than(upstream.wait_s)], "handle": [after_reload]},
            {"handle": [{"handler": "error", "error": "dial timeout"}]},
        ],
    }
    wait = _catch_connect_error(retries, _catch_connect_error(resumption, page))
    return _catch_connect_error(first_attempt, wait)


def _match_younger_than(age_s: int) -> Json:
    """Return a matcher for a request's age. An expression costs Caddy 100 kB per route."""
    limit_ms = str(age_s * 1_000)
    smaller = [rf"\d{{1,{len(limit_ms) - 1}}}"] + [
        rf"{limit_ms[:index]}[0-{int(digit) - 1}]\d{{{len(limit_ms) - index - 1}}}"
        for index, digit in enumerate(limit_ms)
        if digit != "0"
    ]
    pattern = rf"^(?:{'|'.join(smaller)})(?:\.|$)"
    return {"vars_regexp": {"{http.request.duration_ms}": {"pattern": pattern}}}


def _build_retries(upstream: Upstream, settings: ProxySettings, **limits: str | int) -> Json:
    """Return a `reverse_proxy` handler that retries only failed connects, on new connections."""
    handler = _build_reverse_proxy(upstream, settings, keep_alive={"enabled": False})
    handler["load_balancing"] |= {**limits, "retry_match": [_MATCH_NOTHING]}
    return handler


def _catch_connect_error(handler: Json, fallback: Json) -> Json:
    """Return a handler that runs `fallback` if `handler` cannot connect."""
    is_connect_error = {
        "vars_regexp": {"{http.error.message}": {"pattern": _CONNECT_ERROR_PATTERN}}
    }
    error_routes = [
        {"match": [is_connect_error], "handle": [fallback]},
        {"handle": [PASS_ERROR_ON]},
    ]
    return {
        "handler": "subroute",
        "routes": [{"handle": [handler]}],
        "errors": {"routes": error_routes},
    }


def _build_reverse_proxy(upstream: Upstream, settings: ProxySettings, *, keep_alive: Json) -> Json:
    """Return a `reverse_proxy` handler that makes one attempt."""
    transport: Json = {
        "protocol": "http",
        "dial_timeout": f"{DIAL_TIMEOUT_S}s",
        "keep_alive": keep_alive,
    }
    if upstream.is_grpc:
        transport["versions"] = ["h2c", "2"]
    if upstream.response_timeout_s:  # Caddy accepts no exponents
        transport["response_header_timeout"] = f"{math.ceil(upstream.response_timeout_s * 1_000)}ms"
    cookie = upstream.sticky_cookie
    policy = {"policy": "cookie", "name": cookie} if cookie else {"policy": "random"}
    fallback = f"{upstream.vip}:{upstream.port}" if upstream.vip else _REFUSING_ADDRESS
    handler: Json = {
        "handler": "reverse_proxy",
        "dynamic_upstreams": {
            "source": "a",
            "name": upstream.dns_name,
            "port": upstream.port,
            "refresh": f"{settings.dns_refresh_ms}ms",
            "resolver": {"addresses": [settings.resolver_address]},
            "dial_timeout": f"{DIAL_TIMEOUT_S}s",
        },
        "upstreams": [{"dial": fallback}],
        "load_balancing": {"selection_policy": policy},
        "transport": transport,
    }
    if upstream.socket_path:
        del handler["dynamic_upstreams"]
        handler["upstreams"] = [{"dial": f"unix/{upstream.socket_path}"}]
    values = {name: [value] for name, value in settings.request_headers.items()}
    handler["headers"] = {"request": {"set": values}}
    if settings.keeps_streams_on_reload:
        handler["stream_close_delay"] = f"{STREAM_CLOSE_DELAY_H}h"
    return handler


# ---- forwarding ----------------------------------------------------------------------------------
# Builds the parts of Caddy's configuration that recover a client's address and scheme. Behind a
# load balancer or CDN, they come from the PROXY protocol, or from the `X-Forwarded-` headers of
# trusted proxies. Those append to what the client sent, so the headers are read from the right, and
# services get one value in each: the same as without a balancer.


def build_server_options(config: IngressConfig, *, has_tls: bool, is_recent: bool) -> Json:
    """Return a server's options for trusted proxies, the PROXY protocol and kept headers.

    Args:
        has_tls: The server is that of port 443.
        is_recent: Caddy is 2.8 or later.
    """
    options: Json = {}
    if config.trusted_proxies and is_recent:
        options["trusted_proxies"] = {"source": "static", "ranges": [*config.trusted_proxies]}
        options["trusted_proxies_strict"] = 1
    if config.proxy_protocol_from:
        # The header is optional, so the leader's probes and direct clients work. That of any other
        # sender is ignored.
        wrapper = {
            "wrapper": "proxy_protocol",
            "allow": [*config.proxy_protocol_from],
            "timeout": f"{PROXY_HEADER_TIMEOUT_S}s",
        }
        options["listener_wrappers"] = [wrapper, {"wrapper": "tls"}] if has_tls else [wrapper]
    for option, separator in (("expected_underscore_headers", "_"), ("expected_dot_headers", ".")):
        if names := [name for name in config.kept_headers if separator in name]:
            options[option] = names
    return options


def build_forgery_routes(trusted_proxies: tuple[str, ...]) -> list[Json]:
    """Return the routes that drop what a client claims about its own address and the site's URL.

    Caddy overwrites only `X-Forwarded-For`, `-Proto` and `-Host`.
    """

    def drop(*names: str) -> Json:
        return {"handle": [{"handler": "headers", "request": {"delete": [*names]}}]}

    if not trusted_proxies:
        return [drop("Forwarded", *PROXY_ONLY_HEADERS)]
    is_untrusted = {"not": [{"remote_ip": {"ranges": [*trusted_proxies]}}]}
    # Most balancers pass a client's `Forwarded` on unchanged.
    return [drop("Forwarded"), {"match": [is_untrusted], **drop(*PROXY_ONLY_HEADERS)}]


def build_client_routes(trusted_proxies: tuple[str, ...], *, is_recent: bool) -> list[Json]:
    """Return the routes that set the variables `client` and `scheme`, and pass the request on.

    Recent versions skip all trusted addresses in `X-Forwarded-For`. Older ones take its last
    address, which is the client's only behind a single proxy, but which no client can choose.
    """
    if not trusted_proxies:
        return []

    def set_from_header(header: str, pattern: str, **variables: str) -> Json:
        # The placeholder joins repeated header lines, which `header_regexp` would try one by one.
        regexp = {f"{{http.request.header.{header}}}": {"name": "last", "pattern": pattern}}
        match = {"remote_ip": {"ranges": [*trusted_proxies]}, "vars_regexp": regexp}
        return {"match": [match], "handle": [{"handler": "vars", **variables}]}

    client = "{http.vars.client_ip}" if is_recent else "{http.request.remote.host}"
    routes = [
        {"handle": [{"handler": "vars", "client": client, "scheme": "{http.request.scheme}"}]},
        *(
            set_from_header("X-Forwarded-Proto", rf"(?i)(?:^|,)\s*{scheme}\s*$", scheme=scheme)
            for scheme in ("http", "https")
        ),
    ]
    if not is_recent:
        address = "{http.regexp.last.1}{http.regexp.last.2}{http.regexp.last.3}"
        routes.append(set_from_header("X-Forwarded-For", _LAST_ADDRESS_PATTERN, client=address))
    return routes
