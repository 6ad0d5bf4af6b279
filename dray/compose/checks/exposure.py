"""Validates what a project exposes: ingress routes, ports on hosts, and `shared_with`."""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Final, NamedTuple
lazy from urllib.parse import unquote

from dray.compose.checks.closed_routes import find_restriction_problem
from dray.compose.schema.xdray_keys import LIST_LENGTH_MAX, RESOURCE_SECTIONS, X_DRAY_KEY
from dray.model import IngressRoute, IngressScheme, ProjectSpec, ServiceSpec

_PORT_MAX: Final = 65_535
_HOST_LENGTH_MAX: Final = 253  # RFC 1035
_DNS_LABEL_PATTERN: Final = "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
_HOST_NAME_PATTERN: Final = re.compile(rf"(\*\.)?{_DNS_LABEL_PATTERN}(\.{_DNS_LABEL_PATTERN})*")
_PATH_PREFIX_PATTERN: Final = re.compile(
    r"(/[A-Za-z0-9._~!$&'()+,;=:@%-]+)*"
)  # nothing that the proxy expands
_USER_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9._@+-]{1,64}")
# Each step of the cost doubles a proxy's time per password check: 14 takes a second.
_BCRYPT_HASH_PATTERN: Final = re.compile(r"\$2[aby]\$(0[4-9]|1[0-4])\$[./A-Za-z0-9]{53}")
_HEADER_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9-]{1,64}")
_HEADER_VALUE_PATTERN: Final = re.compile(r"[ -z|~]{0,4096}")  # ASCII without braces
_TIMEOUT_S_MAX: Final = 86_400.0
_PAGE_BYTES_MAX: Final = 32_768
_FILE_NAME_PATTERN: Final = re.compile(r"[^\s<]+\.html?")


_PROJECT_PATTERN: Final = re.compile(r"[a-z0-9_*?-]{1,63}")


class RouteConflict(NamedTuple):
    """A route that another service already has, or that one service has twice.

    Attributes:
        service: The service with the duplicate.
        route_index: Its place among the service's routes.
    """

    service: str
    route_index: int
    message: str


def find_route_conflicts(services: Iterable[tuple[str, ServiceSpec]]) -> Iterator[RouteConflict]:
    """Yield the routes that an earlier service has already.

    A service may have one host name and path in clear text and over TLS. Proxies match paths in
    any letter case.

    Args:
        services: Names, as messages have them, and services.
    """
    owners: dict[tuple[str, str], tuple[str, set[IngressScheme]]] = {}
    for name, service in services:
        for position, route in enumerate(service.dray.ingress):
            for host, path in route.claims:
                owner, schemes = owners.setdefault((host, unquote(path).lower()), (name, set()))
                if owner != name or route.scheme in schemes:
                    usage = (
                        "used twice by this service"
                        if owner == name
                        else f"already used by {owner}"
                    )
                    yield RouteConflict(name, position, f"{host}{path} is {usage}")
                schemes.add(route.scheme)


def route_problem(route: IngressRoute) -> tuple[str, str] | None:
    """Return the message and hint for an invalid route, or None if it is valid."""
    for host in route.hosts:
        is_host = _HOST_NAME_PATTERN.fullmatch(host) and len(host) <= _HOST_LENGTH_MAX
        if not is_host or host.rpartition(".")[2].isdecimal():
            hint = "" if host.isascii() else "write it in Punycode: xn--…"
            return f"{host!r} is not a host name", hint
    if not 1 <= route.port <= _PORT_MAX:
        return f"{route.port} is not a port", f"write a port from 1 to {_PORT_MAX}"
    if _PATH_PREFIX_PATTERN.fullmatch(route.path) is None:
        return f"{route.path!r} is not a path prefix", "write it as /shop/images"
    if route.certificate and route.scheme is not IngressScheme.HTTPS:
        return "a certificate needs https", "remove one of them"
    return (
        find_restriction_problem(route)
        or _route_option_problem(route)
        or find_pattern_problem(route.shared_with)
    )


def _route_option_problem(route: IngressRoute) -> tuple[str, str] | None:
    """Return the message and hint for a route's invalid option, or None.

    Caddy expands placeholders in braces, even to file contents, so no header may contain any.
    """
    if route.redirect_from and route.host[0] == "*":
        return "redirect_from needs one name to redirect to", "write the host without *."
    for name, password in route.users:
        if _USER_NAME_PATTERN.fullmatch(name) is None:
            return f"{name!r} is not a valid user name", ""
        if _BCRYPT_HASH_PATTERN.fullmatch(password) is None:
            hint = "create one with `htpasswd -nB NAME`, and write each $ as $$"
            return f"the password of {name} is not a bcrypt hash of cost 4 to 14", hint
    for name, value in route.headers:
        if (
            _HEADER_NAME_PATTERN.fullmatch(name) is None
            or _HEADER_VALUE_PATTERN.fullmatch(value) is None
        ):
            return f"{name!r} is not a header, or has an invalid value", ""
    if not (route.body_bytes_max >= 0 and 0 <= route.timeout_s <= _TIMEOUT_S_MAX):
        return "body_max or timeout is out of range", f"the maximum timeout is {_TIMEOUT_S_MAX:g} s"
    return _find_page_problem(route.unavailable_page)


def _find_page_problem(page: str) -> tuple[str, str] | None:
    if (size := len(page.encode(errors="replace"))) > _PAGE_BYTES_MAX:
        message = f"unavailable_page has {size} bytes; the limit is {_PAGE_BYTES_MAX}"
        return message, "load images and fonts from another host"
    if _FILE_NAME_PATTERN.fullmatch(page):
        return "unavailable_page takes HTML, not a file name", "write the page as a YAML block"
    return None


class PortListeners[T: Hashable]:
    """The listeners of one port, by address. A wildcard address conflicts with all others."""

    def __init__(self) -> None:
        """Start empty."""
        self._by_address: dict[str, dict[T, None]] = {}

    def add(self, address: str, listener: T) -> None:
        """Add a listener; an empty address is the wildcard."""
        self._by_address.setdefault(address, {})[listener] = None

    def find_conflicts(self, address: str) -> Iterator[T]:
        """Yield the listeners that conflict with an address."""
        if not address:
            return chain.from_iterable(self._by_address.values())
        return chain(self._by_address.get("", ()), self._by_address.get(address, ()))


def find_pattern_problem(patterns: Sequence[str]) -> tuple[str, str] | None:
    """Return the message and hint for an invalid list of project patterns, or None."""
    if len(patterns) > LIST_LENGTH_MAX:
        message = f"is shared with {len(patterns)} projects; the limit is {LIST_LENGTH_MAX}"
        return message, "use a pattern such as shop-*"
    for pattern in patterns:
        if _PROJECT_PATTERN.fullmatch(pattern) is None:
            return f"{pattern[:100]!r} is not a project name or pattern", "write shop or shop-*"
    return None


def find_sharing_problems(project: ProjectSpec) -> Iterator[tuple[tuple[str, ...], str, str]]:
    """Yield the path, message and hint of each resource with an invalid `shared_with`."""
    for section in RESOURCE_SECTIONS:
        for entry in getattr(project, section):
            path = (section, entry.key, X_DRAY_KEY, "shared_with")
            if entry.external and entry.shared_with:
                yield path, "cannot be combined with external", "set it in the owner's file"
            elif problem := find_pattern_problem(entry.shared_with):
                yield path, *problem
