"""Generates the JSON configuration for Caddy 2.6 or later from the leader's ingress routes.

The configuration lists no endpoints: the proxy keeps resolving them through the node's DNS server.
So it follows them while the daemon and the leader are down, and needs no reload, which would close
client connections, when a container starts or stops. While DNS does not respond, requests go to the
service's VIP.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
from collections.abc import Iterable, Sequence
from typing import Final
from urllib.parse import unquote

from dray.cluster.ingress import REQUESTS, SOCKET
from dray.cluster.node_messages import IngressCertificate, IngressConfig, IngressTarget
from dray.cluster.route_locks import is_restricted
from dray.cluster.web import WEB_SERVICE, WEB_SOCKET
from dray.cluster.webhooks import WEBHOOK_SERVICE, WEBHOOK_SOCKET
from dray.model import IngressRoute, IngressScheme
from dray.node.features.ingress.core.requests import (
    SAMPLE_EVERY_NTH,
    SAMPLING_THRESHOLD_PER_S,
    build_log_tag_handler,
    route_log_tag,
)
from dray.node.features.ingress.core.restrictions import (
    build_dot_segment_routes,
    build_guard_handlers,
    build_visitor_routes,
    collect_identity_headers,
    match_path_loosely,
)
from dray.node.features.ingress.core.unavailable import build_unavailable_handler
from dray.node.features.ingress.core.upstreams import (
    CLIENT_SCHEME,
    DIRECT_HEADERS,
    FORWARDED_HEADERS,
    MATCH_CLIENT_USES_HTTPS,
    Json,
    ProxySettings,
    Upstream,
    build_client_routes,
    build_forgery_routes,
    build_proxy_handler,
    build_server_options,
    format_dns_name,
)

ADMIN_HOST_HEADER: Final = "dray"  # of the daemon's requests to the proxy
DRY_RUN_ADDRESS: Final = "dry-run:none"
ERROR_CHARS_MAX: Final = 300
# The proxy's DNS refresh interval. Stopping containers accept requests for one more second, the DNS
# TTL. Each refresh briefly blocks all requests, so with hundreds of routes it is longer.
DNS_REFRESH_MIN_MS: Final = 250
DNS_REFRESH_MAX_MS: Final = 1_000
SHARED_HANDLER_ROUTES_MIN: Final = 100  # routes without options, on one port, that share a handler
DEFAULT_WAIT_S: Final = 10  # for a container, where the leader names no time
_JSON_INTEGER_MAX: Final = 2**53  # Caddy reads its configuration's numbers as floats
_SAME_HOST_BY_HTTPS: Final = "https://{http.request.host}"
_ACCESS_LOGGER_NAME: Final = "http.log.access"  # Caddy's name for its access log
# The latency (empty without a response), the gRPC status if any, and the upstream address.
_UPSTREAM_LOG_PLACEHOLDERS: Final = (
    "{http.reverse_proxy.upstream.latency} "
    "{http.response.header.Grpc-Status}{http.response.header.Trailer:Grpc-Status} "
    "{http.reverse_proxy.upstream.hostport}"
)
ACME_CHALLENGE_PATH: Final = r"^/\.well-known/acme-challenge/([A-Za-z0-9_-]+)$"


def build_caddy_config(
    config: IngressConfig, directory: str, resolver: str, *, is_recent: bool = False
) -> Json:
    """Return the Caddy configuration of a node's proxy.

    Args:
        directory: The directory of the proxy's admin socket, as the proxy sees it.
        resolver: Address of the node's DNS server.
        is_recent: Use options of Caddy 2.8, which older versions reject: keep WebSockets open
            across reloads, and find the client behind a chain of trusted proxies.
    """
    refresh_ms = min(max(DNS_REFRESH_MIN_MS, len(config.targets)), DNS_REFRESH_MAX_MS)
    request_headers = FORWARDED_HEADERS if config.trusted_proxies else DIRECT_HEADERS
    proxy = ProxySettings(
        resolver,
        refresh_ms,
        is_recent,
        request_headers,
        {
            WEB_SERVICE: f"{directory}/{WEB_SOCKET}",
            WEBHOOK_SERVICE: f"{directory}/{WEBHOOK_SOCKET}",
        },
        config.kept_headers,
        collect_identity_headers(config.targets),
    )
    client_routes = build_forgery_routes(config.trusted_proxies)
    client_routes += build_client_routes(config.trusted_proxies, is_recent=is_recent)
    client_routes += build_visitor_routes(config)
    # Caddy must not obtain certificates itself.
    common: Json = {"automatic_https": {"disable": True}, "logs": {}}
    servers = {
        "http": {
            "listen": [":80"],
            "routes": [*client_routes, *_build_port_80_routes(config, proxy)],
            **build_server_options(config, has_tls=False, is_recent=is_recent),
            **common,
        },
        "https": {
            "listen": [":443"],
            "routes": [*client_routes, *_build_port_443_routes(config, proxy)],
            "tls_connection_policies": _build_tls_policies(config.certificates),
            **build_server_options(config, has_tls=True, is_recent=is_recent),
            **common,
        },
    }
    certificate_pairs = [
        {
            "certificate": certificate.chain.decode(),
            "key": certificate.private_key.decode(),
            "tags": [_compute_tag(certificate)],
        }
        for certificate in config.certificates
    ]
    # With OCSP stapling Caddy would query a server for each certificate before serving.
    tls: Json = {"certificates": {"load_pem": certificate_pairs}, "disable_ocsp_stapling": True}
    return {
        "admin": {
            "listen": f"unix/{directory}/{SOCKET}",
            "origins": [ADMIN_HOST_HEADER],
            "config": {"persist": False},
        },
        "logging": {"logs": _build_logging_config(directory, has_access_log=config.has_access_log)},
        "apps": {"http": {"servers": servers}, "tls": tls},
    }


def build_dry_run_config(config: IngressConfig, directory: str, resolver: str) -> Json:
    """Return a configuration that Caddy checks but never serves; its admin API has no dry run.

    Caddy validates listener addresses after it has set up all routes and certificates. So an error
    about `DRY_RUN_ADDRESS` means that it accepts these.
    """
    result = build_caddy_config(config, directory, resolver)
    server = {"listen": [DRY_RUN_ADDRESS], "automatic_https": {"disable": True}}
    result["apps"]["http"]["servers"]["dry-run"] = server
    return result


def summarize_load_error(response: str) -> str:
    """Return the end of Caddy's error: the cause follows a long chain of module names."""
    with contextlib.suppress(ValueError, KeyError, TypeError):  # not JSON, so it is plain text
        response = str(json.loads(response)["error"])
    return response.rpartition(": provision ")[2].strip()[-ERROR_CHARS_MAX:]


