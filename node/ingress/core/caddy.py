"""Generates the JSON configuration for Caddy 2.6 or later from the leader's ingress routes.

The configuration lists no endpoints: the proxy keeps resolving them through the node's DNS server.
So it follows them while the daemon and the leader are down, and needs no reload, which would close
client connections, when a container starts or stops. While DNS does not respond, requests go to the
service's VIP.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from dray.cluster.ingress import REQUESTS, SOCKET
from dray.cluster.node_messages import IngressConfig, IngressTarget
from dray.model import IngressRoute, IngressScheme
from dray.names import dns_label
from dray.node.dns.core.names import TASKS_LABEL, ZONE_NAME
from dray.node.ingress.core.requests import (
    SAMPLE_EVERY_NTH,
    SAMPLING_THRESHOLD_PER_S,
    route_log_tag,
)

__all__ = ["ADMIN_HOST_HEADER", "build_caddy_config"]

Json: TypeAlias = dict[str, Any]

ADMIN_HOST_HEADER: Final = "dray"  # of the daemon's requests to the proxy
# The proxy's DNS refresh interval. Stopping containers accept requests for one more second, the DNS
# TTL. Each refresh briefly blocks all requests, so with hundreds of routes it is longer.
DNS_REFRESH_MIN_MS: Final = 250
DNS_REFRESH_MAX_MS: Final = 1_000
# Below servers' keep-alive timeouts (5 s in Node.js), so a request never races with a close.
IDLE_TIMEOUT_S: Final = 2
IDLE_CONNECTIONS_MAX: Final = 32  # per container; with an idle timeout Caddy defaults to two
DIAL_TIMEOUT_S: Final = 1
STREAM_CLOSE_DELAY_H: Final = 24  # how long a WebSocket outlives a configuration reload
SHARED_HANDLER_ROUTES_MIN: Final = 100  # routes without options, on one port, that share a handler
UPSTREAM_RETRY_DURATION_S: Final = 10  # retries while no container accepts, as during a replacement
_ACCESS_LOGGER_NAME: Final = "http.log.access"  # Caddy's name for its access log
# The latency (empty without a response), the gRPC status if any, and the upstream address.
_UPSTREAM_LOG_PLACEHOLDERS: Final = (
    "{http.reverse_proxy.upstream.latency} "
    "{http.response.header.Grpc-Status}{http.response.header.Trailer:Grpc-Status} "
    "{http.reverse_proxy.upstream.hostport}"
)
ACME_CHALLENGE_PATH: Final = r"^/\.well-known/acme-challenge/([A-Za-z0-9_-]+)$"


@dataclass(frozen=True, slots=True)
class _ProxySettings:
    """The settings that all reverse proxy handlers share."""

    resolver_address: str
    dns_refresh_ms: int
    keeps_streams_on_reload: bool


def build_caddy_config(
    told: IngressConfig, directory: str, resolver: str, *, keeps_streams: bool = False
) -> Json:
    """Return the Caddy configuration of a node's proxy.

    Args:
        told: The ingress configuration from the leader.
        directory: The directory of the proxy's admin socket, as the proxy sees it.
        resolver: Address of the node's DNS server.
        keeps_streams: Keep WebSockets open across reloads. Caddy 2.6 rejects that.
    """
    refresh_ms = min(max(DNS_REFRESH_MIN_MS, len(told.targets)), DNS_REFRESH_MAX_MS)
    proxy = _ProxySettings(resolver, refresh_ms, keeps_streams)
    https = _sort_targets(
        target for target in told.targets if target.route.scheme is IngressScheme.HTTPS
    )
    http = _sort_targets(
        target for target in told.targets if target.route.scheme is IngressScheme.HTTP
    )
    names = sorted({host for target in https for host in target.route.hosts})
    challenges = [_acme_route(names, told.thumbprint)] if names and told.thumbprint else []
    to_https = [_redirect_route(names, "https://{http.request.host}")] if names else []
    http_routes = _build_routes(
        http, [*challenges, *_build_redirect_routes(http, "http")], to_https, proxy
    )
    https_routes = _build_routes(https, _build_redirect_routes(https, "https"), [], proxy)
    # Caddy must not obtain certificates itself.
    common: Json = {"automatic_https": {"disable": True}, "logs": {}}
    servers = {
        "http": {"listen": [":80"], "routes": http_routes, **common},
        "https": {
            "listen": [":443"],
            "routes": https_routes,
            "tls_connection_policies": [{}],
            **common,
        },
    }
    certificate_pairs = [
        {"certificate": certificate.chain.decode(), "key": certificate.private_key.decode()}
        for certificate in told.certificates
    ]
    # With OCSP stapling Caddy would query a server for each certificate before serving.
    tls: Json = {"certificates": {"load_pem": certificate_pairs}, "disable_ocsp_stapling": True}
    return {
        "admin": {
            "listen": f"unix/{directory}/{SOCKET}",
            "origins": [ADMIN_HOST_HEADER],
            "config": {"persist": False},
        },
        "logging": {"logs": _build_logging_config(directory, has_access_log=told.has_access_log)},
        "apps": {"http": {"servers": servers}, "tls": tls},
    }


def _build_logging_config(directory: str, *, has_access_log: bool) -> Json:
    """Return the proxy's logs: sampled requests, warnings and, optionally, an access log.

    Caddy 2.6 serializes each request for every log that includes its server, even an error log,
    which adds a tenth to the cost of a request. So only the metrics log is always on, and a filter
    drops the request's details.
    """
    metrics_log = {
        "level": "INFO",
        "include": [_ACCESS_LOGGER_NAME],
        "encoder": _log_encoder_without_fields("request", "resp_headers", "size", "bytes_read"),
        "sampling": {
            "interval": 10**9,
            "first": SAMPLING_THRESHOLD_PER_S,
            "thereafter": SAMPLE_EVERY_NTH,
        },
        "writer": {
            "output": "file",
            "filename": f"{directory}/{REQUESTS}",
            "roll_size_mb": 1,
            "roll_keep": 1,
            "roll_gzip": False,
        },
    }
    logs: Json = {"default": {"level": "WARN", "exclude": ["http"]}, "requests": metrics_log}
    if has_access_log:
        logs["access"] = {"level": "INFO", "include": ["http.log"], "writer": {"output": "stdout"}}
    return logs


def _log_encoder_without_fields(*fields: str) -> Json:
    """Return a log encoder that omits these fields."""
    dropped = {name: {"filter": "delete"} for name in fields}
    return {"format": "filter", "wrap": {"format": "json"}, "fields": dropped}


def _sort_targets(targets: Iterable[IngressTarget]) -> list[IngressTarget]:
    """Return targets in the order in which they are tried: exact names first, and longer paths."""
    return sorted(
        targets,
        key=lambda target: (
            target.route.host[0] == "*",
            target.route.host,
            -len(target.route.path),
        ),
    )


def _acme_route(names: list[str], thumbprint: str) -> Json:
    """Return the route that answers ACME HTTP-01 challenges for these names."""
    response = {
        "handler": "static_response",
        "headers": {"Content-Type": ["text/plain"]},
        "body": f"{{http.regexp.acme.1}}.{thumbprint}",
    }
    pattern = {"name": "acme", "pattern": ACME_CHALLENGE_PATH}
    return {
        "match": [{"host": names, "path_regexp": pattern}],
        "handle": [response],
        "terminal": True,
    }


def _build_redirect_routes(targets: Iterable[IngressTarget], scheme: str) -> list[Json]:
    """Return the redirect routes for `redirect_from` host names."""
    routes = (target.route for target in targets if target.route.redirect_from)
    return [_redirect_route([*route.redirect_from], f"{scheme}://{route.host}") for route in routes]


def _redirect_route(names: list[str], target_url: str) -> Json:
    """Return a route that redirects these hosts, keeping the path and query."""
    response = {
        "handler": "static_response",
        "status_code": 308,
        "headers": {"Location": [f"{target_url}{{http.request.uri}}"]},
    }
    return {"match": [{"host": names}], "handle": [response], "terminal": True}


def _build_middleware_handlers(route: IngressRoute) -> list[Json]:
    """Return the middleware handlers for a route's options."""
    handlers: list[Json] = []
    if route.headers:
        values = {name: [value] for name, value in route.headers}
        handlers.append({"handler": "headers", "response": {"set": values, "deferred": True}})
    if route.users:
        accounts = [
            {"username": name, "password": base64.b64encode(password.encode()).decode()}
            for name, password in route.users
        ]
        basic = {"hash": {"algorithm": "bcrypt"}, "accounts": accounts, "hash_cache": {}}
        handlers.append({"handler": "authentication", "providers": {"http_basic": basic}})
    if route.body_bytes_max:
        handlers.append({"handler": "request_body", "max_size": route.body_bytes_max})
    if route.compress:
        encodings: Json = {"zstd": {}, "gzip": {}}
        handlers.append({"handler": "encode", "encodings": encodings, "prefer": [*encodings]})
    if route.strip_path and route.path:
        handlers.append({"handler": "rewrite", "strip_path_prefix": route.path})
    return handlers


