"""Encodes and decodes the gossip fact in which a node publishes its endpoints of a service.

One fact for each node and service: its name is "service:" project "/" service, its value a
`ServiceFacts`. Endpoints that share ports, networks, aliases and epoch (mostly those of one service
revision) form a group, so that an endpoint costs 25 bytes:

    value     = form (1) · service revision · marks (1) · VIP · static addresses, if marked
                · published ports · groups
    static    = network · IPv4 (4)
    published = target (2) · published (2) · its end (2) · protocol (1) · mode, mark (1) · 3 texts
    group     = share + 1 (0: none), if marked · ports · networks · aliases · generation
                · create revision · endpoints
    port      = number (2) · protocol (1) · name
    endpoint  = slot (4) · task id (16) · marks (1) · IPv4 (4, if marked) · IPv6 (16, if marked)

Lists are preceded by their length. Decoding never raises: every count and length has a limit, and
bytes that no encoder wrote give a `Malformed`. What is decoded is canonical: packing it again gives
the same bytes.
"""

from __future__ import annotations

import struct
from typing import Final

from dray.model import (
    Endpoint,
    EndpointPort,
    Epoch,
    Health,
    PortProtocol,
    PublishedPort,
    PublishMode,
    ServiceFacts,
    ServiceKey,
    ServiceRevision,
    SlotKey,
)
from dray.names import TaskId, id_text
from dray.node.gossip.core.wire.binary import (
    Malformed,
    Reader,
    WireError,
    Writer,
    address_bytes,
    address_text,
)

__all__ = [
    "FACT_NAME_BYTES_MAX",
    "FACT_VALUE_BYTES_MAX",
    "pack_service",
    "service_fact_name",
    "service_of_fact",
    "unpack_service",
]

FACT_NAME_BYTES_MAX: Final = 200  # "service:", a project of 63, "/", a service's name of 128
FACT_VALUE_BYTES_MAX: Final = 16_384  # bytes; half of what a node may publish in all
ENDPOINTS_PER_FACT_MAX: Final = 508  # tasks of a node
PUBLISHED_MAX: Final = 256
PORTS_MAX: Final = 64
NETWORKS_MAX: Final = 64
ALIASES_MAX: Final = 256
NAME_BYTES_MAX: Final = 255

_FORMAT_VERSION: Final = 1
_SERVICE_FACT_PREFIX: Final = "service:"
_PROTOCOLS: Final = ("tcp", "udp", "sctp")
_PORT_PROTOCOLS_BY_VALUE: Final = {protocol.value: protocol for protocol in PortProtocol}
_PORT_TAKEOVER_FLAG: Final = 0x80  # beside the mode of a published port
_PUBLISH_MODES_BY_VALUE: Final = {mode.value: mode for mode in PublishMode}
_HEALTH_BY_VALUE: Final = {health.value: health for health in Health}
_AFFINITY_FLAG: Final = 0x01
_STATIC_ADDRESSES_FLAG: Final = 0x02
_TRAFFIC_SHARES_FLAG: Final = (
    0x04  # older releases cannot read it: the leader begins no canary update
)
_HEALTH_MASK: Final = 0x07
_DRAINING_FLAG: Final = 0x08
_HAS_IPV4_FLAG: Final = 0x10
_HAS_IPV6_FLAG: Final = 0x20
_ENDPOINT_FLAGS: Final = _HEALTH_MASK | _DRAINING_FLAG | _HAS_IPV4_FLAG | _HAS_IPV6_FLAG
_ENDPOINT_STRUCT: Final = struct.Struct(">I16sB")
_U32_MAX: Final = 2**32 - 1
_U63_MAX: Final = 2**63 - 1

_ENCODED_TRAFFIC_SHARE_MAX: Final = 101  # per cent, plus one

_EndpointGroupKey = tuple[
    tuple[EndpointPort, ...], tuple[str, ...], tuple[tuple[str, str], ...], Epoch, int | None
]


def service_fact_name(service: ServiceKey) -> str:
    """Return the name of the fact that holds what a node publishes about a service."""
    return f"{_SERVICE_FACT_PREFIX}{service.project}/{service.service}"


