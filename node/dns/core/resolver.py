"""Resolves a DNS query: answers it from the cluster's zone, refuses it, or has it forwarded.

- Zone responses are authoritative (AA) with a TTL of `TTL_S`. Negative responses carry the zone's
  SOA record, so they are cached no longer than that (RFC 2308).
- ANY, zone transfers and classes other than IN are refused (RFC 8482), because their responses
  are much larger than the queries.
- Each variant of a response orders the addresses differently, which balances clients that use the
  first address: evenly, or weighted by `LookupResult.turns`.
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
    HEADER_BYTES,
    IN,
    Query,
    RCode,
    Record,
    RType,
    answer_count,
    is_truncated,
    name_bytes,
    render,
)
from dray.node.dns.core.zone import DnsClient, LookupResult, Srv, Zone

__all__ = [
    "TTL_S",
    "VARIANTS_MAX",
    "Answer",
    "Forward",
    "Rng",
    "build_error_response",
    "resolve",
]

TTL_S: Final = 1  # of every response from the zone
VARIANTS_MAX: Final = 64  # cached record orders per response
ADDRESS_CACHE_SIZE: Final = 65_536  # enough for every endpoint of the largest supported cluster
_VARIABLE_LENGTH_VARIANTS_MAX: Final = 8  # more only if the records do not all fit in one
_REFUSED_TYPES: Final = frozenset({RType.ANY, RType.AXFR, RType.IXFR})
_SRV_PRIORITY: Final = 0
_SRV_WEIGHT: Final = 1
_LOOPBACK_ADDRESSES: Final = ("127.0.0.1", "::1")


class Rng(Protocol):
    """Shuffles addresses; `random.Random` implements it."""

    def shuffle(self, x: MutableSequence[Any]) -> None:
        """Put a list into random order."""
        ...


@dataclass(frozen=True, slots=True)
class Answer:
    """An encoded response.

    Attributes:
        variants: The same response with its records in different orders; at least one.
        keys: The zone keys that it depends on.
        is_brief: No key invalidates it, so cache it for at most a second.
        is_reusable: It may be cached for queries that differ only in their id.
    """

    variants: tuple[bytes, ...]
    keys: frozenset[str] = frozenset()
    is_brief: bool = False
    is_reusable: bool = True


@dataclass(frozen=True, slots=True)
class Forward:
    """The name is outside the zone, so the query goes to an upstream server.

    Attributes:
        query: The query.
        keys: The zone's keys on which that depends.
    """

    query: Query
    keys: frozenset[str]


def resolve(
    query: Query, zone: Zone, asker: DnsClient, rng: Rng, size_bytes_max: int
) -> Answer | Forward:
    """Return the answer to a query, or that it is to be forwarded.

    Args:
        query: The query.
        zone: The zone as it is now.
        asker: Who asks.
        rng: Draws the order of addresses.
        size_bytes_max: Largest answer: see `limit_bytes`, or the limit of TCP.
    """
    if query.edns is not None and query.edns.version > 0:
        return build_error_response(query, RCode.BADVERS, size_bytes_max)
    if query.rclass != IN or query.rtype in _REFUSED_TYPES:
        return build_error_response(query, RCode.REFUSED, size_bytes_max)
    if query.labels and query.labels[-1] in ("localhost", "invalid"):
        return _resolve_special_name(query, size_bytes_max)
    lookup = zone.find(query.labels, asker)
    if lookup.is_ours:
        return _build_response(query, lookup, rng, size_bytes_max)
    if asker.has_servers or not query.is_recursion_desired:
        return build_error_response(query, RCode.REFUSED, size_bytes_max)
    return Forward(query, lookup.keys)


def build_error_response(query: Query, code: RCode, size_bytes_max: int) -> Answer:
    """Return a response with only a response code."""
    data = render(query, code, size_bytes_max=size_bytes_max)
    return Answer((data,), is_brief=True, is_reusable=query.is_reusable)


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
        rdatas = [_encode_srv_rdata(srv) for srv in lookup.ports]
    elif rtype == RType.PTR:
        rdatas = [name_bytes(pointer) for pointer in lookup.pointers]
    elif rtype == RType.SOA and lookup.name == ZONE_LABELS:
        rdatas = [_SOA_RDATA]
    else:
        rdatas = []
    return [Record(rtype, TTL_S, data).on_wire() for data in rdatas]


def _build_response(query: Query, lookup: LookupResult, rng: Rng, size_bytes_max: int) -> Answer:
    encoded_records = _encode_records(lookup, query.rtype) if lookup.exists else []
    if not encoded_records:
        code = RCode.NOERROR if lookup.exists else RCode.NXDOMAIN
        variants: tuple[bytes, ...] = (
            render(
                query,
                code,
                authorities=(_SOA_RECORD,),
                is_authoritative=True,
                size_bytes_max=size_bytes_max,
            ),
        )
    else:
        if lookup.turns:
            encoded_records = _encode_records(
                dataclasses.replace(lookup, addresses=lookup.turns), query.rtype
            )
        rng.shuffle(encoded_records)
        variants = _build_variants(query, lookup, encoded_records, size_bytes_max)
    return Answer(variants, lookup.keys, lookup.is_node, query.is_reusable)


def _build_variants(
    query: Query, lookup: LookupResult, encoded_records: list[bytes], size_bytes_max: int
) -> tuple[bytes, ...]:
    """Return the answer in different orders: rotations, so that each record is first equally."""
    additional = _encode_additional_records(lookup) if query.rtype == RType.SRV else ()

    def rendered(order: list[bytes]) -> bytes:
        return render(
            query,
            RCode.NOERROR,
            order,
            additional=additional,
            is_authoritative=True,
            size_bytes_max=size_bytes_max,
        )

    if lookup.turns:
        count = min(len(encoded_records), VARIANTS_MAX)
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
    count = min(len(encoded_records), VARIANTS_MAX)
    at_bytes = [len(encoded_records) * n // count * size for n in range(count)]
    return tuple(head + twice[at : at + end - start] + tail for at in at_bytes)


def _encode_additional_records(lookup: LookupResult) -> tuple[bytes, ...]:
    """Return the addresses of the targets of service records, each once."""
    records: dict[bytes, None] = {}
    for srv in lookup.ports:
        owner = name_bytes(srv.target)
        for address in filter(None, (srv.address, srv.address6)):
            data = _pack_address(address)
            rtype = RType.A if len(data) == 4 else RType.AAAA
            records[Record(rtype, TTL_S, data, owner).on_wire()] = None
    return tuple(records)


def _resolve_special_name(query: Query, size_bytes_max: int) -> Answer:
    is_local = query.labels[-1] == "localhost"
    lookup = LookupResult(addresses=_LOOPBACK_ADDRESSES if is_local else ())
    records = _encode_records(lookup, query.rtype)
    code = RCode.NOERROR if is_local else RCode.NXDOMAIN
    return Answer(
        (render(query, code, records, size_bytes_max=size_bytes_max),),
        is_reusable=query.is_reusable,
    )


@functools.lru_cache(ADDRESS_CACHE_SIZE)
def _pack_address(address: str) -> bytes:
    """Return a packed address. Cached, because parsing is half the cost of a cache miss."""
    return ipaddress.ip_address(address).packed


def _encode_srv_rdata(srv: Srv) -> bytes:
    return struct.pack("!HHH", _SRV_PRIORITY, _SRV_WEIGHT, srv.port) + name_bytes(srv.target)


def _encode_soa_rdata() -> bytes:
    """Return the zone's SOA data. The zone is its own name server and is never transferred."""
    names = name_bytes(ZONE_LABELS) + name_bytes(("hostmaster", *ZONE_LABELS))
    serial, refresh_s, retry_s, expire_s, negative_s = 1, 60, 60, 60, TTL_S
    return names + struct.pack("!IIIII", serial, refresh_s, retry_s, expire_s, negative_s)


_SOA_RDATA: Final = _encode_soa_rdata()
_SOA_RECORD: Final = Record(RType.SOA, TTL_S, _SOA_RDATA, name_bytes(ZONE_LABELS)).on_wire()
_A_RECORD_PREFIX: Final = Record(RType.A, TTL_S, bytes(4)).on_wire()[:-4]
_AAAA_RECORD_PREFIX: Final = Record(RType.AAAA, TTL_S, bytes(16)).on_wire()[:-16]