def _build_tls_policies(certificates: Sequence[IngressCertificate]) -> list[Json]:
    """Return the policies that give each host name its own certificate; the first match wins.

    Caddy alone would choose any that lists the name, and a project's own can list any name.
    """
    policies: list[Json] = [
        {
            "match": {"sni": [certificate.host]},
            "certificate_selection": {"any_tag": [_compute_tag(certificate)]},
        }
        for certificate in sorted(certificates, key=lambda entry: entry.host.startswith("*"))
        if certificate.host
    ]
    return policies or [{}]


def _compute_tag(certificate: IngressCertificate) -> str:
    """Return a tag by content: Caddy keeps one copy of a certificate that several names use."""
    return hashlib.sha256(certificate.chain).hexdigest()


def _build_port_443_routes(config: IngressConfig, proxy: ProxySettings) -> list[Json]:
    targets = _select_targets(config, IngressScheme.HTTPS)
    return _build_routes(targets, _build_redirect_routes(targets, "https"), [], proxy)


def _build_port_80_routes(config: IngressConfig, proxy: ProxySettings) -> list[Json]:
    """Return the routes of port 80: ACME challenges, HTTP routes, and the redirect to HTTPS.

    A trusted proxy that ends TLS sends HTTPS requests here too. They are served, since redirecting
    them would loop.
    """
    http = _select_targets(config, IngressScheme.HTTP)
    https = _select_targets(config, IngressScheme.HTTPS)
    names = sorted({host for target in https for host in target.route.hosts})
    challenges = [_acme_route(names, config.thumbprint)] if names and config.thumbprint else []
    uses_http = {"not": [MATCH_CLIENT_USES_HTTPS]} if config.trusted_proxies else {}
    # Ahead of the HTTP routes: a project's wildcard must not answer for the dashboard's name.
    if web_names := [target.route.host for target in https if target.service == WEB_SERVICE]:
        challenges.append(_redirect_route(web_names, _SAME_HOST_BY_HTTPS, uses_http))
    if not config.trusted_proxies:
        to_https = [_redirect_route(names, _SAME_HOST_BY_HTTPS, {})] if names else []
        before = [*challenges, *_build_redirect_routes(http, "http")]
        return _build_routes(http, before, to_https, proxy)
    to_https = [_redirect_route(names, _SAME_HOST_BY_HTTPS, uses_http)] if names else []
    before = [
        *challenges,
        *_build_redirect_routes(https, "https", MATCH_CLIENT_USES_HTTPS),
        *_build_redirect_routes(http, CLIENT_SCHEME),
    ]
    targets = _sort_targets([*https, *http])
    return _build_routes(targets, before, to_https, proxy, MATCH_CLIENT_USES_HTTPS)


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
        },
    }
    logs: Json = {"default": {"level": "WARN", "exclude": ["http"]}, "requests": metrics_log}
    if has_access_log:
        logs["access"] = {
            "level": "INFO",
            "include": ["http.log"],
            "writer": {"output": "stdout"},
            # Caddy hides cookies and `Authorization`. A WebSocket has its token in this header.
            "encoder": _log_encoder_without_fields("request>headers>Sec-Websocket-Protocol"),
        }
    return logs


