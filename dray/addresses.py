"""Parses and writes addresses such as "10.0.0.1:7400" and "https://etcd1:2379".

Flags, files and `DRAY_HOST` all use this parser. Host names are never resolved.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from dray.errors import InvalidRequest

HOST_LENGTH_MAX: Final = 253  # RFC 1035: a name on the wire has 255 bytes
ADDRESSES_MAX: Final = 16  # addresses of one list: clusters have 1, 3 or 5 schedulers
_PORT_MAX: Final = 65_535
_HOST_NAME_PATTERN = re.compile(
    r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?(\.[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?)*\.?", re.ASCII
)
_PORT_PATTERN = re.compile(r"[0-9]{1,5}", re.ASCII)
_QUOTED_CHARS_MAX: Final = 60
# Not `is_private`, which includes the ranges for documentation and tests.
_PRIVATE_RANGES: Final = (
    *("10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8", "169.254.0.0/16", "172.16.0.0/12"),
    *("192.168.0.0/16", "::1", "fc00::/7", "fe80::/10"),
)
_PRIVATE_NETWORKS: Final = tuple(map(ipaddress.ip_network, _PRIVATE_RANGES))


@dataclass(frozen=True, slots=True, order=True)
class HostPort:
    """An IP address or host name, and a TCP or UDP port; 0 lets the system choose one."""

    host: str
    port: int

    def __str__(self) -> str:
        """Return the text that `parse_host_port` reads back."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True, order=True)
class ServiceUrl:
    """The URL of a service such as etcd: an address, with or without TLS."""

    address: HostPort
    is_tls: bool = False

    def __str__(self) -> str:
        """Return the text that `parse_service_url` reads back."""
        return f"{'https' if self.is_tls else 'http'}://{self.address}"


def parse_host(text: str) -> str:
    """Return an IP address in canonical form, or a host name in lower case.

    Raises:
        InvalidRequest: Neither.
    """
    if is_ip(text):
        return str(ipaddress.ip_address(text))
    host = text.lower()
    looks_like_ip = re.fullmatch(r"[0-9.]+", host) is not None
    if len(host) > HOST_LENGTH_MAX or looks_like_ip or _HOST_NAME_PATTERN.fullmatch(host) is None:
        raise InvalidRequest(f"{_quote_truncated(text)} is not an IP address or host name")
    return host


def parse_host_port(text: str, default_port: int | None = None) -> HostPort:
    """Return an address with its port.

    Args:
        text: "10.0.0.1:7400", "[2001:db8::1]:7400" or "name:7400".
        default_port: The port when the text has none; None: it must have one.

    Raises:
        InvalidRequest: The text is something else.
    """
    host, port = _split_host_port(text)
    if not port:
        if default_port is None:
            raise InvalidRequest(
                f"{_quote_truncated(text)} has no port", hint="write it as ADDRESS:PORT"
            )
        return HostPort(parse_host(host), default_port)
    if _PORT_PATTERN.fullmatch(port) is None or int(port) > _PORT_MAX:
        raise InvalidRequest(
            f"{_quote_truncated(text)}: the port is not a number from 0 to {_PORT_MAX}"
        )
    if not host:
        raise InvalidRequest(
            f"{_quote_truncated(text)} has no address",
            hint=f"write it as 0.0.0.0:{port} for all addresses",
        )
    return HostPort(parse_host(host), int(port))


def parse_host_ports(text: str, default_port: int | None = None) -> tuple[HostPort, ...]:
    """Return the addresses of a list: "a:1,b:2".

    Raises:
        InvalidRequest: The list is empty, longer than `ADDRESSES_MAX`, names one twice, or holds
            something else.
    """
    return _require_unique(
        text, tuple(parse_host_port(part, default_port) for part in _split_address_list(text))
    )


def parse_service_url(text: str) -> ServiceUrl:
    """Parse a service URL: "http://10.0.0.1:2379" or "https://name:2379".

    Raises:
        InvalidRequest: The text is something else. It is not echoed when it holds a password.
    """
    scheme, separator, rest = text.partition("://")
    if not separator or scheme.lower() not in ("http", "https"):
        raise InvalidRequest(
            f"{_quote_truncated(text)} is not a URL",
            hint="write it as http://HOST:PORT or https://HOST:PORT",
        )
    if "@" in rest:
        raise InvalidRequest(
            "a URL must not contain a user or password", hint="use the settings for them"
        )
    return ServiceUrl(parse_host_port(rest.removesuffix("/")), scheme.lower() == "https")


