"""Builds the parts of Caddy's configuration that recover a client's address and scheme.

Behind a load balancer or CDN, they come from the PROXY protocol, or from the `X-Forwarded-` headers
of trusted proxies. Those append to what the client sent, so the headers are read from the right,
and services get one value in each: the same as without a balancer.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dray.cluster.node_messages import IngressConfig
from dray.node.features.ingress.core.upstreams import Json

__all__ = [
    "CLIENT_SCHEME",
    "FORWARDED_HEADERS",
    "MATCH_CLIENT_USES_HTTPS",
    "build_client_routes",
    "build_server_options",
]

CLIENT_SCHEME: Final = "{http.vars.scheme}"
MATCH_CLIENT_USES_HTTPS: Final[Json] = {"vars": {"scheme": ["https"]}}
FORWARDED_HEADERS: Final[Mapping[str, str]] = {
    "X-Forwarded-For": "{http.vars.client}",
    "X-Forwarded-Proto": CLIENT_SCHEME,
    # Balancers pass a client's X-Forwarded-Host on unchanged; routing needs the right Host anyway.
    "X-Forwarded-Host": "{http.request.hostport}",
}
PROXY_HEADER_TIMEOUT_S: Final = 5

# The last item of a list: IPv4 or bracketed IPv6, either with an optional port, or bare IPv6.
_LAST_ADDRESS_PATTERN: Final = (
    r"(?:^|,)\s*(?:([0-9.]+)(?::\d+)?|\[([0-9A-Fa-f:.]+)\](?::\d+)?|([0-9A-Fa-f:.]+))\s*$"
)


def build_server_options(config: IngressConfig, *, has_tls: bool, is_recent: bool) -> Json:
    """Return a server's options for trusted proxies, the PROXY protocol and kept headers.

    Args:
        config: The ingress configuration from the leader.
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
