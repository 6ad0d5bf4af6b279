"""Finds the services that gossip, DNS or nftables could not carry.

`tests/unit/node/test_service_size_and_port_limits.py` sends the largest valid services through all
three.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, TypeAlias

from dray.cluster.docker_sockets import reaches_docker
from dray.cluster.port_ranges import (
    INGRESS_ENTRIES_MAX,
    LONG_RANGES_MAX,
    SHORT_RANGE_PORTS_MAX,
    SINGLE_PORTS_MAX,
    is_long_range,
    normalize_ports,
)
from dray.model import PortProtocol, ProjectSpec, PublishedPort, PublishMode, ServiceSpec

NETWORKS_MAX: Final = 64
ALIASES_MAX: Final = 253  # gossip's 256, less a host name and the marks of tenants and members
NAME_BYTES_MAX: Final = 255
RECORD_BYTES_MAX: Final = 16_384  # of the gossip fact of one service on one node
PROJECT_PORTS_MAX: Final = 131_070  # all of TCP and UDP
NODE_PORT_LIMITS: Final = (
    (SINGLE_PORTS_MAX, "published ports outside long ranges"),
    (LONG_RANGES_MAX, "long port ranges"),
)
PORTS_HINT: Final = (
    f"publish fewer, or one long range: more than {SHORT_RANGE_PORTS_MAX} IPv4 ports with the "
    "same numbers on both sides, such as 10000-20000:10000-20000/udp"
)
RECORD_HINT: Final = "use fewer or shorter aliases, network names and port names"

_PORT_MAX: Final = 65_535
# Upper bounds for the parts of a fact, without their texts (`node/gossip/core/facts/packing.py`).
_SETTINGS_BYTES: Final = 40
_PUBLISHED_PORT_BYTES: Final = 8
_GROUP_BYTES: Final = 48
_ENDPOINT_PORT_BYTES: Final = 4
_ENDPOINT_PORTS_MAX: Final = 64
_ENDPOINT_BYTES: Final = 25
_IPV4_BYTES: Final = 4
_SHORT_ID_BYTES: Final = 12

_Problem: TypeAlias = tuple[tuple[str | int, ...], str, str]  # path, message, hint


def find_network_limit_problems(project: ProjectSpec) -> Iterator[_Problem]:
    """Yield the first limit that each service exceeds."""
    names = {network.key: network.name for network in project.networks}
    total = 0
    for service in project.services:
        total += sum(port.count for port in service.ports)
        if total > PROJECT_PORTS_MAX:
            message = f"the project has more than {PROJECT_PORTS_MAX:,} ports"
            yield ("services", service.name, "ports"), message, ""
            return
        if problem := next(_check_service(service, names), None):
            yield ("services", service.name, *problem[0]), problem[1], problem[2]


def _check_service(service: ServiceSpec, names: Mapping[str, str]) -> Iterator[_Problem]:
    for index, port in enumerate(service.ports):
        if message := _explain_invalid_port(port):
            yield ("ports", index), message, ""
    ports = normalize_ports(service.ports)
    entries = sum(port.mode is PublishMode.INGRESS for port in ports)
    limits = ((INGRESS_ENTRIES_MAX, "separate ports and ranges"), *NODE_PORT_LIMITS)
    for count, (limit, unit) in zip((entries, *count_node_ports(ports)), limits, strict=True):
        if count > limit:
            yield ("ports",), f"has {count:,} {unit}; the limit is {limit:,}", PORTS_HINT
    networks, aliases = _list_names(service, names)
    if len(networks) > NETWORKS_MAX:
        yield ("networks",), f"has {len(networks)} networks; the limit is {NETWORKS_MAX}", ""
    if len(aliases) > ALIASES_MAX:
        hint = "an alias or a container_name counts once for each of its networks"
        yield ("networks",), f"has {len(aliases)} aliases; the limit is {ALIASES_MAX}", hint
    port_names = (text for port in ports for text in (port.name, port.app_protocol))
    for text in (*networks, *sorted(alias for _, alias in aliases), *port_names):
        if _count_bytes(text) > NAME_BYTES_MAX:
            message = f"has a name of more than {NAME_BYTES_MAX} bytes: {text[:40]!r}…"
            yield (), message, "shorten it"
    if not count_replicas_that_fit(service, names):
        message = f"needs more than {RECORD_BYTES_MAX:,} bytes in service discovery"
        yield (), message, RECORD_HINT


def _explain_invalid_port(port: PublishedPort) -> str:
    numbers = (port.target, port.target_end, port.published, port.published_end)
    if not port.target or min(numbers) < 0 or max(*numbers, port.last_published) > _PORT_MAX:
        return f"has a port that is not from 1 to {_PORT_MAX}"
    if port.target_end and (port.count == 1 or port.published_end or not port.published):
        return "is a range, which needs a fixed published port and an end above its target"
    if port.protocol is PortProtocol.SCTP:
        return "uses SCTP, which nodes cannot publish"
    if port.host_ip:
        try:
            ipaddress.ip_address(port.host_ip)
        except ValueError:
            return f"has the host_ip {port.host_ip[:60]!r}, which is not an IP address"
    return ""


def count_node_ports(ports: Iterable[PublishedPort]) -> tuple[int, int]:
    """Return what normalized ports take of each of `NODE_PORT_LIMITS`."""
    counts = [0 if is_long_range(port) else port.count for port in ports]
    return sum(counts), counts.count(0)


def count_replicas_that_fit(service: ServiceSpec, names: Mapping[str, str]) -> int:
    """Return how many replicas one node can publish, beside one more of another revision.

    Args:
        names: The full names of the project's networks, by key.
    """
    ports, container = normalize_ports(service.ports), service.task.container
    networks, aliases = _list_names(service, names)
    settings_bytes = _SETTINGS_BYTES + sum(
        _PUBLISHED_PORT_BYTES + _measure((port.host_ip, port.name, port.app_protocol))
        for port in ports
        if port.mode is PublishMode.INGRESS
    )
    for network, attachment in zip(networks, service.task.networks, strict=True):
        settings_bytes += _measure([network]) + _IPV4_BYTES if attachment.ipv4_address else 0
    port_count = len(ports) + sum(
        _ENDPOINT_PORTS_MAX if "-" in text else 1 for text in service.task.expose
    )
    port_names = sorted((port.name for port in ports if port.name), key=_count_bytes)
    hostname = container.hostname or ""
    hostname_bytes = NAME_BYTES_MAX if "{{" in hostname else len(hostname)
    group_bytes = (
        _GROUP_BYTES
        + _ENDPOINT_PORT_BYTES * min(port_count, _ENDPOINT_PORTS_MAX)
        + _measure((*port_names[-_ENDPOINT_PORTS_MAX:], *networks))
        + sum(map(_measure, aliases))
        + (hostname_bytes or _SHORT_ID_BYTES)
    )
    free_bytes = RECORD_BYTES_MAX - settings_bytes - group_bytes - _ENDPOINT_BYTES
    if reaches_docker(container) and not container.hostname:  # each has its own host name
        return max(0, free_bytes // (group_bytes + _ENDPOINT_BYTES))
    return max(0, (free_bytes - group_bytes) // _ENDPOINT_BYTES)


def _list_names(
    service: ServiceSpec, names: Mapping[str, str]
) -> tuple[list[str], set[tuple[str, str]]]:
    """Return a service's networks, and its (network, alias) pairs."""
    task = service.task
    networks = [names.get(attachment.network, attachment.network) for attachment in task.networks]
    return networks, {
        (network, alias)
        for network, attachment in zip(networks, task.networks, strict=True)
        for alias in (*attachment.aliases, *filter(None, [task.container_name]))
    }


def _measure(texts: Iterable[str]) -> int:
    return sum(_count_bytes(text) + 2 for text in texts)  # with its length


def _count_bytes(text: str) -> int:
    return len(text.encode(errors="replace"))