def service_of_fact(name: str) -> ServiceKey | None:
    """Return the service that a fact is about, or None for a fact about anything else."""
    project, slash, service = name.removeprefix(_SERVICE_FACT_PREFIX).partition("/")
    if (
        not name.startswith(_SERVICE_FACT_PREFIX)
        or not slash
        or not project
        or not service
        or "/" in service
    ):
        return None
    return ServiceKey(project, service)


def pack_service(facts: ServiceFacts) -> bytes | Malformed:
    """Return the value of the fact of one service on this node.

    The order of endpoints does not matter: equal sets give equal bytes. More than the limits allow,
    or ids or addresses that are not in their canonical text form, give a `Malformed`.
    """
    groups: dict[_EndpointGroupKey, list[Endpoint]] = {}
    for endpoint in facts.endpoints:
        group_key = (
            endpoint.ports,
            endpoint.networks,
            endpoint.aliases,
            endpoint.epoch,
            endpoint.share,
        )
        groups.setdefault(group_key, []).append(endpoint)
    writer = Writer()
    has_shares = any(endpoint.share is not None for endpoint in facts.endpoints)
    try:
        writer.fixed(_FORMAT_VERSION, 1)
        writer.uvarint(facts.service_revision)
        flags = _AFFINITY_FLAG if facts.affinity else 0
        flags |= _TRAFFIC_SHARES_FLAG if has_shares else 0
        writer.fixed(flags | (_STATIC_ADDRESSES_FLAG if facts.static else 0), 1)
        writer.address(facts.vip)
        if facts.static:
            _write_static_addresses(writer, facts.static)
        _write_count(writer, len(facts.published), PUBLISHED_MAX)
        for port in facts.published:
            _write_published_port(writer, port)
        writer.uvarint(len(groups))
        heads = sorted(
            (_pack_group_header(group_key, has_shares=has_shares), members)
            for group_key, members in groups.items()
        )
        for head, members in heads:
            writer.raw(head)
            writer.uvarint(len(members))
            for packed in sorted(map(_pack_endpoint, members)):
                writer.raw(packed)
    except WireError as error:
        return Malformed(str(error))
    if len(facts.endpoints) > ENDPOINTS_PER_FACT_MAX:
        return Malformed(f"more than {ENDPOINTS_PER_FACT_MAX} endpoints")
    value = writer.take()
    if len(value) > FACT_VALUE_BYTES_MAX:
        return Malformed(f"{len(value)} bytes where the limit is {FACT_VALUE_BYTES_MAX}")
    return value


def unpack_service(service: ServiceKey, value: bytes) -> ServiceFacts | Malformed:
    """Decode the fact of `service`; its endpoints are sorted by (slot, task id).

    Never raises, and never builds more than the limits allow.
    """
    if len(value) > FACT_VALUE_BYTES_MAX:
        return Malformed(f"{len(value)} bytes where the limit is {FACT_VALUE_BYTES_MAX}")
    try:
        return _read_service_facts(service, Reader(value))
    except WireError as error:
        return Malformed(str(error))


def _read_service_facts(service: ServiceKey, reader: Reader) -> ServiceFacts:
    format_version = reader.fixed(1)
    if format_version != _FORMAT_VERSION:
        raise WireError(f"unknown format {format_version} of a service fact")
    revision = ServiceRevision(reader.uvarint(_U63_MAX))
    flags = reader.fixed(1)
    if flags & ~(_AFFINITY_FLAG | _STATIC_ADDRESSES_FLAG | _TRAFFIC_SHARES_FLAG):
        raise WireError(f"unknown flags {flags:#x}")
    vip = reader.address()
    static = _read_static_addresses(reader) if flags & _STATIC_ADDRESSES_FLAG else ()
    published = tuple(_read_published_port(reader) for _ in range(reader.uvarint(PUBLISHED_MAX)))
    endpoints: list[Endpoint] = []
    last_head = b""
    has_shares = bool(flags & _TRAFFIC_SHARES_FLAG)
    for _ in range(reader.uvarint(ENDPOINTS_PER_FACT_MAX)):
        start = reader.at
        group_key = _unpack_group_header(reader, has_shares=has_shares)
        head = reader.since(start)
        if head <= last_head:
            raise WireError("groups out of order")
        last_head = head
        endpoints += _unpack_endpoints(
            service, reader, group_key, ENDPOINTS_PER_FACT_MAX - len(endpoints)
        )
    reader.end()
    if has_shares and all(endpoint.share is None for endpoint in endpoints):
        raise WireError("marked as having shares, and has none")
    endpoints.sort(key=lambda endpoint: (endpoint.slot.slot, endpoint.task_id))
    is_affine = bool(flags & _AFFINITY_FLAG)
    return ServiceFacts(revision, vip, published, is_affine, tuple(endpoints), static)