def parse_service_urls(text: str) -> tuple[ServiceUrl, ...]:
    """Return the URLs of a list, all with TLS or all without.

    Raises:
        InvalidRequest: The list is invalid as in `parse_host_ports`, or mixes both kinds.
    """
    urls = _require_unique(
        text, tuple(parse_service_url(part) for part in _split_address_list(text))
    )
    if len({url.is_tls for url in urls}) > 1:
        raise InvalidRequest(
            f"{_quote_truncated(text)} mixes http and https", hint="use one of them"
        )
    return urls


def static_address_problem(told: str, pools: Iterable[tuple[str, str]]) -> str:
    """Return why a static IPv4 address is invalid in a network, or "" if it is valid.

    Args:
        told: The address, as a user wrote it.
        pools: Subnet (CIDR) and gateway of each pool of the network; the gateway is the subnet's
            first address where it is empty. Subnets that are malformed do not count.
    """
    try:
        address = ipaddress.ip_address(told)
    except ValueError:
        return f"{told!r} is not an IP address"
    if address.version != 4:
        return f"{told} is an IPv{address.version} address"
    gateways_by_subnet: dict[ipaddress.IPv4Network, str] = {}
    for subnet, gateway in pools:
        with contextlib.suppress(ValueError):  # an IPv6 or invalid subnet holds no IPv4 address
            network = ipaddress.IPv4Network(subnet)
            gateways_by_subnet[network] = gateway or str(network[min(1, network.num_addresses - 1)])
    if not gateways_by_subnet:
        return f"{told} is not in a subnet: the network defines none"
    for network, gateway in gateways_by_subnet.items():
        if address not in network:
            continue
        if network.prefixlen < 31 and address in (network[0], network[-1]):
            return f"{told} is the network's or the broadcast address of {network}"
        return f"{told} is the gateway of {network}" if told == gateway else ""
    return f"{told} is outside the network's {', '.join(map(str, gateways_by_subnet))}"


def is_ip(host: str) -> bool:
    """Return whether a host is an IPv4 or IPv6 address rather than a name."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    return isinstance(address, ipaddress.IPv4Address) or address.scope_id is None


def is_loopback(host: str) -> bool:
    """Return whether a host is a loopback address: 127.0.0.0/8, ::1 or `localhost`."""
    if is_ip(host):
        return ipaddress.ip_address(host).is_loopback
    return host.lower().rstrip(".") == "localhost"  # RFC 6761, section 6.3


def is_public_address(host: str) -> bool:
    """Return whether a host is an IP address outside the private and local ranges."""
    if not is_ip(host):
        return False
    address = ipaddress.ip_address(host)
    return not any(address in network for network in _PRIVATE_NETWORKS)


def _split_host_port(text: str) -> tuple[str, str]:
    """Return the parts before and after the last colon, brackets taken off; no port: empty."""
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if bracket and ":" in host and (not rest or rest.startswith(":")):
            return host, rest[1:]
        raise InvalidRequest(
            f"{_quote_truncated(text)} is not an address", hint="write it as [::1]:PORT"
        )
    if is_ip(text):
        return text, ""
    host, _, port = text.rpartition(":") if ":" in text else (text, "", "")
    if ":" in host:
        raise InvalidRequest(
            f"{_quote_truncated(text)} is not an address",
            hint="write an IPv6 address as [::1]:PORT",
        )
    return host, port


def _split_address_list(text: str) -> list[str]:
    parts = [part.strip() for part in text.split(",", ADDRESSES_MAX)]
    if len(parts) > ADDRESSES_MAX:
        raise InvalidRequest(f"a list of more than {ADDRESSES_MAX} addresses")
    if not all(parts):
        raise InvalidRequest(f"{_quote_truncated(text)} contains an empty address")
    return parts


def _require_unique[T](text: str, values: tuple[T, ...]) -> tuple[T, ...]:
    if len(set(values)) != len(values):
        raise InvalidRequest(f"{_quote_truncated(text)} contains one address twice")
    return values


def _quote_truncated(text: str) -> str:
    """Quote and truncate a string for an error message."""
    return repr(text if len(text) <= _QUOTED_CHARS_MAX else text[:_QUOTED_CHARS_MAX] + "…")
