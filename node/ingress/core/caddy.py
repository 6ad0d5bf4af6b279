"""Makes the configuration of Caddy, 2.6 or later, from what the leader says of routes.

It has no endpoints: the proxy asks the node's name server for them, again and again. So it follows
them while the daemon and the leader are away, and is not loaded again when a container starts or
stops, which would end connections of clients. While the name server does not answer, requests go to
the service's own address.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from dray.ingress import REQUESTS, SOCKET
from dray.model import IngressRoute, IngressScheme
from dray.names import dns_label
from dray.node.dns.core.names import TASKS, ZONE
from dray.node.ingress.core.requests import SAMPLE_EVERY, SAMPLED_FROM, route_tag
from dray.node_messages import IngressConfig, IngressTarget

__all__ = ["HOST_HEADER", "caddy_config"]

Json: TypeAlias = dict[str, Any]

HOST_HEADER: Final = "dray"  # of the daemon's requests to the proxy
# How old the proxy's knowledge of endpoints may be. Containers that are stopped take requests for a
# second longer, as long as DNS answers hold. Every look holds up all requests for a moment, so with
# hundreds of routes there are fewer.
REFRESH_MIN_MS: Final = 250
REFRESH_MAX_MS: Final = 1_000
# Less than servers leave an unused connection open (5 s in Node.js): a request never meets its end.
IDLE_S: Final = 2
IDLE_MAX: Final = 32  # to one container; where an idle time is given, Caddy keeps two
DIAL_S: Final = 1
STREAMS_H: Final = 24  # how long a WebSocket outlives the routes that it came by
SHARED_FROM: Final = 100  # routes without options, on one port
TRY_S: Final = 10  # as long as no container accepts a connection, such as between two of a kind
_ACCESS: Final = "http.log.access"  # what Caddy calls its log of requests
# The latency, which is empty without a response; the gRPC status, if there is one; who was asked.
_UPSTREAM: Final = (
    "{http.reverse_proxy.upstream.latency} "
    "{http.response.header.Grpc-Status}{http.response.header.Trailer:Grpc-Status} "
    "{http.reverse_proxy.upstream.hostport}"
)
CHALLENGE: Final = r"^/\.well-known/acme-challenge/([A-Za-z0-9_-]+)$"


@dataclass(frozen=True, slots=True)
class _ProxySettings:
    """What all handlers of proxies have in common."""

    resolver: str
    refresh_ms: int
    keeps_streams: bool


def caddy_config(
    told: IngressConfig, folder: str, resolver: str, *, keeps_streams: bool = False
) -> Json:
    """Return what the proxy of a node is to do.

    Args:
        told: What the leader says.
        folder: Where the proxy's socket is, as it sees it.
        resolver: Address of the node's name server.
        keeps_streams: WebSockets outlive a change of routes. Caddy 2.6 refuses that.
    """
    refresh_ms = min(max(REFRESH_MIN_MS, len(told.targets)), REFRESH_MAX_MS)
    proxy = _ProxySettings(resolver, refresh_ms, keeps_streams)
    https = _sorted(each for each in told.targets if each.route.scheme is IngressScheme.HTTPS)
    http = _sorted(each for each in told.targets if each.route.scheme is IngressScheme.HTTP)
    names = sorted({host for each in https for host in each.route.hosts})
    challenges = [_challenges(names, told.thumbprint)] if names and told.thumbprint else []
    to_https = [_sent_to(names, "https://{http.request.host}")] if names else []
    in_clear = _routed(http, [*challenges, *_redirects(http, "http")], to_https, proxy)
    over_tls = _routed(https, _redirects(https, "https"), [], proxy)
    # Caddy is to get no certificates by itself.
    common: Json = {"automatic_https": {"disable": True}, "logs": {}}
    servers = {
        "http": {"listen": [":80"], "routes": in_clear, **common},
        "https": {
            "listen": [":443"],
            "routes": over_tls,
            "tls_connection_policies": [{}],
            **common,
        },
    }
    pairs = [
        {"certificate": each.chain.decode(), "key": each.private_key.decode()}
        for each in told.certificates
    ]
    # Certificates name servers that Caddy would ask about each of them before it serves anybody.
    tls: Json = {"certificates": {"load_pem": pairs}, "disable_ocsp_stapling": True}
    return {
        "admin": {
            "listen": f"unix/{folder}/{SOCKET}",
            "origins": [HOST_HEADER],
            "config": {"persist": False},
        },
        "logging": {"logs": _logs(folder, has_access_log=told.has_access_log)},
        "apps": {"http": {"servers": servers}, "tls": tls},
    }


def _logs(folder: str, *, has_access_log: bool) -> Json:
    """Return the proxy's logs: what the daemon counts; if asked for all requests; other warnings.

    Caddy 2.6 writes each request out for every log that has anything of its server, be it only
    errors. That costs a tenth of the whole request: only the log that is counted is always there,
    and a filter drops the text of the request.
    """
    counted = {
        "level": "INFO",
        "include": [_ACCESS],
        "encoder": _without("request", "resp_headers", "size", "bytes_read"),
        "sampling": {"interval": 10**9, "first": SAMPLED_FROM, "thereafter": SAMPLE_EVERY},
        "writer": {
            "output": "file",
            "filename": f"{folder}/{REQUESTS}",
            "roll_size_mb": 1,
            "roll_keep": 1,
            "roll_gzip": False,
        },
    }
    logs: Json = {"default": {"level": "WARN", "exclude": ["http"]}, "requests": counted}
    if has_access_log:
        logs["access"] = {"level": "INFO", "include": ["http.log"], "writer": {"output": "stdout"}}
    return logs


def _without(*fields: str) -> Json:
    """Return how lines of a log are written without these fields."""
    dropped = {each: {"filter": "delete"} for each in fields}
    return {"format": "filter", "wrap": {"format": "json"}, "fields": dropped}


def _sorted(targets: Iterable[IngressTarget]) -> list[IngressTarget]:
    """Return targets in the order in which they are tried: exact names first, and longer paths."""
    return sorted(
        targets,
        key=lambda each: (each.route.host[0] == "*", each.route.host, -len(each.route.path)),
    )


def _challenges(names: list[str], thumbprint: str) -> Json:
    """Return the route that proves to an ACME server that the cluster has these names."""
    answer = {
        "handler": "static_response",
        "headers": {"Content-Type": ["text/plain"]},
        "body": f"{{http.regexp.acme.1}}.{thumbprint}",
    }
    pattern = {"name": "acme", "pattern": CHALLENGE}
    return {
        "match": [{"host": names, "path_regexp": pattern}],
        "handle": [answer],
        "terminal": True,
    }


def _redirects(targets: Iterable[IngressTarget], scheme: str) -> list[Json]:
    """Return the routes of names that only lead to others."""
    routes = (each.route for each in targets if each.route.redirect_from)
    return [_sent_to([*each.redirect_from], f"{scheme}://{each.host}") for each in routes]


def _sent_to(names: list[str], where: str) -> Json:
    """Return the route that sends clients elsewhere, for the same path and query."""
    answer = {
        "handler": "static_response",
        "status_code": 308,
        "headers": {"Location": [f"{where}{{http.request.uri}}"]},
    }
    return {"match": [{"host": names}], "handle": [answer], "terminal": True}


def _options(route: IngressRoute) -> list[Json]:
    """Return what is done to requests and answers around the service."""
    found: list[Json] = []
    if route.headers:
        values = {name: [value] for name, value in route.headers}
        found.append({"handler": "headers", "response": {"set": values, "deferred": True}})
    if route.users:
        accounts = [
            {"username": name, "password": base64.b64encode(password.encode()).decode()}
            for name, password in route.users
        ]
        basic = {"hash": {"algorithm": "bcrypt"}, "accounts": accounts, "hash_cache": {}}
        found.append({"handler": "authentication", "providers": {"http_basic": basic}})
    if route.body_bytes_max:
        found.append({"handler": "request_body", "max_size": route.body_bytes_max})
    if route.compress:
        encodings: Json = {"zstd": {}, "gzip": {}}
        found.append({"handler": "encode", "encodings": encodings, "prefer": [*encodings]})
    if route.strip_path and route.path:
        found.append({"handler": "rewrite", "strip_path_prefix": route.path})
    return found


def _duration(time_s: float) -> str:
    """Return a time as Caddy reads it, which knows no exponents."""
    return f"{math.ceil(time_s * 1_000)}ms"


def _routed(
    targets: list[IngressTarget], before: list[Json], after: list[Json], proxy: _ProxySettings
) -> list[Json]:
    """Return a server's routes, of which the first that matches counts.

    A proxy's handler costs Caddy half a millisecond at each change of any route. Where there are
    many, those without options share one: they set variables, and what comes last reads them.
    """
    plain = [each for each in targets if each.vip and not _has_options(each.route)]
    shared = set(map(id, plain if len(plain) >= SHARED_FROM else ()))
    found = [*before]
    for each in targets:
        if id(each) in shared:
            values = {"to": _name(each), "port": str(each.route.port), "vip": each.vip}
            values["tag"] = route_tag(each)
            found.append({"match": [_match(each.route)], "handle": [{"handler": "vars", **values}]})
        else:
            found.append(_proxied(each, proxy))
    found += [*after, {"handle": [{"handler": "static_response", "status_code": 404}]}]
    if shared:
        for item in found:
            item["group"] = "route"  # the first one counts, also where it passes requests on
        name, port, vip = (f"{{http.vars.{each}}}" for each in ("to", "port", "vip"))
        random = {"policy": "random"}
        found.append(
            {"handle": [_tag("{http.vars.tag}"), _handler(name, port, vip, random, proxy)]}
        )
    return found


def _has_options(route: IngressRoute) -> bool:
    """Return whether a route has a handler of its own."""
    return bool(_options(route) or route.sticky or route.grpc or route.timeout_s)


def _match(route: IngressRoute) -> Json:
    match: Json = {"host": [route.host]}
    if route.path:
        match["path"] = [route.path, f"{route.path}/*"]
    return match


def _name(target: IngressTarget) -> str:
    """Return what the name server is asked for a service's containers."""
    service = target.service
    return f"{TASKS}.{dns_label(service.service)}.{service.project}.{ZONE}."


