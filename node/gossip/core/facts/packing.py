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
bytes that no encoder wrote give a `MalformedData`. What is decoded is canonical: packing it again
gives the same bytes.
"""

from __future__ import annotations

import functools
import struct
from dataclasses import dataclass, field, replace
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
    CODEC_CACHE_SIZE,
    BinaryReader,
    BinaryWriter,
    MalformedData,
    WireError,
    pack_ip_address,
    unpack_ip_address,
)

FACT_VALUE_BYTES_MAX: Final = 16_384  # part of the format: receivers reject more
ENDPOINTS_PER_FACT_MAX: Final = 508  # tasks of a node
PUBLISHED_PORTS_MAX: Final = 256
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
_TRAFFIC_SHARES_FLAG: Final = 0x04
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

ZONE_FACT_NAME: Final = "node:zone"  # its value is the node's label `zone`
_PREFERENCE_PREFIX: Final = "near:"  # no longer than "service:", so that the name fits too


def service_fact_name(service: ServiceKey) -> str:
    """Return the name of the fact that holds what a node publishes about a service."""
    return f"{_SERVICE_FACT_PREFIX}{service.project}/{service.service}"


@functools.lru_cache(CODEC_CACHE_SIZE)
def parse_service_fact_name(name: str) -> ServiceKey | None:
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


def encode_service_facts(facts: ServiceFacts) -> bytes | MalformedData:
    """Return the value of the fact of one service on this node.

    The order of endpoints does not matter: equal sets give equal bytes. More than the limits allow,
    or ids or addresses that are not in their canonical text form, give a `MalformedData`. IPv6
    addresses are left out if only the rest fits; clients then use IPv4.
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
    writer = BinaryWriter()
    has_shares = any(endpoint.share is not None for endpoint in facts.endpoints)
    try:
        writer.write_uint(_FORMAT_VERSION, 1)
        writer.write_uvarint(facts.service_revision)
        flags = _AFFINITY_FLAG if facts.affinity else 0
        flags |= _TRAFFIC_SHARES_FLAG if has_shares else 0
        writer.write_uint(flags | (_STATIC_ADDRESSES_FLAG if facts.static else 0), 1)
        writer.write_ip_address(facts.vip)
        if facts.static:
            _write_static_addresses(writer, facts.static)
        _write_count(writer, len(facts.published), PUBLISHED_PORTS_MAX)
        for port in facts.published:
            _write_published_port(writer, port)
        writer.write_uvarint(len(groups))
        heads = sorted(
            (_pack_group_header(group_key, has_shares=has_shares), members)
            for group_key, members in groups.items()
        )
        for head, members in heads:
            writer.write_raw(head)
            writer.write_uvarint(len(members))
            for packed in sorted(map(_pack_endpoint, members)):
                writer.write_raw(packed)
    except WireError as error:
        return MalformedData(str(error))
    if len(facts.endpoints) > ENDPOINTS_PER_FACT_MAX:
        return MalformedData(f"more than {ENDPOINTS_PER_FACT_MAX} endpoints")
    value = writer.to_bytes()
    if len(value) > FACT_VALUE_BYTES_MAX and any(endpoint.address6 for endpoint in facts.endpoints):
        endpoints = tuple(replace(endpoint, address6="") for endpoint in facts.endpoints)
        return encode_service_facts(replace(facts, endpoints=endpoints))
    if len(value) > FACT_VALUE_BYTES_MAX:
        return MalformedData(f"{len(value)} bytes where the limit is {FACT_VALUE_BYTES_MAX}")
    return value


def decode_service_facts(service: ServiceKey, value: bytes) -> ServiceFacts | MalformedData:
    """Decode the fact of `service`; its endpoints are sorted by (slot, task id).

    Never raises, and never builds more than the limits allow.
    """
    if len(value) > FACT_VALUE_BYTES_MAX:
        return MalformedData(f"{len(value)} bytes where the limit is {FACT_VALUE_BYTES_MAX}")
    try:
        return _read_service_facts(service, BinaryReader(value))
    except WireError as error:
        return MalformedData(str(error))