def _write_static_addresses(writer: Writer, static: tuple[tuple[str, str], ...]) -> None:
    _write_count(writer, len(static), NETWORKS_MAX)
    for network, address in sorted(static):
        writer.text(network, NAME_BYTES_MAX)
        packed = address_bytes(address)
        if len(packed) != 4:
            raise WireError("a static address that is not IPv4")
        writer.raw(packed)


def _read_static_addresses(reader: Reader) -> tuple[tuple[str, str], ...]:
    count = reader.uvarint(NETWORKS_MAX)
    addresses = [(reader.text(NAME_BYTES_MAX), address_text(reader.raw(4))) for _ in range(count)]
    if not addresses or addresses != sorted(set(addresses)):
        raise WireError("static addresses out of order")
    return tuple(addresses)


def _write_published_port(writer: Writer, port: PublishedPort) -> None:
    writer.fixed(port.target, 2)
    writer.fixed(port.published, 2)
    writer.fixed(port.published_end, 2)
    writer.fixed(port.protocol.value, 1)
    writer.fixed(port.mode.value | (_PORT_TAKEOVER_FLAG if port.takes_over else 0), 1)
    writer.text(port.host_ip, NAME_BYTES_MAX)
    writer.text(port.name, NAME_BYTES_MAX)
    writer.text(port.app_protocol, NAME_BYTES_MAX)


def _read_published_port(reader: Reader) -> PublishedPort:
    target, published, end = reader.fixed(2), reader.fixed(2), reader.fixed(2)
    protocol, mode_and_flag = reader.fixed(1), reader.fixed(1)
    mode = mode_and_flag & ~_PORT_TAKEOVER_FLAG
    if protocol not in _PORT_PROTOCOLS_BY_VALUE or mode not in _PUBLISH_MODES_BY_VALUE:
        raise WireError(f"there is no protocol {protocol} or mode {mode}")
    return PublishedPort(
        target,
        published,
        end,
        _PORT_PROTOCOLS_BY_VALUE[protocol],
        _PUBLISH_MODES_BY_VALUE[mode],
        reader.text(NAME_BYTES_MAX),
        reader.text(NAME_BYTES_MAX),
        reader.text(NAME_BYTES_MAX),
        takes_over=bool(mode_and_flag & _PORT_TAKEOVER_FLAG),
    )


def _pack_group_header(group_key: _EndpointGroupKey, *, has_shares: bool) -> bytes:
    ports, networks, aliases, epoch, share = group_key
    writer = Writer()
    if has_shares:
        if share is not None and not 0 <= share < _ENCODED_TRAFFIC_SHARE_MAX:
            raise WireError("a share beyond 100 %")
        writer.fixed(0 if share is None else share + 1, 1)
    _write_count(writer, len(ports), PORTS_MAX)
    for port in ports:
        if port.protocol not in _PROTOCOLS:
            raise WireError(f"there is no protocol {port.protocol!r}")
        writer.fixed(port.number, 2)
        writer.fixed(_PROTOCOLS.index(port.protocol), 1)
        writer.text(port.name, NAME_BYTES_MAX)
    _write_count(writer, len(networks), NETWORKS_MAX)
    for network in networks:
        writer.text(network, NAME_BYTES_MAX)
    _write_count(writer, len(aliases), ALIASES_MAX)
    for network, alias in aliases:
        writer.text(network, NAME_BYTES_MAX)
        writer.text(alias, NAME_BYTES_MAX)
    if epoch.generation > _U32_MAX or epoch.create_revision > _U63_MAX:
        raise WireError("a generation beyond 32 bits or a store revision beyond 63")
    writer.uvarint(epoch.generation)
    writer.uvarint(epoch.create_revision)
    return writer.take()


