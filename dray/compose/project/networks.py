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
_PUBLISH_MODES: Final = {
    "": PublishMode.INGRESS,
    "ingress": PublishMode.INGRESS,
    "host": PublishMode.HOST,
}
_IGNORED_PORTS_REASON_BY_NETWORK_MODE: Final = {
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
        _convert_attachment(name, cursor) for name, cursor in service.at("networks").entries()
    )


def _convert_attachment(name: str, cursor: ConfigCursor) -> NetworkAttachment:
    if not cursor.value:  # most attachments say no more than the name
        return NetworkAttachment(name)
    return NetworkAttachment(
        network=name,
        aliases=cursor.at("aliases").texts(),
        ipv4_address=cursor.at("ipv4_address").text(),
        ipv6_address=cursor.at("ipv6_address").text(),
        link_local_ips=cursor.at("link_local_ips").texts(),
        mac_address=cursor.at("mac_address").text().replace("-", ":"),
        priority=_parse_int32(cursor.at("priority")),
        gateway_priority=_parse_int32(cursor.at("gw_priority")),
        interface_name=cursor.at("interface_name").text(),
        driver_opts=cursor.at("driver_opts").pairs(),
    )


def _parse_int32(cursor: ConfigCursor) -> int:
    value = cursor.whole()
    if not -(2**31) <= value < 2**31:
        cursor.fault(f"{value} is outside -2^31 to 2^31-1")
        return 0
    return value


def network_mode(service: ConfigCursor) -> tuple[NetworkMode, str]:
    """Return a service's network mode, and the service or container that it shares with."""
    cursor = service.at("network_mode")
    text = cursor.text()
    kind, _, target = text.partition(":")
    if kind in ("service", "container"):
        if not target:
            cursor.fault(f"{text!r} has no {kind}")
        mode = NetworkMode.SERVICE if kind == "service" else NetworkMode.CONTAINER
        return mode, target
    if text == "host":
        return NetworkMode.HOST, ""
    if text == "none":
        return NetworkMode.NONE, ""
    return NetworkMode.CLUSTER, ""


def links(cursor: ConfigCursor) -> tuple[Link, ...]:
    """Return `links`: `service` or `service:alias`."""
    pairs = (text.partition(":") for text in cursor.texts())
    return tuple(Link(service, alias or service) for service, _, alias in pairs)


def ports(service: ConfigCursor) -> tuple[PublishedPort, ...]:
    """Return the published ports in the file's order; none with `network_mode: host` or `none`."""
    if service.at("ports").value and (
        reason := _IGNORED_PORTS_REASON_BY_NETWORK_MODE.get(service.at("network_mode").text())
    ):
        service.at("ports").ignore(reason)
        return ()
    parsed = [_convert_port(item) for item in service.at("ports").items()]
    return tuple(port for port in parsed if port is not None)


def _convert_port(cursor: ConfigCursor) -> PublishedPort | None:
    mode = _PUBLISH_MODES.get(cursor.at("mode").text())
    if mode is None:
        text = cursor.at("mode").text()
        cursor.at("mode").fault(f"{text!r} is not a mode", "write ingress or host")
    protocol = _PROTOCOLS.get(cursor.at("protocol").text().lower())
    if protocol is None:
        text = cursor.at("protocol").text()
        cursor.at("protocol").fault(f"{text!r} is not a protocol", "write tcp, udp or sctp")
    target = cursor.at("target").whole()
    if not 1 <= target <= PORT_MAX:
        cursor.at("target").fault(f"{target} is not a port", f"write a port from 1 to {PORT_MAX}")
        return None
    published, published_end = _parse_published_range(cursor.at("published"))
    return PublishedPort(
        target=target,
        published=published,
        published_end=published_end,
        protocol=protocol or PortProtocol.TCP,
        mode=mode or PublishMode.INGRESS,
        host_ip=cursor.at("host_ip").text(),
        name=cursor.at("name").text(),
        app_protocol=cursor.at("app_protocol").text(),
    )


def _parse_published_range(cursor: ConfigCursor) -> tuple[int, int]:
    """Parse `8080` or `8000-8010` into first and last port; 0 where absent."""
    raw = cursor.text()
    if not raw:
        return 0, 0
    low, dash, high = raw.partition("-")
    numbers = [low, high] if dash else [low]
    if not all(text.isascii() and text.isdecimal() and len(text) <= 5 for text in numbers):
        cursor.fault(f"{raw!r} is not a port or a range of ports", "write 8080 or 8000-8010")
        return 0, 0
    first, last = int(low), int(high) if dash else 0
    if max(first, last) > PORT_MAX:
        cursor.fault(f"{raw} is above {PORT_MAX}")
        return 0, 0
    if dash and last < first:
        cursor.fault(f"{raw} ends before it starts")
        return 0, 0
    return first, last if last > first else 0


def network(key: str, cursor: ConfigCursor, project: str) -> NetworkSpec:
    """Return one network of the project."""
    ipam = cursor.at("ipam")
    return NetworkSpec(
        key=key,
        name=cursor.at("name").text() or f"{project}_{key}",
        external=is_external(cursor),
        internal=cursor.at("internal").flag(),
        attachable=cursor.at("attachable").flag(),
        driver=cursor.at("driver").text(),
        driver_opts=cursor.at("driver_opts").pairs(),
        ipam_driver=ipam.at("driver").text(),
        ipam_pools=tuple(_convert_ipam_pool(item) for item in ipam.at("config").items()),
        enable_ipv4=cursor.at("enable_ipv4").maybe_flag(),
        enable_ipv6=cursor.at("enable_ipv6").maybe_flag(),
        labels=cursor.at("labels").pairs(),
    )


def is_external(cursor: ConfigCursor) -> bool:
    """Return whether something is made outside the project: `external: true` or a mapping."""
    external = cursor.at("external")
    if isinstance(external.value, dict):
        external.mark()
        return True
    return external.flag()


def _convert_ipam_pool(cursor: ConfigCursor) -> IpamPool:
    return IpamPool(
        subnet=cursor.at("subnet").text(),
        ip_range=cursor.at("ip_range").text(),
        gateway=cursor.at("gateway").text(),
        aux_addresses=cursor.at("aux_addresses").pairs(),
    )