@dataclass(slots=True)
class _LastDecoded:
    """The last settings and group header of a service, with their bytes.

    All nodes publish the same ones, so comparing bytes usually replaces decoding them.
    """

    settings: tuple[bytes, ServiceFacts, bool] | None = None
    groups_by_has_shares: dict[bool, tuple[bytes, _EndpointGroup]] = field(default_factory=dict)


@functools.lru_cache(CODEC_CACHE_SIZE)
def _get_last_decoded(service: ServiceKey) -> _LastDecoded:
    return _LastDecoded()


def _read_service_facts(service: ServiceKey, reader: BinaryReader) -> ServiceFacts:
    last = _get_last_decoded(service)
    known = last.settings
    if known is None or not reader.skip_prefix(known[0]):
        settings, has_shares = _read_settings(reader)
        known = last.settings = (reader.bytes_read_since(0), settings, has_shares)
    _, settings, has_shares = known
    endpoints: list[Endpoint] = []
    last_head = b""
    for _ in range(reader.read_uvarint(ENDPOINTS_PER_FACT_MAX)):
        start, header = reader.offset, last.groups_by_has_shares.get(has_shares)
        if header is None or not reader.skip_prefix(header[0]):
            group = _intern_group(service, _unpack_group_header(reader, has_shares=has_shares))
            header = last.groups_by_has_shares[has_shares] = (reader.bytes_read_since(start), group)
        head, group = header
        if head <= last_head:
            raise WireError("groups out of order")
        last_head = head
        endpoints += _unpack_endpoints(reader, group, ENDPOINTS_PER_FACT_MAX - len(endpoints))
    reader.expect_end()
    if has_shares and all(endpoint.share is None for endpoint in endpoints):
        raise WireError("marked as having shares, and has none")
    endpoints.sort(key=lambda endpoint: (endpoint.slot.slot, endpoint.task_id))
    return ServiceFacts(
        settings.service_revision,
        settings.vip,
        settings.published,
        settings.affinity,
        tuple(endpoints),
        settings.static,
    )


def _read_settings(reader: BinaryReader) -> tuple[ServiceFacts, bool]:
    """Return what precedes the groups, and whether those have shares."""
    format_version = reader.read_uint(1)
    if format_version != _FORMAT_VERSION:
        raise WireError(f"unknown format {format_version} of a service fact")
    revision = ServiceRevision(reader.read_uvarint(_U63_MAX))
    flags = reader.read_uint(1)
    if flags & ~(_AFFINITY_FLAG | _STATIC_ADDRESSES_FLAG | _TRAFFIC_SHARES_FLAG):
        raise WireError(f"unknown flags {flags:#x}")
    vip = reader.read_ip_address()
    static = _read_static_addresses(reader) if flags & _STATIC_ADDRESSES_FLAG else ()
    published = tuple(
        _read_published_port(reader) for _ in range(reader.read_uvarint(PUBLISHED_PORTS_MAX))
    )
    settings = ServiceFacts(revision, vip, published, bool(flags & _AFFINITY_FLAG), (), static)
    return settings, bool(flags & _TRAFFIC_SHARES_FLAG)


def _write_static_addresses(writer: BinaryWriter, static: tuple[tuple[str, str], ...]) -> None:
    _write_count(writer, len(static), NETWORKS_MAX)
    for network, address in sorted(static):
        writer.write_text(network, NAME_BYTES_MAX)
        packed = pack_ip_address(address)
        if len(packed) != 4:
            raise WireError("a static address that is not IPv4")
        writer.write_raw(packed)


def _read_static_addresses(reader: BinaryReader) -> tuple[tuple[str, str], ...]:
    count = reader.read_uvarint(NETWORKS_MAX)
    addresses = [
        (reader.read_text(NAME_BYTES_MAX), unpack_ip_address(reader.read_raw(4)))
        for _ in range(count)
    ]
    if not addresses or addresses != sorted(set(addresses)):
        raise WireError("static addresses out of order")
    return tuple(addresses)