def _format_duration(time_s: float) -> str:
    """Format a duration for Caddy, which accepts no exponents."""
    return f"{math.ceil(time_s * 1_000)}ms"


def _build_routes(
    targets: list[IngressTarget], before: list[Json], after: list[Json], proxy: _ProxySettings
) -> list[Json]:
    """Return a server's routes; the first match wins.

    Each proxy handler adds half a millisecond to every reload. With many routes, those without
    options share one handler: they set variables, which the last route reads.
    """
    optionless = [target for target in targets if target.vip and not _has_options(target.route)]
    shared = set(map(id, optionless if len(optionless) >= SHARED_HANDLER_ROUTES_MIN else ()))
    routes = [*before]
    for target in targets:
        if id(target) in shared:
            values = {
                "to": _upstream_dns_name(target),
                "port": str(target.route.port),
                "vip": target.vip,
            }
            values["tag"] = route_log_tag(target)
            routes.append(
                {
                    "match": [_build_route_matcher(target.route)],
                    "handle": [{"handler": "vars", **values}],
                }
            )
        else:
            routes.append(_proxy_route(target, proxy))
    routes += [*after, {"handle": [{"handler": "static_response", "status_code": 404}]}]
    if shared:
        for item in routes:
            item["group"] = "route"  # the first one counts, also where it passes requests on
        name, port, vip = (f"{{http.vars.{variable}}}" for variable in ("to", "port", "vip"))
        random = {"policy": "random"}
        routes.append(
            {
                "handle": [
                    _log_tag_handler("{http.vars.tag}"),
                    _proxy_handler(name, port, vip, random, proxy),
                ]
            }
        )
    return routes


