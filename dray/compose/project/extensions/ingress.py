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
_ON_HOST: Final = "@host"
_PORT_MAX: Final = 65_535
_ROUTE: Final = re.compile(r"((?P<host>[^:/]*):)?(?P<port>[0-9]{1,5})(/(?P<scheme>[a-z]+))?")
_PUBLISHED: Final = re.compile(
    r"((?P<ip>[0-9.]+):)?(?P<published>[0-9]{1,5}):(?P<port>[0-9]{1,5})(/(?P<protocol>tcp|udp))?"
)
_SCHEMES: Final = {
    "": IngressScheme.HTTPS,
    "https": IngressScheme.HTTPS,
    "http": IngressScheme.HTTP,
}
_AS_PORTS: Final = "publish it under `ports`, or write PORT:PORT/tcp@host"


def route_places(service: ConfigCursor) -> list[ConfigCursor]:
    """Return the config entries of a service's routes, in the order of `routes`.

    Invalid entries are skipped, as in `routes`.
    """
    others = [item for item in service.at(UNCLOUD_KEY).items() if not _is_on_host(item)]
    sheet = service.sheet
    return [
        place
        for place in (*service.at(KEY, "ingress").items(), *others)
        if place.path not in sheet.above_noted and not sheet.is_noted(place.path)
    ]


def routes(service: ConfigCursor) -> tuple[IngressRoute, ...]:
    """Return a service's routes; what is wrong is noted.

    Call it after `service_extensions`, which validates `x-dray`.
    """
    parsed = [_convert_route(place) for place in route_places(service)]
    return tuple(route for route in parsed if route is not None)


def host_ports(service: ConfigCursor) -> tuple[PublishedPort, ...]:
    """Return the ports that `x-ports` publishes on the nodes that run the service."""
    places = [item for item in service.at(UNCLOUD_KEY).items() if _is_on_host(item)]
    parsed = [_parse_host_port(place) for place in places]
    return tuple(port for port in parsed if port is not None)


def _is_on_host(place: ConfigCursor) -> bool:
    return isinstance(place.value, str) and place.value.endswith(_ON_HOST)


def _convert_route(place: ConfigCursor) -> IngressRoute | None:
    """Return a route as it is written; `route_problem` says whether it is sound."""
    if not isinstance(place.value, dict):
        return _parse_short_route(place)
    return IngressRoute(
        place.at("host").text().lower(),
        place.at("port").whole(),
        place.at("path").text().rstrip("/"),
        _SCHEMES[place.at("scheme").text()],
        place.at("certificate").text(),
        tuple(host.lower() for host in place.at("redirect_from").texts()),
        place.at("strip_path").flag(),
        place.at("users").pairs(),
        place.at("headers").pairs(),
        place.at("body_max").maybe_size() or 0,
        place.at("timeout").duration(),
        place.at("sticky").flag(),
        place.at("compress").flag(),
        place.at("grpc").flag(),
    )


def _parse_short_route(place: ConfigCursor) -> IngressRoute | None:
    """Return the route of a string such as `shop.example.com:8000/https`."""
    text = place.text()
    match = _ROUTE.fullmatch(text)
    scheme = _SCHEMES.get(match["scheme"] or "") if match else None
    if match is None:
        _refuse(place, f"{text!r} is not a route", "write HOST:PORT/https or HOST:PORT/http")
    elif scheme is None:
        _refuse(place, f"/{match['scheme']} cannot be used with a host name", _AS_PORTS)
    elif not match["host"]:
        _refuse(
            place, "it has no host name", f"write HOST:{text}: dray does not generate public names"
        )
    else:
        return IngressRoute(match["host"].lower(), int(match["port"]), scheme=scheme)
    return None


def _parse_host_port(place: ConfigCursor) -> PublishedPort | None:
    text = place.text()
    match = _PUBLISHED.fullmatch(text.removesuffix(_ON_HOST))
    if (
        match is None
        or not all(1 <= int(match[group]) <= _PORT_MAX for group in ("published", "port"))
        or not is_address(match["ip"] or "0.0.0.0")  # noqa: S104 - checked, not bound
    ):
        _refuse(place, f"{text!r} is not a port of a node", "write it as 53:5353/udp@host")
        return None
    return PublishedPort(
        int(match["port"]),
        int(match["published"]),
        protocol=PortProtocol[(match["protocol"] or "tcp").upper()],
        mode=PublishMode.HOST,
        host_ip=match["ip"] or "",
    )


def _refuse(place: ConfigCursor, message: str, hint: str) -> None:
    """Record an error; below `x-dray` it rejects the file, elsewhere it is a fault."""
    (place.problem if KEY in place.path else place.fault)(message, hint)