def _write_published_port(writer: BinaryWriter, port: PublishedPort) -> None:
    writer.write_uint(port.target, 2)
    writer.write_uint(port.published, 2)
    writer.write_uint(port.published_end, 2)
    writer.write_uint(port.protocol.value, 1)
    writer.write_uint(port.mode.value | (_PORT_TAKEOVER_FLAG if port.takes_over else 0), 1)
    writer.write_text(port.host_ip, NAME_BYTES_MAX)
    writer.write_text(port.name, NAME_BYTES_MAX)
    writer.write_text(port.app_protocol, NAME_BYTES_MAX)


def _read_published_port(reader: BinaryReader) -> PublishedPort:
    target, published, end = reader.read_uint(2), reader.read_uint(2), reader.read_uint(2)
    protocol, mode_and_flag = reader.read_uint(1), reader.read_uint(1)
    mode = mode_and_flag & ~_PORT_TAKEOVER_FLAG
    if protocol not in _PORT_PROTOCOLS_BY_VALUE or mode not in _PUBLISH_MODES_BY_VALUE:
        raise WireError(f"there is no protocol {protocol} or mode {mode}")
    return PublishedPort(
        target,
        published,
        end,
        _PORT_PROTOCOLS_BY_VALUE[protocol],
        _PUBLISH_MODES_BY_VALUE[mode],
        reader.read_text(NAME_BYTES_MAX),
        reader.read_text(NAME_BYTES_MAX),
        reader.read_text(NAME_BYTES_MAX),
        takes_over=bool(mode_and_flag & _PORT_TAKEOVER_FLAG),
    )


def _pack_group_header(group_key: _EndpointGroupKey, *, has_shares: bool) -> bytes:
    ports, networks, aliases, epoch, share = group_key
    writer = BinaryWriter()
    if has_shares:
        if share is not None and not 0 <= share < _ENCODED_TRAFFIC_SHARE_MAX:
            raise WireError("a share beyond 100 %")
        writer.write_uint(0 if share is None else share + 1, 1)
    _write_count(writer, len(ports), PORTS_MAX)
    for port in ports:
        if port.protocol not in _PROTOCOLS:
            raise WireError(f"there is no protocol {port.protocol!r}")
        writer.write_uint(port.number, 2)
        writer.write_uint(_PROTOCOLS.index(port.protocol), 1)
        writer.write_text(port.name, NAME_BYTES_MAX)
    _write_count(writer, len(networks), NETWORKS_MAX)
    for network in networks:
        writer.write_text(network, NAME_BYTES_MAX)
    _write_count(writer, len(aliases), ALIASES_MAX)
    for network, alias in aliases:
        writer.write_text(network, NAME_BYTES_MAX)
        writer.write_text(alias, NAME_BYTES_MAX)
    if epoch.generation > _U32_MAX or epoch.create_revision > _U63_MAX:
        raise WireError("a generation beyond 32 bits or a store revision beyond 63")
    writer.write_uvarint(epoch.generation)
    writer.write_uvarint(epoch.create_revision)
    return writer.to_bytes()


def _unpack_group_header(reader: BinaryReader, *, has_shares: bool) -> _EndpointGroupKey:
    share = reader.read_uint(1) if has_shares else 0
    if share > _ENCODED_TRAFFIC_SHARE_MAX:
        raise WireError("a share beyond 100 %")
    ports = tuple(_unpack_port(reader) for _ in range(reader.read_uvarint(PORTS_MAX)))
    networks = tuple(
        reader.read_text(NAME_BYTES_MAX) for _ in range(reader.read_uvarint(NETWORKS_MAX))
    )
    aliases = tuple(
        (reader.read_text(NAME_BYTES_MAX), reader.read_text(NAME_BYTES_MAX))
        for _ in range(reader.read_uvarint(ALIASES_MAX))
    )
    epoch = Epoch(reader.read_uvarint(_U32_MAX), reader.read_uvarint(_U63_MAX))
    return ports, networks, aliases, epoch, share - 1 if share else None