def _has_options(route: IngressRoute) -> bool:
    """Return whether a route has a handler of its own."""
    return bool(_build_middleware_handlers(route) or route.sticky or route.grpc or route.timeout_s)


def _build_route_matcher(route: IngressRoute) -> Json:
    match: Json = {"host": [route.host]}
    if route.path:
        match["path"] = [route.path, f"{route.path}/*"]
    return match


def _upstream_dns_name(target: IngressTarget) -> str:
    """Return the DNS name that resolves to a service's containers."""
    service = target.service
    return f"{TASKS_LABEL}.{dns_label(service.service)}.{service.project}.{ZONE_NAME}."


def _log_tag_handler(tag: str) -> Json:
    """Return the handler that adds the route and the upstream to the request log.

    In Caddy 2.6 the user id is the only field of that log that a route can set.
    """
    return {
        "handler": "map",
        "source": "-",
        "destinations": ["{http.auth.user.id}"],
        "mappings": [{"input": "-", "outputs": [f"{tag} {_UPSTREAM_LOG_PLACEHOLDERS}"]}],
    }


def _proxy_route(target: IngressTarget, proxy: _ProxySettings) -> Json:
    """Return the route to one service, with a handler of its own."""
    route, service = target.route, target.service
    cookie = f"replica-{service.project}-{service.service}"
    policy = {"policy": "cookie", "name": cookie} if route.sticky else {"policy": "random"}
    handler = _proxy_handler(_upstream_dns_name(target), str(route.port), target.vip, policy, proxy)
    if route.grpc:
        handler["transport"]["versions"] = ["h2c", "2"]
    if route.timeout_s:
        handler["transport"]["response_header_timeout"] = _format_duration(route.timeout_s)
    handlers = [
        _log_tag_handler(route_log_tag(target)),
        *_build_middleware_handlers(route),
        handler,
    ]
    return {"match": [_build_route_matcher(route)], "handle": handlers, "terminal": True}


def _proxy_handler(name: str, port: str, vip: str, policy: Json, proxy: _ProxySettings) -> Json:
    """Return the handler that proxies requests to the containers that a name resolves to."""
    return {
        "handler": "reverse_proxy",
        "dynamic_upstreams": {
            "source": "a",
            "name": name,
            "port": port,
            "refresh": f"{proxy.dns_refresh_ms}ms",
            "resolver": {"addresses": [proxy.resolver_address]},
            "dial_timeout": f"{DIAL_TIMEOUT_S}s",
        },
        "load_balancing": {
            "selection_policy": policy,
            "try_duration": f"{UPSTREAM_RETRY_DURATION_S}s",
            "try_interval": "100ms",
        },
        "transport": {
            "protocol": "http",
            "dial_timeout": f"{DIAL_TIMEOUT_S}s",
            "keep_alive": {
                "idle_timeout": f"{IDLE_TIMEOUT_S}s",
                "max_idle_conns_per_host": IDLE_CONNECTIONS_MAX,
                "probe_interval": "30s",
            },
        },
        **({"upstreams": [{"dial": f"{vip}:{port}"}]} if vip else {}),
        **(
            {"stream_close_delay": f"{STREAM_CLOSE_DELAY_H}h"}
            if proxy.keeps_streams_on_reload
            else {}
        ),
    }
