"""Resolves a DNS query: answers it from the cluster's zone, refuses it, or has it forwarded.

- Zone responses are authoritative (AA) with a TTL of `RECORD_TTL_S`. Negative responses carry the
  zone's SOA record, so they are cached no longer than that (RFC 2308).
- ANY, zone transfers and classes other than IN are refused (RFC 8482), because their responses
  are much larger than the queries.
- Each variant of a response orders the addresses differently, which balances clients that use the
  first address: evenly, or weighted by `LookupResult.weighted_addresses`.
- `localhost` and `invalid` are never forwarded (RFC 6761).
"""

from __future__ import annotations

import dataclasses
import functools
import ipaddress
import struct
from collections.abc import MutableSequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

from dray.node.dns.core.names import ZONE_LABELS
from dray.node.dns.core.wire import (
    CLASS_IN,
    HEADER_BYTES,
    Query,
    RCode,
    Record,
    RType,
    answer_count,
    encode_name,
    encode_response,
    is_truncated,
)
from dray.node.dns.core.zone import DnsClient, LookupResult, SrvRecord, Zone

RECORD_TTL_S: Final = 1  # of every response from the zone
RESPONSE_VARIANTS_MAX: Final = 64  # cached record orders per response
ADDRESS_CACHE_SIZE: Final = 65_536  # enough for every endpoint of the largest supported cluster
_VARIABLE_LENGTH_VARIANTS_MAX: Final = 8  # more only if the records do not all fit in one
_REFUSED_TYPES: Final = frozenset({RType.ANY, RType.AXFR, RType.IXFR})
_SRV_PRIORITY: Final = 0
_SRV_WEIGHT: Final = 1
_LOOPBACK_ADDRESSES: Final = ("127.0.0.1", "::1")


class Shuffler(Protocol):
    """Shuffles addresses; `random.Random` implements it."""

    def shuffle(self, x: MutableSequence[Any]) -> None:
        """Put a list into random order."""
        ...


@dataclass(frozen=True, slots=True)
class EncodedResponse:
    """An encoded response.

    Attributes:
        variants: The same response with its records in different orders; at least one.
        zone_keys: The zone keys that it depends on.
        is_short_lived: No key invalidates it, so cache it for at most a second.
        is_cacheable: It may be cached for queries that differ only in their id.
        is_per_replica: It holds only for the container that asked.
    """

    variants: tuple[bytes, ...]
    zone_keys: frozenset[str] = frozenset()
    is_short_lived: bool = False
    is_cacheable: bool = True
    is_per_replica: bool = False


@dataclass(frozen=True, slots=True)
class ForwardDecision:
    """The name is outside the zone, so the query goes to an upstream server.

    Attributes:
        zone_keys: The zone's keys on which that depends.
    """

    query: Query
    zone_keys: frozenset[str]


def resolve(
    query: Query, zone: Zone, asker: DnsClient, rng: Shuffler, size_bytes_max: int
) -> EncodedResponse | ForwardDecision:
    """Return the answer to a query, or that it is to be forwarded.

    Args:
        size_bytes_max: Largest answer: see `max_udp_response_bytes`, or the limit of TCP.
    """
    if query.edns is not None and query.edns.version > 0:
        return build_error_response(query, RCode.BADVERS, size_bytes_max)
    if query.rclass != CLASS_IN or query.rtype in _REFUSED_TYPES:
        return build_error_response(query, RCode.REFUSED, size_bytes_max)
    if query.labels and query.labels[-1] in ("localhost", "invalid"):
        return _resolve_special_name(query, size_bytes_max)
    lookup = zone.look_up(query.labels, asker)
    if lookup.is_authoritative:
        return _build_response(query, lookup, rng, size_bytes_max)
    if asker.has_servers or not query.is_recursion_desired:
        return build_error_response(query, RCode.REFUSED, size_bytes_max)
    if asker.is_internal:
        return build_error_response(query, RCode.SERVFAIL, size_bytes_max)
    return ForwardDecision(query, lookup.zone_keys)


def build_error_response(query: Query, code: RCode, size_bytes_max: int) -> EncodedResponse:
    """Return a response with only a response code."""
    data = encode_response(query, code, size_bytes_max=size_bytes_max)
    return EncodedResponse((data,), is_short_lived=True, is_cacheable=query.is_cacheable)


def _encode_records(lookup: LookupResult, rtype: int) -> list[bytes]:
    """Return the records of a type at a name, on the wire, owned by the question's name."""
    if rtype == RType.A:
        return [
            _A_RECORD_PREFIX + data
            for data in map(_pack_address, lookup.addresses)
            if len(data) == 4
        ]
    if rtype == RType.AAAA:
        return [
            _AAAA_RECORD_PREFIX + data
            for data in map(_pack_address, lookup.addresses)
            if len(data) == 16
        ]
    if rtype == RType.SRV:
        rdatas = [_encode_srv_rdata(srv) for srv in lookup.srv_records]
    elif rtype == RType.PTR:
        rdatas = [encode_name(pointer) for pointer in lookup.ptr_targets]
    elif rtype == RType.SOA and lookup.name == ZONE_LABELS:
        rdatas = [_SOA_RDATA]
    else:
        rdatas = []
    return [Record(rtype, RECORD_TTL_S, data).to_wire() for data in rdatas]