def _pack_endpoint(endpoint: Endpoint) -> bytes:
    if not 0 <= endpoint.slot.slot <= _U32_MAX:
        raise WireError("a slot beyond 32 bits")
    if ":" in endpoint.address or (endpoint.address6 and ":" not in endpoint.address6):
        raise WireError("an address of the wrong family")
    flags = endpoint.health.value | (_DRAINING_FLAG if endpoint.draining else 0)
    address, address6 = pack_ip_address(endpoint.address), pack_ip_address(endpoint.address6)
    flags |= (_HAS_IPV4_FLAG if address else 0) | (_HAS_IPV6_FLAG if address6 else 0)
    writer = BinaryWriter()
    writer.write_uint(endpoint.slot.slot, 4)
    writer.write_id(endpoint.task_id)
    writer.write_uint(flags, 1)
    return writer.to_bytes() + address + address6


def _write_count(writer: BinaryWriter, count: int, count_max: int) -> None:
    if count > count_max:
        raise WireError(f"{count} where the limit is {count_max}")
    writer.write_uvarint(count)


def _unpack_port(reader: BinaryReader) -> EndpointPort:
    number = reader.read_uint(2)
    protocol = reader.read_uint(1)
    if protocol >= len(_PROTOCOLS):
        raise WireError(f"there is no protocol {protocol}")
    return EndpointPort(number, _PROTOCOLS[protocol], reader.read_text(NAME_BYTES_MAX))


@dataclass(frozen=True, slots=True, eq=False)
class _EndpointGroup:
    """What some endpoints share. It is hashed by identity, which is cheap; see `_intern_group`."""

    service: ServiceKey
    key: _EndpointGroupKey


_intern_group: Final = functools.lru_cache(CODEC_CACHE_SIZE)(_EndpointGroup)


def _unpack_endpoints(
    reader: BinaryReader, group: _EndpointGroup, endpoints_max: int
) -> list[Endpoint]:
    """Decode the endpoints of one group. This is the hot loop of a join, so it makes few calls."""
    count = reader.read_uvarint(endpoints_max)
    if count == 0:
        raise WireError("an empty group")
    endpoints: list[Endpoint] = []
    last = b""
    for _ in range(count):
        head = reader.read_raw(_ENDPOINT_STRUCT.size)
        ipv4 = reader.read_raw(4) if head[-1] & _HAS_IPV4_FLAG else b""
        ipv6 = reader.read_raw(16) if head[-1] & _HAS_IPV6_FLAG else b""
        if (packed := head + ipv4 + ipv6) < last:
            raise WireError("endpoints out of order")
        last = packed
        endpoints.append(_decode_endpoint(group, head, ipv4, ipv6))
    return endpoints


@functools.lru_cache(CODEC_CACHE_SIZE)
def _decode_endpoint(group: _EndpointGroup, head: bytes, ipv4: bytes, ipv6: bytes) -> Endpoint:
    """Cached, because a change of one task resends all endpoints of its service on that node."""
    slot, task_id, flags = _ENDPOINT_STRUCT.unpack(head)
    if flags & ~_ENDPOINT_FLAGS or flags & _HEALTH_MASK not in _HEALTH_BY_VALUE:
        raise WireError(f"unknown flags {flags:#x}")
    ports, networks, aliases, epoch, share = group.key
    return Endpoint(
        SlotKey(group.service.project, group.service.service, slot),
        TaskId(id_text(task_id)),
        epoch,
        unpack_ip_address(ipv4),
        unpack_ip_address(ipv6),
        _HEALTH_BY_VALUE[flags & _HEALTH_MASK],
        bool(flags & _DRAINING_FLAG),
        ports,
        networks,
        aliases,
        share,
    )


# ---- zones ---------------------------------------------------------------------------------------
# Names the facts with which a service prefers the endpoints in the caller's zone. They are separate
# from the service's own fact, because a receiver rejects a fact with an unknown flag, but passes a
# fact with an unknown name on.


def preference_fact_name(service: ServiceKey) -> str:
    """Return the name of the fact whose presence marks a node's endpoints of a service."""
    return f"{_PREFERENCE_PREFIX}{service.project}/{service.service}"


def parse_preference_fact_name(name: str) -> ServiceKey | None:
    """Return the service that a preference is about, or None for any other fact."""
    if not name.startswith(_PREFERENCE_PREFIX):
        return None
    project, _, service = name.removeprefix(_PREFERENCE_PREFIX).partition("/")
    return ServiceKey(project, service)
