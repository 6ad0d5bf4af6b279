"""Converts Compose networks, network attachments and published ports to the model."""

from __future__ import annotations

from typing import Final

from dray.compose.project.reader import ConfigCursor
from dray.model import (
    IpamPool,
    Link,
    NetworkAttachment,
    NetworkMode,
    NetworkSpec,
    PortProtocol,
    PublishedPort,
    PublishMode,
)

__all__ = ["attachments", "is_external", "links", "network", "network_mode", "ports"]

PORT_MAX: Final = 65_535
_MODES: Final = {"": PublishMode.INGRESS, "ingress": PublishMode.INGRESS, "host": PublishMode.HOST}
_UNPUBLISHED: Final = {
    "host": "with network_mode: host, the container listens on the node itself",
    "none": "with network_mode: none, the container cannot be reached",
}
_PROTOCOLS: Final = {
    "": PortProtocol.TCP,
    "tcp": PortProtocol.TCP,
    "udp": PortProtocol.UDP,
    "sctp": PortProtocol.SCTP,
}


def attachments(service: ConfigCursor) -> tuple[NetworkAttachment, ...]:
    """Return the networks of a service, sorted by name."""
    return tuple(
        _convert_attachment(name, place) for name, place in service.at("networks").entries()
    )


def _convert_attachment(name: str, place: ConfigCursor) -> NetworkAttachment:
    if not place.value:  # most attachments say no more than the name
        return NetworkAttachment(name)
    return NetworkAttachment(
        network=name,
        aliases=place.at("aliases").texts(),
        ipv4_address=place.at("ipv4_address").text(),
        ipv6_address=place.at("ipv6_address").text(),
        link_local_ips=place.at("link_local_ips").texts(),
        mac_address=place.at("mac_address").text().replace("-", ":"),
        priority=_int32(place.at("priority")),
        gateway_priority=_int32(place.at("gw_priority")),
        interface_name=place.at("interface_name").text(),
        driver_opts=place.at("driver_opts").pairs(),
    )


def _int32(place: ConfigCursor) -> int:
    value = place.whole()
    if not -(2**31) <= value < 2**31:
        place.fault(f"{value} is outside -2^31 to 2^31-1")
        return 0
    return value


def network_mode(service: ConfigCursor) -> tuple[NetworkMode, str]:
    """Return a service's network mode, and the service or container that it shares with."""
    place = service.at("network_mode")
    text = place.text()
    kind, _, target = text.partition(":")
    if kind in ("service", "container"):
        if not target:
            place.fault(f"{text!r} has no {kind}")
        mode = NetworkMode.SERVICE if kind == "service" else NetworkMode.CONTAINER
        return mode, target
    if text == "host":
        return NetworkMode.HOST, ""
    if text == "none":
        return NetworkMode.NONE, ""
    return NetworkMode.CLUSTER, ""


def links(place: ConfigCursor) -> tuple[Link, ...]:
    """Return `links`: `service` or `service:alias`."""
    pairs = (text.partition(":") for text in place.texts())
    return tuple(Link(service, alias or service) for service, _, alias in pairs)


def ports(service: ConfigCursor) -> tuple[PublishedPort, ...]:
    """Return the published ports in the file's order; none with `network_mode: host` or `none`."""
    if service.at("ports").value and (
        reason := _UNPUBLISHED.get(service.at("network_mode").text())
    ):
        service.at("ports").ignore(reason)
        return ()
    parsed = [_convert_port(item) for item in service.at("ports").items()]
    return tuple(port for port in parsed if port is not None)


def _convert_port(place: ConfigCursor) -> PublishedPort | None:
    mode = _MODES.get(place.at("mode").text())
    if mode is None:
        text = place.at("mode").text()
        place.at("mode").fault(f"{text!r} is not a mode", "write ingress or host")
    protocol = _PROTOCOLS.get(place.at("protocol").text().lower())
    if protocol is None:
        text = place.at("protocol").text()
        place.at("protocol").fault(f"{text!r} is not a protocol", "write tcp, udp or sctp")
    target = place.at("target").whole()
    if not 1 <= target <= PORT_MAX:
        place.at("target").fault(f"{target} is not a port", f"a port is 1 to {PORT_MAX}")
        return None
    published, published_end = _parse_published_range(place.at("published"))
    return PublishedPort(
        target=target,
        published=published,
        published_end=published_end,
        protocol=protocol or PortProtocol.TCP,
        mode=mode or PublishMode.INGRESS,
        host_ip=place.at("host_ip").text(),
        name=place.at("name").text(),
        app_protocol=place.at("app_protocol").text(),
    )


def _parse_published_range(place: ConfigCursor) -> tuple[int, int]:
    """Parse `8080` or `8000-8010` into first and last port; 0 where absent."""
    raw = place.text()
    if not raw:
        return 0, 0
    low, dash, high = raw.partition("-")
    numbers = [low, high] if dash else [low]
    if not all(text.isascii() and text.isdecimal() and len(text) <= 5 for text in numbers):
        place.fault(f"{raw!r} is not a port or a range of ports", "write 8080 or 8000-8010")
        return 0, 0
    first, last = int(low), int(high) if dash else 0
    if max(first, last) > PORT_MAX:
        place.fault(f"{raw} is above {PORT_MAX}")
        return 0, 0
    if dash and last < first:
        place.fault(f"{raw} ends before it starts")
        return 0, 0
    return first, last if last > first else 0


def network(key: str, place: ConfigCursor, project: str) -> NetworkSpec:
    """Return one network of the project."""
    ipam = place.at("ipam")
    return NetworkSpec(
        key=key,
        name=place.at("name").text() or f"{project}_{key}",
        external=is_external(place),
        internal=place.at("internal").flag(),
        attachable=place.at("attachable").flag(),
        driver=place.at("driver").text(),
        driver_opts=place.at("driver_opts").pairs(),
        ipam_driver=ipam.at("driver").text(),
        ipam_pools=tuple(_convert_ipam_pool(item) for item in ipam.at("config").items()),
        enable_ipv4=place.at("enable_ipv4").maybe_flag(),
        enable_ipv6=place.at("enable_ipv6").maybe_flag(),
        labels=place.at("labels").pairs(),
    )


def is_external(place: ConfigCursor) -> bool:
    """Return whether something is made outside the project: `external: true` or a mapping."""
    external = place.at("external")
    if isinstance(external.value, dict):
        external.mark()
        return True
    return external.flag()


def _convert_ipam_pool(place: ConfigCursor) -> IpamPool:
    return IpamPool(
        subnet=place.at("subnet").text(),
        ip_range=place.at("ip_range").text(),
        gateway=place.at("gateway").text(),
        aux_addresses=place.at("aux_addresses").pairs(),
    )