def _build_response(
    query: Query, lookup: LookupResult, rng: Shuffler, size_bytes_max: int
) -> EncodedResponse:
    encoded_records = _encode_records(lookup, query.rtype) if lookup.exists else []
    if not encoded_records:
        code = RCode.NOERROR if lookup.exists else RCode.NXDOMAIN
        variants: tuple[bytes, ...] = (
            encode_response(
                query,
                code,
                authorities=(_SOA_RECORD,),
                is_authoritative=True,
                size_bytes_max=size_bytes_max,
            ),
        )
    elif lookup.is_per_replica:
        variants = (
            encode_response(
                query,
                RCode.NOERROR,
                encoded_records,
                is_authoritative=True,
                size_bytes_max=size_bytes_max,
            ),
        )
    else:
        if lookup.weighted_addresses:
            encoded_records = _encode_records(
                dataclasses.replace(lookup, addresses=lookup.weighted_addresses), query.rtype
            )
        rng.shuffle(encoded_records)
        variants = _build_variants(query, lookup, encoded_records, size_bytes_max)
    return EncodedResponse(
        variants, lookup.zone_keys, lookup.is_node_name, query.is_cacheable, lookup.is_per_replica
    )


def _build_variants(
    query: Query, lookup: LookupResult, encoded_records: list[bytes], size_bytes_max: int
) -> tuple[bytes, ...]:
    """Return the answer in different orders: rotations, so that each record is first equally."""
    additional = _encode_additional_records(lookup) if query.rtype == RType.SRV else ()

    def rendered(order: list[bytes]) -> bytes:
        return encode_response(
            query,
            RCode.NOERROR,
            order,
            additional=additional,
            is_authoritative=True,
            size_bytes_max=size_bytes_max,
        )

    if lookup.weighted_addresses:
        count = min(len(encoded_records), RESPONSE_VARIANTS_MAX)
        rotations = [len(encoded_records) * n // count for n in range(count)]
        return tuple(
            rendered(list(dict.fromkeys(encoded_records[at:] + encoded_records[:at])))
            for at in rotations
        )
    first = rendered(encoded_records)
    if len(encoded_records) == 1:
        return (first,)
    if is_truncated(first) or query.rtype not in (RType.A, RType.AAAA):
        # Enough of them that each record is in one.
        records_per_response = max(1, answer_count(first))
        count = min(
            len(encoded_records),
            max(_VARIABLE_LENGTH_VARIANTS_MAX, -(-len(encoded_records) // records_per_response)),
        )
        steps = [len(encoded_records) * n // count for n in range(1, count)]
        return (first, *(rendered(encoded_records[at:] + encoded_records[:at]) for at in steps))
    # All records have one length: a rotation is a slice of them written twice.
    start = HEADER_BYTES + len(query.question)
    size = len(encoded_records[0])
    end = start + size * len(encoded_records)
    head, twice, tail = first[:start], first[start:end] * 2, first[end:]
    count = min(len(encoded_records), RESPONSE_VARIANTS_MAX)
    at_bytes = [len(encoded_records) * n // count * size for n in range(count)]
    return tuple(head + twice[at : at + end - start] + tail for at in at_bytes)


def _encode_additional_records(lookup: LookupResult) -> tuple[bytes, ...]:
    """Return the addresses of the targets of service records, each once."""
    records: dict[bytes, None] = {}
    for srv in lookup.srv_records:
        owner = encode_name(srv.target)
        for address in filter(None, (srv.address, srv.address6)):
            data = _pack_address(address)
            rtype = RType.A if len(data) == 4 else RType.AAAA
            records[Record(rtype, RECORD_TTL_S, data, owner).to_wire()] = None
    return tuple(records)


def _resolve_special_name(query: Query, size_bytes_max: int) -> EncodedResponse:
    is_local = query.labels[-1] == "localhost"
    lookup = LookupResult(addresses=_LOOPBACK_ADDRESSES if is_local else ())
    records = _encode_records(lookup, query.rtype)
    code = RCode.NOERROR if is_local else RCode.NXDOMAIN
    return EncodedResponse(
        (encode_response(query, code, records, size_bytes_max=size_bytes_max),),
        is_cacheable=query.is_cacheable,
    )


@functools.lru_cache(ADDRESS_CACHE_SIZE)
def _pack_address(address: str) -> bytes:
    """Return a packed address. Cached, because parsing is half the cost of a cache miss."""
    return ipaddress.ip_address(address).packed


def _encode_srv_rdata(srv: SrvRecord) -> bytes:
    return struct.pack("!HHH", _SRV_PRIORITY, _SRV_WEIGHT, srv.port) + encode_name(srv.target)


def _encode_soa_rdata() -> bytes:
    """Return the zone's SOA data. The zone is its own name server and is never transferred."""
    names = encode_name(ZONE_LABELS) + encode_name(("hostmaster", *ZONE_LABELS))
    serial, refresh_s, retry_s, expire_s, negative_s = 1, 60, 60, 60, RECORD_TTL_S
    return names + struct.pack("!IIIII", serial, refresh_s, retry_s, expire_s, negative_s)


_SOA_RDATA: Final = _encode_soa_rdata()
_SOA_RECORD: Final = Record(RType.SOA, RECORD_TTL_S, _SOA_RDATA, encode_name(ZONE_LABELS)).to_wire()
_A_RECORD_PREFIX: Final = Record(RType.A, RECORD_TTL_S, bytes(4)).to_wire()[:-4]
_AAAA_RECORD_PREFIX: Final = Record(RType.AAAA, RECORD_TTL_S, bytes(16)).to_wire()[:-16]