def _tag(tag: str) -> Json:
    """Return the handler that names the route and who answered in the log of requests.

    That log has no other field that a route may fill in Caddy 2.6.
    """
    return {
        "handler": "map",
        "source": "-",
        "destinations": ["{http.auth.user.id}"],
        "mappings": [{"input": "-", "outputs": [f"{tag} {_UPSTREAM}"]}],
    }


def _proxied(target: IngressTarget, proxy: _ProxySettings) -> Json:
    """Return the route to one service, with a handler of its own."""
    route, service = target.route, target.service
    cookie = f"replica-{service.project}-{service.service}"
    policy = {"policy": "cookie", "name": cookie} if route.sticky else {"policy": "random"}
    handler = _handler(_name(target), str(route.port), target.vip, policy, proxy)
    if route.grpc:
        handler["transport"]["versions"] = ["h2c", "2"]
    if route.timeout_s:
        handler["transport"]["response_header_timeout"] = _duration(route.timeout_s)
    handlers = [_tag(route_tag(target)), *_options(route), handler]
    return {"match": [_match(route)], "handle": handlers, "terminal": True}


def _handler(name: str, port: str, vip: str, policy: Json, proxy: _ProxySettings) -> Json:
    """Return the handler that passes requests to the containers that a name stands for."""
    return {
        "handler": "reverse_proxy",
        "dynamic_upstreams": {
            "source": "a",
            "name": name,
            "port": port,
            "refresh": f"{proxy.refresh_ms}ms",
            "resolver": {"addresses": [proxy.resolver]},
            "dial_timeout": f"{DIAL_S}s",
        },
        "load_balancing": {
            "selection_policy": policy,
            "try_duration": f"{TRY_S}s",
            "try_interval": "100ms",
        },
        "transport": {
            "protocol": "http",
            "dial_timeout": f"{DIAL_S}s",
            "keep_alive": {
                "idle_timeout": f"{IDLE_S}s",
                "max_idle_conns_per_host": IDLE_MAX,
                "probe_interval": "30s",
            },
        },
        **({"upstreams": [{"dial": f"{vip}:{port}"}]} if vip else {}),
        **({"stream_close_delay": f"{STREAMS_H}h"} if proxy.keeps_streams else {}),
    }
