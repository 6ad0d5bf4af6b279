"""Converts ingress routes from `x-dray.ingress` and from Uncloud's `x-ports`.

`shop.example.com:8000/https` is a route, `53:5353/udp@host` a port of the nodes that run the
service.
"""

from __future__ import annotations

import re
from typing import Final

from dray.addresses import is_ip
from dray.compose.checks.closed_routes import find_auth_problem, find_network_problem
from dray.compose.project.reader import ConfigCursor
from dray.compose.schema.xdray_keys import X_DRAY_KEY
from dray.model import (
    ForwardAuth,
    IngressRoute,
    IngressScheme,
    PortProtocol,
    PublishedPort,
    PublishMode,
)

X_PORTS_KEY: Final = "x-ports"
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


def route_cursors(service: ConfigCursor) -> list[ConfigCursor]:
    """Return the config entries of a service's routes, in the order of `convert_routes`.

    Invalid entries are skipped, as in `convert_routes`.
    """
    others = [item for item in service.child(X_PORTS_KEY).items() if not _is_host_port(item)]
    state = service.state
    return [
        cursor
        for cursor in (*service.child(X_DRAY_KEY, "ingress").items(), *others)
        if cursor.path not in state.error_paths_and_ancestors
        and not state.has_error_at(cursor.path)
    ]


def convert_routes(service: ConfigCursor) -> tuple[IngressRoute, ...]:
    """Return a service's routes; errors are recorded.

    Call it after `convert_service_extensions`, which validates `x-dray`.
    """
    parsed = [_convert_route(cursor) for cursor in route_cursors(service)]
    return tuple(route for route in parsed if route is not None)


def convert_host_ports(service: ConfigCursor) -> tuple[PublishedPort, ...]:
    """Return the ports that `x-ports` publishes on the nodes that run the service."""
    cursors = [item for item in service.child(X_PORTS_KEY).items() if _is_host_port(item)]
    parsed = [_parse_host_port(cursor) for cursor in cursors]
    return tuple(port for port in parsed if port is not None)


def _is_host_port(cursor: ConfigCursor) -> bool:
    return isinstance(cursor.value, str) and cursor.value.endswith(_HOST_PORT_SUFFIX)


def _convert_route(cursor: ConfigCursor) -> IngressRoute | None:
    """Return a route as it is written; `route_problem` says whether it is sound."""
    if not isinstance(cursor.value, dict):
        return _parse_short_route(cursor)
    route = IngressRoute(
        cursor.child("host").as_str().lower(),
        cursor.child("port").as_int(),
        cursor.child("path").as_str().rstrip("/"),
        _SCHEMES[cursor.child("scheme").as_str()],
        cursor.child("certificate").as_str(),
        tuple(host.lower() for host in cursor.child("redirect_from").as_strings()),
        cursor.child("strip_path").as_bool(),
        cursor.child("users").as_string_map(),
        cursor.child("headers").as_string_map(),
        cursor.child("body_max").as_optional_size_bytes() or 0,
        cursor.child("timeout").as_duration_s(),
        cursor.child("sticky").as_bool(),
        cursor.child("compress").as_bool(),
        cursor.child("grpc").as_bool(),
        cursor.child("shared_with").as_strings(),
        cursor.child("unavailable_page").as_str(),
        _convert_allow(cursor.child("allow")),
        _convert_forward_auth(cursor.child("forward_auth")),
    )
    return None if cursor.path in cursor.state.error_paths_and_ancestors else route


def _convert_allow(cursor: ConfigCursor) -> tuple[str, ...]:
    """Return an address list. The model's empty one admits everybody, so a file's is an error."""
    if cursor.is_set and not cursor.items():
        cursor.report_load_error("is empty", "list an address, or remove it to admit everybody")
    for item in cursor.items():
        if problem := find_network_problem(item.as_str()):
            item.report_load_error(*problem)
    return cursor.as_strings()


def _convert_forward_auth(cursor: ConfigCursor) -> ForwardAuth | None:
    if not cursor.is_set:
        return None
    auth = ForwardAuth(
        cursor.child("service").as_str(),
        cursor.child("port").as_int(),
        cursor.child("path").as_str(),
        cursor.child("headers").as_strings(),
    )
    if problem := find_auth_problem(auth):
        cursor.report_load_error(*problem)
    return auth


def _parse_short_route(cursor: ConfigCursor) -> IngressRoute | None:
    """Return the route of a string such as `shop.example.com:8000/https`."""
    text = cursor.as_str()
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
    text = cursor.as_str()
    match = _HOST_PORT_PATTERN.fullmatch(text.removesuffix(_HOST_PORT_SUFFIX))
    if (
        match is None
        or not all(1 <= int(match[group]) <= _PORT_MAX for group in ("published", "port"))
        or not is_ip(match["ip"] or "0.0.0.0")  # noqa: S104 - checked, not bound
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
    (cursor.report_load_error if X_DRAY_KEY in cursor.path else cursor.report_deploy_error)(
        message, hint
    )
