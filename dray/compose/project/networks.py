"""Converts Compose networks, network attachments and published ports to the model."""

from __future__ import annotations

from typing import Final

from dray.cluster.port_ranges import normalize_ports
from dray.compose.project.extensions.xdray import convert_shared_with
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


def convert_attachments(service: ConfigCursor) -> tuple[NetworkAttachment, ...]:
    """Return the networks of a service, sorted by name."""
    return tuple(
        _convert_attachment(name, cursor) for name, cursor in service.child("networks").entries()
    )


def _convert_attachment(name: str, cursor: ConfigCursor) -> NetworkAttachment:
    if not cursor.value:  # most attachments say no more than the name
        return NetworkAttachment(name)
    has_service_name = cursor.child("use_service_name_alias").as_optional_bool()
    return NetworkAttachment(
        network=name,
        aliases=cursor.child("aliases").as_strings(),
        ipv4_address=cursor.child("ipv4_address").as_str(),
        ipv6_address=cursor.child("ipv6_address").as_str(),
        link_local_ips=cursor.child("link_local_ips").as_strings(),
        mac_address=cursor.child("mac_address").as_str().replace("-", ":"),
        priority=_parse_int32(cursor.child("priority")),
        gateway_priority=_parse_int32(cursor.child("gw_priority")),
        interface_name=cursor.child("interface_name").as_str(),
        driver_opts=cursor.child("driver_opts").as_string_map(),
        # True is the default, so stating it must replace no container.
        use_service_name_alias=None if has_service_name is not False else False,
    )


def _parse_int32(cursor: ConfigCursor) -> int:
    value = cursor.as_int()
    if not -(2**31) <= value < 2**31:
        cursor.report_deploy_error(f"{value} is outside -2^31 to 2^31-1")
        return 0
    return value


def convert_network_mode(service: ConfigCursor) -> tuple[NetworkMode, str]:
    """Return a service's network mode, and the service or container that it shares with."""
    cursor = service.child("network_mode")
    text = cursor.as_str()
    kind, _, target = text.partition(":")
    if kind in ("service", "container"):
        if not target:
            cursor.report_deploy_error(f"{text!r} has no {kind}")
        mode = NetworkMode.SERVICE if kind == "service" else NetworkMode.CONTAINER
        return mode, target
    if text == "host":
        return NetworkMode.HOST, ""
    if text == "none":
        return NetworkMode.NONE, ""
    return NetworkMode.CLUSTER, ""


def convert_links(cursor: ConfigCursor) -> tuple[Link, ...]:
    """Return `links`: `service` or `service:alias`."""
    pairs = (text.partition(":") for text in cursor.as_strings())
    return tuple(Link(service, alias or service) for service, _, alias in pairs)


def convert_ports(service: ConfigCursor) -> tuple[PublishedPort, ...]:
    """Return the published ports in the file's order; none with `network_mode: host` or `none`."""
    if service.child("ports").value and (
        reason := _IGNORED_PORTS_REASON_BY_NETWORK_MODE.get(service.child("network_mode").as_str())
    ):
        service.child("ports").report_ignored(reason)
        return ()
    parsed = [_convert_port(item) for item in service.child("ports").items()]
    return normalize_ports(port for port in parsed if port is not None)


def _convert_port(cursor: ConfigCursor) -> PublishedPort | None:
    mode = _PUBLISH_MODES.get(cursor.child("mode").as_str())
    if mode is None:
        text = cursor.child("mode").as_str()
        cursor.child("mode").report_deploy_error(f"{text!r} is not a mode", "write ingress or host")
    protocol = _PROTOCOLS.get(cursor.child("protocol").as_str().lower())
    if protocol is None:
        text = cursor.child("protocol").as_str()
        cursor.child("protocol").report_deploy_error(
            f"{text!r} is not a protocol", "write tcp, udp or sctp"
        )
    target = cursor.child("target").as_int()
    if not 1 <= target <= PORT_MAX:
        cursor.child("target").report_deploy_error(
            f"{target} is not a port", f"write a port from 1 to {PORT_MAX}"
        )
        return None
    published, published_end = _parse_published_range(cursor.child("published"))
    return PublishedPort(
        target=target,
        published=published,
        published_end=published_end,
        protocol=protocol or PortProtocol.TCP,
        mode=mode or PublishMode.INGRESS,
        host_ip=cursor.child("host_ip").as_str(),
        name=cursor.child("name").as_str(),
        app_protocol=cursor.child("app_protocol").as_str(),
    )


def _parse_published_range(cursor: ConfigCursor) -> tuple[int, int]:
    """Parse `8080` or `8000-8010` into first and last port; 0 where absent."""
    raw = cursor.as_str()
    if not raw:
        return 0, 0
    low, dash, high = raw.partition("-")
    numbers = [low, high] if dash else [low]
    if not all(text.isascii() and text.isdecimal() and len(text) <= 5 for text in numbers):
        cursor.report_deploy_error(
            f"{raw!r} is not a port or a range of ports", "write 8080 or 8000-8010"
        )
        return 0, 0
    first, last = int(low), int(high) if dash else 0
    if max(first, last) > PORT_MAX:
        cursor.report_deploy_error(f"{raw} is above {PORT_MAX}")
        return 0, 0
    if dash and last < first:
        cursor.report_deploy_error(f"{raw} ends before it starts")
        return 0, 0
    return first, last if last > first else 0


def convert_network(key: str, cursor: ConfigCursor, project: str) -> NetworkSpec:
    """Return one network of the project."""
    ipam = cursor.child("ipam")
    return NetworkSpec(
        key=key,
        name=cursor.child("name").as_str() or f"{project}_{key}",
        external=is_external(cursor),
        shared_with=convert_shared_with(cursor),
        internal=cursor.child("internal").as_bool(),
        attachable=cursor.child("attachable").as_bool(),
        driver=cursor.child("driver").as_str(),
        driver_opts=cursor.child("driver_opts").as_string_map(),
        ipam_driver=ipam.child("driver").as_str(),
        ipam_pools=tuple(_convert_ipam_pool(item) for item in ipam.child("config").items()),
        enable_ipv4=cursor.child("enable_ipv4").as_optional_bool(),
        enable_ipv6=cursor.child("enable_ipv6").as_optional_bool(),
        labels=cursor.child("labels").as_string_map(),
    )


def is_external(cursor: ConfigCursor) -> bool:
    """Return whether something is made outside the project: `external: true` or a mapping."""
    external = cursor.child("external")
    if isinstance(external.value, dict):
        external.mark_as_read()
        return True
    return external.as_bool()


def _convert_ipam_pool(cursor: ConfigCursor) -> IpamPool:
    return IpamPool(
        subnet=cursor.child("subnet").as_str(),
        ip_range=cursor.child("ip_range").as_str(),
        gateway=cursor.child("gateway").as_str(),
        aux_addresses=cursor.child("aux_addresses").as_string_map(),
    )