def _log_encoder_without_fields(*fields: str) -> Json:
    """Return a log encoder that omits these fields."""
    dropped = {name: {"filter": "delete"} for name in fields}
    return {"format": "filter", "wrap": {"format": "json"}, "fields": dropped}


def _select_targets(config: IngressConfig, scheme: IngressScheme) -> list[IngressTarget]:
    return _sort_targets(target for target in config.targets if target.route.scheme is scheme)


def _sort_targets(targets: Iterable[IngressTarget]) -> list[IngressTarget]:
    """Return targets in the order in which they are tried: exact names first, and longer paths."""
    return sorted(
        targets,
        key=lambda target: (
            target.route.host[0] == "*",
            target.route.host,
            -len(unquote(target.route.path)),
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


def _build_redirect_routes(
    targets: Iterable[IngressTarget], scheme: str, condition: Json | None = None
) -> list[Json]:
    """Return the redirect routes for `redirect_from` host names."""
    return [
        _redirect_route(names, f"{scheme}://{route.host}", condition or {})
        for route in (target.route for target in targets)
        for is_wildcard in (False, True)
        if (names := [name for name in route.redirect_from if (name[0] == "*") is is_wildcard])
    ]


def _redirect_route(names: list[str], target_url: str, condition: Json) -> Json:
    """Return a route that redirects these hosts, keeping the path and query."""
    response = {
        "handler": "static_response",
        "status_code": 308,
        "headers": {"Location": [f"{target_url}{{http.request.uri}}"]},
    }
    return {"match": [{"host": names, **condition}], "handle": [response], "terminal": True}


def _build_middleware_handlers(route: IngressRoute) -> list[Json]:
    """Return the middleware handlers for a route's options."""
    handlers: list[Json] = []
    if route.headers:
        values = {name: [value] for name, value in route.headers}
        handlers.append({"handler": "headers", "response": {"set": values, "deferred": True}})
    if route.users:
        accounts = [{"username": name, "password": password} for name, password in route.users]
        basic = {"hash": {"algorithm": "bcrypt"}, "accounts": accounts, "hash_cache": {}}
        handlers.append({"handler": "authentication", "providers": {"http_basic": basic}})
    if route.body_bytes_max:
        size_bytes = min(route.body_bytes_max, _JSON_INTEGER_MAX)
        handlers.append({"handler": "request_body", "max_size": size_bytes})
    if route.compress:
        encodings: Json = {"zstd": {}, "gzip": {}}
        handlers.append({"handler": "encode", "encodings": encodings, "prefer": [*encodings]})
    if route.strip_path and route.path:
        handlers.append({"handler": "rewrite", "strip_path_prefix": route.path})
    return handlers


def _build_routes(
    targets: list[IngressTarget],
    before: list[Json],
    after: list[Json],
    proxy: ProxySettings,
    https_condition: Json | None = None,
) -> list[Json]:
    """Return a server's routes; the first match wins.

    Each proxy handler adds a millisecond to every reload. With many routes, those without options
    share one handler per waiting time: they set variables, which the last routes read.
    """
    optionless = [
        target for target in targets if target.vip and not _needs_own_handler(target, proxy)
    ]
    shared = optionless if len(optionless) >= SHARED_HANDLER_ROUTES_MIN else []
    shared_ids = set(map(id, shared))
    routes = [*before, *build_dot_segment_routes(targets)]
    for target in targets:
        matchers = _build_route_matchers(target.route)
        if https_condition and target.route.scheme is IngressScheme.HTTPS:
            matchers = [matcher | https_condition for matcher in matchers]
        if id(target) in shared_ids:
            routes.append({"match": matchers, "handle": [_build_variables_handler(target)]})
        else:
            handlers = [*build_guard_handlers(target, proxy), *_build_own_handlers(target, proxy)]
            routes.append({"match": matchers, "handle": handlers, "terminal": True})
    # A wildcard redirect takes no requests from an exact name.
    routes.sort(key=lambda item: all(name[0] == "*" for name in item["match"][0]["host"]))
    routes += [*after, {"handle": [{"handler": "static_response", "status_code": 404}]}]
    if shared:
        for item in routes:
            item["group"] = "route"  # the first one counts, also where it passes requests on
    waits_s = sorted({target.wait_s or DEFAULT_WAIT_S for target in shared})
    return [*routes, *(_build_shared_route(wait_s, proxy) for wait_s in waits_s)]


def _build_variables_handler(target: IngressTarget) -> Json:
    """Return the handler that sets the variables which a shared route reads."""
    return {
        "handler": "vars",
        "to": format_dns_name(target.service),
        "port": str(target.route.port),
        "vip": target.vip,
        "wait": str(target.wait_s or DEFAULT_WAIT_S),
        "tag": route_log_tag(target),
    }


def _build_shared_route(wait_s: int, proxy: ProxySettings) -> Json:
    upstream = Upstream("{http.vars.to}", "{http.vars.port}", "{http.vars.vip}", wait_s)
    return {
        "match": [{"vars": {"wait": [str(wait_s)]}}],
        "handle": [_log_tag_handler("{http.vars.tag}"), build_proxy_handler(upstream, proxy)],
    }


def _needs_own_handler(target: IngressTarget, proxy: ProxySettings) -> bool:
    route = target.route
    if route.is_closed or target.service in proxy.identity_headers:
        return True
    options = (route.sticky, route.grpc, route.timeout_s, route.unavailable_page)
    return target.is_stopped or any(options) or bool(_build_middleware_handlers(route))


def _build_route_matchers(route: IngressRoute) -> list[Json]:
    """Return the matchers of a route; one of them must hold."""
    if not route.path:
        return [{"host": [route.host]}]
    exact: Json = {"path": [route.path, f"{route.path}/*"]}
    paths = [exact, match_path_loosely(route.path)] if is_restricted(route) else [exact]
    return [{"host": [route.host], **path} for path in paths]


def _log_tag_handler(tag: str) -> Json:
    """Return the handler that adds the route and the upstream to the request log."""
    return build_log_tag_handler(f"{tag} {_UPSTREAM_LOG_PLACEHOLDERS}")


def _build_own_handlers(target: IngressTarget, proxy: ProxySettings) -> list[Json]:
    """Return the handlers of a route that shares none."""
    route, service = target.route, target.service
    if target.is_stopped:  # without the log tag: maintenance is not counted as failure
        page = build_unavailable_handler(route.unavailable_page)
        return [*_build_middleware_handlers(route), page]
    upstream = Upstream(
        format_dns_name(target.service),
        str(route.port),
        target.vip,
        target.wait_s or DEFAULT_WAIT_S,
        sticky_cookie=f"replica-{service.project}-{service.service}" if route.sticky else "",
        is_grpc=route.grpc,
        response_timeout_s=route.timeout_s,
        socket_path=proxy.socket_paths.get(service, ""),
        unavailable_page=route.unavailable_page,
    )
    return [
        _log_tag_handler(route_log_tag(target)),
        *_build_middleware_handlers(route),
        build_proxy_handler(upstream, proxy),
    ]
