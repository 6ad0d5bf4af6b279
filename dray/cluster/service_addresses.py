"""Describes the addresses at which a service is reached: its domains and published ports."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from dray.addresses import HostPort
from dray.model import (
    IngressRoute,
    NodeCondition,
    PortProtocol,
    PublishedPort,
    PublishMode,
    ServiceSpec,
)
from dray.views import Node

# SSH, mail, DNS, databases and brokers: a browser cannot open them.
_NON_HTTP_PORTS: Final = frozenset(
    {21, 22, 25, 53, 110, 143, 389, 465, 587, 636, 993, 995, 1433, 1883, 2222, 3306}
    | {4222, 5432, 5672, 6379, 8883, 9092, 11211, 27017}
)
_HTTPS_PORTS: Final = frozenset({443, 8443, 9443})
_ALL_ADDRESSES: Final = ("", "0.0.0.0", "::")  # noqa: S104 - compared, not bound


class Address(NamedTuple):
    """A service's address; `is_link`: it is an HTTP or HTTPS URL that a browser can open."""

    text: str
    is_link: bool = False


def describe_route(route: IngressRoute) -> Address:
    """Return the address of an ingress route."""
    return Address(route.url, "*" not in route.host)


def map_ready_hosts(nodes: Iterable[Node]) -> dict[str, str]:
    """Return the IP address of each ready node, by its name."""
    return {
        node.record.name: node.info.advertise_address
        for node in nodes
        if node.info and node.condition is NodeCondition.READY
    }


def find_floating_host(nodes: Iterable[Node]) -> str:
    """Return a floating address that a ready node holds, IPv4 first; empty: there is none."""
    ready = (node for node in nodes if node.condition is NodeCondition.READY)
    held = (address for node in ready for address in node.floating_addresses)
    return min(held, key=lambda address: (":" in address, address), default="")


def describe_service(
    spec: ServiceSpec, own_host: str, any_host: str, floating_host: str = ""
) -> Iterator[Address]:
    """Yield a service's addresses; `own_host` runs one of its containers. Hosts may be empty."""
    yield from map(describe_route, spec.dray.ingress)
    for port in spec.ports:
        host = own_host or (any_host if port.mode is PublishMode.INGRESS else "")
        # In host mode, a floating address follows only the containers on the web's ports.
        if floating_host and (port.mode is PublishMode.INGRESS or port.published in (80, 443)):
            host = floating_host
        if port.host_ip not in _ALL_ADDRESSES:
            host = port.host_ip
        if host and port.published and not port.published_end:
            yield _describe_port(port, host)


def _describe_port(port: PublishedPort, host: str) -> Address:
    address = str(HostPort(host, port.published))
    if port.count > 1:
        address += f"-{port.last_published}"
    if port.protocol is not PortProtocol.TCP:
        return Address(f"{address}/{port.protocol.name.lower()}")
    guess = "https" if port.target in _HTTPS_PORTS else "http"
    scheme = port.app_protocol or ("" if port.target in _NON_HTTP_PORTS else guess)
    is_loopback = host.startswith("127.") or host == "::1"  # a link would lead to the user's own
    if scheme not in ("http", "https") or is_loopback or port.count > 1:
        return Address(address)
    return Address(f"{scheme}://{address}", is_link=True)
