"""Validates a route's address list and forward authentication."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sequence
from typing import Final

from dray.cluster.route_locks import is_locked
from dray.compose.schema.xdray_keys import LIST_LENGTH_MAX
from dray.model import ForwardAuth, IngressRoute

_PORT_MAX: Final = 65_535
_NETWORK_PATTERN: Final = re.compile(r"[0-9A-Fa-f:.]{2,45}(/(0|[1-9][0-9]{0,2}))?")
_SERVICE_PATTERN: Final = re.compile(r"([a-z0-9][a-z0-9_-]{0,62}/)?[A-Za-z0-9._-]{1,128}")
# Without braces, which the proxy would expand.
_AUTH_PATH_PATTERN: Final = re.compile(
    r"(/([A-Za-z0-9._~!$&'()*+,;=:@/?-]|%[0-9A-Fa-f]{2}){0,1024})?"
)
_HEADER_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9-]{1,64}")
_PROXY_HEADER_PATTERN: Final = re.compile(
    "host|connection|upgrade|te|trailer|transfer-encoding|content-length"
    "|x-forwarded-(for|host|proto|method|uri)",
    re.IGNORECASE,
)


def find_restriction_problem(route: IngressRoute) -> tuple[str, str] | None:
    """Return the message and hint for a route's invalid `allow` or `forward_auth`, or None."""
    if is_locked(route):
        return (
            f"an earlier release of dray has dropped allow or forward_auth of {route.url}",
            "upgrade this client and the cluster, then run `dray up`",
        )
    is_plain_path = not {"%", ";"} & set(route.path) and "./" not in f"{route.path}/"
    if route.is_closed and not is_plain_path:
        return (
            f"servers read {route.path!r} in different ways, so it cannot be closed",
            "close a path without % or ;, and with no dot at the end of a segment",
        )
    auth = route.forward_auth
    return find_allow_problem(route.allow) or (find_auth_problem(auth) if auth else None)


def find_allow_problem(networks: Sequence[str]) -> tuple[str, str] | None:
    """Return the message and hint for an invalid address list, or None."""
    if len(networks) > LIST_LENGTH_MAX:
        return f"allow has {len(networks)} entries; the limit is {LIST_LENGTH_MAX}", "use ranges"
    return next(filter(None, map(find_network_problem, networks)), None)


def find_network_problem(text: str) -> tuple[str, str] | None:
    """Return the message and hint for an invalid entry of an address list, or None."""
    try:
        entry = ipaddress.ip_interface(text) if _NETWORK_PATTERN.fullmatch(text) else None
    except ValueError:
        entry = None
    if entry is None:
        hint = "write it like 192.0.2.7, 192.0.2.0/24 or 2001:db8::/32"
        return f"{text[:60]!r} is not an IP address or range", hint
    if isinstance(entry, ipaddress.IPv6Interface) and entry.ipv4_mapped:
        return f"{text} would match no client", "write it as an IPv4 address"
    if entry.ip != entry.network.network_address:
        hint = f"write {entry.ip} for one address, or {entry.network} for the range"
        return f"{text} is not the start of its range", hint
    return None


def find_auth_problem(auth: ForwardAuth) -> tuple[str, str] | None:
    """Return the message and hint for an invalid `forward_auth`, or None."""
    if _SERVICE_PATTERN.fullmatch(auth.service) is None:
        return f"{auth.service[:80]!r} is not a service", "write auth or sso/auth"
    if not 1 <= auth.port <= _PORT_MAX:
        return f"{auth.port} is not a port", f"write a port from 1 to {_PORT_MAX}"
    if _AUTH_PATH_PATTERN.fullmatch(auth.path) is None:
        return f"{auth.path[:80]!r} is not a path", "write it as /oauth2/auth"
    if len(auth.headers) > LIST_LENGTH_MAX:
        return f"has {len(auth.headers)} headers; the limit is {LIST_LENGTH_MAX}", ""
    for name in auth.headers:
        if _HEADER_NAME_PATTERN.fullmatch(name) is None:
            hint = "write it with letters, digits and hyphens"
            return f"{name[:80]!r} is not a header", hint
        if _PROXY_HEADER_PATTERN.fullmatch(name):
            return f"the proxy sets the header {name} itself", "remove it"
    return None
