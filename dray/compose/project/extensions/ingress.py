"""Converts ingress routes from `x-dray.ingress` and from Uncloud's `x-ports`.

`shop.example.com:8000/https` is a route, `53:5353/udp@host` a port of the nodes that run the
service.
"""

from __future__ import annotations

import re
from typing import Final

from dray.compose.canonical.short_syntax import is_address
from dray.compose.project.reader import ConfigCursor
from dray.compose.schema.xdray_keys import KEY
from dray.model import IngressRoute, IngressScheme, PortProtocol, PublishedPort, PublishMode

__all__ = ["UNCLOUD_KEY", "host_ports", "route_places", "routes"]

UNCLOUD_KEY: Final = "x-ports"
_HOST_PORT_SUFFIX: Final = "@host"
_PORT_MAX: Final = 65_535
_SHORT_ROUTE_PATTERN: Final = re.compile(
    r"((?P<host>[^:/]*):)?(?P<port>[0-9]{1,5})(/(?P<scheme>[a-z]+))?"
)
_HOST_PORT_PATTERN: Final = re.compile(
    r"((?P<ip>[0-9.]+):)?(?P<published>[0-9]{1,5}):(?P<port>[0-9]{1,5})(/(?P<protocol>tcp|udp))?"
)
_SCHEMES: Final = {
    "": IngressScheme.HTTPS,
    "https": IngressScheme.HTTPS,
    "http": IngressScheme.HTTP,
}
_USE_PORTS_HINT: Final = "publish it under `ports`, or write PORT:PORT/tcp@host"


def route_places(service: ConfigCursor) -> list[ConfigCursor]:
    """Return the config entries of a service's routes, in the order of `routes`.

    Invalid entries are skipped, as in `routes`.
    """
    others = [item for item in service.at(UNCLOUD_KEY).items() if not _is_host_port(item)]
    state = service.sheet
    return [
        cursor
        for cursor in (*service.at(KEY, "ingress").items(), *others)
        if cursor.path not in state.above_noted and not state.is_noted(cursor.path)
    ]


def routes(service: ConfigCursor) -> tuple[IngressRoute, ...]:
    """Return a service's routes; errors are recorded.

    Call it after `service_extensions`, which validates `x-dray`.
    """
    parsed = [_convert_route(cursor) for cursor in route_places(service)]
    return tuple(route for route in parsed if route is not None)


def host_ports(service: ConfigCursor) -> tuple[PublishedPort, ...]:
    """Return the ports that `x-ports` publishes on the nodes that run the service."""
    cursors = [item for item in service.at(UNCLOUD_KEY).items() if _is_host_port(item)]
    parsed = [_parse_host_port(cursor) for cursor in cursors]
    return tuple(port for port in parsed if port is not None)


def _is_host_port(cursor: ConfigCursor) -> bool:
    return isinstance(cursor.value, str) and cursor.value.endswith(_HOST_PORT_SUFFIX)


def _convert_route(cursor: ConfigCursor) -> IngressRoute | None:
    """Return a route as it is written; `route_problem` says whether it is sound."""
    if not isinstance(cursor.value, dict):
        return _parse_short_route(cursor)
    return IngressRoute(
        cursor.at("host").text().lower(),
        cursor.at("port").whole(),
        cursor.at("path").text().rstrip("/"),
        _SCHEMES[cursor.at("scheme").text()],
        cursor.at("certificate").text(),
        tuple(host.lower() for host in cursor.at("redirect_from").texts()),
        cursor.at("strip_path").flag(),
        cursor.at("users").pairs(),
        cursor.at("headers").pairs(),
        cursor.at("body_max").maybe_size() or 0,
        cursor.at("timeout").duration(),
        cursor.at("sticky").flag(),
        cursor.at("compress").flag(),
        cursor.at("grpc").flag(),
    )


def _parse_short_route(cursor: ConfigCursor) -> IngressRoute | None:
    """Return the route of a string such as `shop.example.com:8000/https`."""
    text = cursor.text()
    match = _SHORT_ROUTE_PATTERN.fullmatch(text)
    scheme = _SCHEMES.get(match["scheme"] or "") if match else None
    if match is None:
        _report_error(cursor, f"{text!r} is not a route", "write HOST:PORT/https or HOST:PORT/http")
    elif scheme is None:
        _report_error(
            cursor, f"/{match['scheme']} cannot be used with a host name", _USE_PORTS_HINT
        )
    elif not match["host"]:
        _report_error(
            cursor, "has no host name", f"write HOST:{text}: dray does not generate public names"
        )
    else:
        return IngressRoute(match["host"].lower(), int(match["port"]), scheme=scheme)
    return None


def _parse_host_port(cursor: ConfigCursor) -> PublishedPort | None:
    text = cursor.text()
    match = _HOST_PORT_PATTERN.fullmatch(text.removesuffix(_HOST_PORT_SUFFIX))
    if (
        match is None
        or not all(1 <= int(match[group]) <= _PORT_MAX for group in ("published", "port"))
        or not is_address(match["ip"] or "0.0.0.0")  # noqa: S104 - checked, not bound
    ):
        _report_error(cursor, f"{text!r} is not a valid host port", "write it as 53:5353/udp@host")
        return None
    return PublishedPort(
        int(match["port"]),
        int(match["published"]),
        protocol=PortProtocol[(match["protocol"] or "tcp").upper()],
        mode=PublishMode.HOST,
        host_ip=match["ip"] or "",
    )


def _report_error(cursor: ConfigCursor, message: str, hint: str) -> None:
    """Record an error; below `x-dray` it rejects the file, elsewhere it is a fault."""
    (cursor.problem if KEY in cursor.path else cursor.fault)(message, hint)