def _unpack_group_header(reader: Reader, *, has_shares: bool) -> _EndpointGroupKey:
    share = reader.fixed(1) if has_shares else 0
    if share > _ENCODED_TRAFFIC_SHARE_MAX:
        raise WireError("a share beyond 100 %")
    ports = tuple(_unpack_port(reader) for _ in range(reader.uvarint(PORTS_MAX)))
    networks = tuple(reader.text(NAME_BYTES_MAX) for _ in range(reader.uvarint(NETWORKS_MAX)))
    aliases = tuple(
        (reader.text(NAME_BYTES_MAX), reader.text(NAME_BYTES_MAX))
        for _ in range(reader.uvarint(ALIASES_MAX))
    )
    epoch = Epoch(reader.uvarint(_U32_MAX), reader.uvarint(_U63_MAX))
    return ports, networks, aliases, epoch, share - 1 if share else None


def _pack_endpoint(endpoint: Endpoint) -> bytes:
    if not 0 <= endpoint.slot.slot <= _U32_MAX:
        raise WireError("a slot beyond 32 bits")
    if ":" in endpoint.address or (endpoint.address6 and ":" not in endpoint.address6):
        raise WireError("an address of the wrong family")
    flags = endpoint.health.value | (_DRAINING_FLAG if endpoint.draining else 0)
    address, address6 = address_bytes(endpoint.address), address_bytes(endpoint.address6)
    flags |= (_HAS_IPV4_FLAG if address else 0) | (_HAS_IPV6_FLAG if address6 else 0)
    writer = Writer()
    writer.fixed(endpoint.slot.slot, 4)
    writer.id(endpoint.task_id)
    writer.fixed(flags, 1)
    return writer.take() + address + address6


def _write_count(writer: Writer, count: int, count_max: int) -> None:
    if count > count_max:
        raise WireError(f"{count} where the limit is {count_max}")
    writer.uvarint(count)


def _unpack_port(reader: Reader) -> EndpointPort:
    number = reader.fixed(2)
    protocol = reader.fixed(1)
    if protocol >= len(_PROTOCOLS):
        raise WireError(f"there is no protocol {protocol}")
    return EndpointPort(number, _PROTOCOLS[protocol], reader.text(NAME_BYTES_MAX))


def _unpack_endpoints(
    service: ServiceKey, reader: Reader, group_key: _EndpointGroupKey, endpoints_max: int
) -> list[Endpoint]:
    """Decode the endpoints of one group. This is the hot loop of a join, so it makes few calls."""
    ports, networks, aliases, epoch, share = group_key
    project, name = service.project, service.service
    count = reader.uvarint(endpoints_max)
    if count == 0:
        raise WireError("an empty group")
    endpoints: list[Endpoint] = []
    last = b""
    for _ in range(count):
        start = reader.at
        slot, task_id, flags = _ENDPOINT_STRUCT.unpack(reader.raw(_ENDPOINT_STRUCT.size))
        if flags & ~_ENDPOINT_FLAGS or flags & _HEALTH_MASK not in _HEALTH_BY_VALUE:
            raise WireError(f"unknown flags {flags:#x}")
        address = address_text(reader.raw(4)) if flags & _HAS_IPV4_FLAG else ""
        address6 = address_text(reader.raw(16)) if flags & _HAS_IPV6_FLAG else ""
        packed = reader.since(start)
        if packed < last:
            raise WireError("endpoints out of order")
        last = packed
        endpoints.append(
            Endpoint(
                SlotKey(project, name, slot),
                TaskId(id_text(task_id)),
                epoch,
                address,
                address6,
                _HEALTH_BY_VALUE[flags & _HEALTH_MASK],
                bool(flags & _DRAINING_FLAG),
                ports,
                networks,
                aliases,
                share,
            )
        )
    return endpoints
