"""Builds queries for upstream DNS servers, and validates and caches their responses.

dnspython parses each upstream response completely before any of it is used; its question and id
must match the query. Cached responses are re-encoded without EDNS, which is hop-by-hop.
"""

from __future__ import annotations

import collections
import enum
import itertools
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.rcode
import dns.rdata
import dns.rdatatype
import dns.rrset

from dray.node.dns.core.names import Labels
from dray.node.dns.core.resolver import build_error_response
from dray.node.dns.core.wire import (
    CLASS_IN,
    HEADER_BYTES,
    OPT_RECORD_BYTES,
    TCP_BYTES_MAX,
    UDP_BYTES_MAX,
    UDP_BYTES_MIN,
    Edns,
    Query,
    RCode,
    Record,
    encode_name,
    encode_opt_record,
    encode_response,
    find_ttl_offsets,
)

TTL_MAX_S: Final = 300  # caps the upstream's TTL
TTL_MIN_S: Final = 1
NEGATIVE_TTL_MAX_S: Final = 30
FAILURE_TTL_S: Final = 1  # how long a failure is cached
# How long an expired response is served while all upstreams fail (RFC 8767).
SERVE_STALE_MAX_AGE_S: Final = 3_600
CACHE_ENTRIES_MAX: Final = 8_192  # answers
CACHE_BYTES_MAX: Final = 16 * 2**20

_SECTION_COUNTS: Final = struct.Struct("!HHHH")
_TTL_FIELD: Final = struct.Struct("!I")
_RD_FLAG: Final = 0x0100
_CD_FLAG: Final = 0x0010
_CNAME_TYPE: Final = 5
_COMPRESSION_POINTER_FLAG: Final = 0xC000  # compression pointer to an earlier name in the message
_COMPRESSION_OFFSET_LIMIT: Final = 0x4000  # pointers cannot reach offsets from here on
# The golden ratio: the fractional parts of its multiples are evenly spread for any count.
_GOLDEN_RATIO: Final = 0.618_033_988_749_895


@dataclass(frozen=True, slots=True)
class UpstreamQuestion:
    """An upstream question; queries with the same question share one response.

    Attributes:
        labels: The name.
        rtype: The type.
        has_edns: The client speaks EDNS, so the upstream is asked with it.
        is_dnssec_ok: It wants signatures.
        is_checking_disabled: It checks them itself.
    """

    labels: Labels
    rtype: int
    has_edns: bool = False
    is_dnssec_ok: bool = False
    is_checking_disabled: bool = False


class RejectionReason(enum.Enum):
    """Why an upstream response is rejected."""

    INVALID_OR_MISMATCHED = 1
    """Malformed, or not a response to this question: possibly spoofed. Keep waiting."""
    TRUNCATED = 2
    """Retry over TCP."""


@dataclass(frozen=True, slots=True)
class UpstreamResponse:
    """A cached upstream response.

    Attributes:
        data: The message without EDNS; its id and the case of its question are arbitrary.
        ttl_offsets: The offsets of its TTL fields.
        ttl_s: How long it is valid.
        source: The server that sent it, for display.
        records: The answer records, if the response may have to be truncated for some clients.
    """

    data: bytes
    ttl_offsets: tuple[int, ...]
    code: int
    ttl_s: int
    source: str
    records: tuple[Record, ...] = ()

    @property
    def is_failure(self) -> bool:
        """Whether another server may do better."""
        return self.code not in (RCode.NOERROR, RCode.NXDOMAIN)


def to_upstream_question(query: Query) -> UpstreamQuestion:
    """Return what to ask upstream for a query."""
    edns = query.edns
    return UpstreamQuestion(
        query.labels,
        query.rtype,
        edns is not None,
        edns is not None and edns.is_dnssec_ok,
        query.is_checking_disabled,
    )


def encode_upstream_query(question: UpstreamQuestion, ident: int) -> bytes:
    """Return the query to send upstream."""
    flags = _RD_FLAG | (_CD_FLAG if question.is_checking_disabled else 0)
    opt = b""
    if question.has_edns:
        opt = encode_opt_record(Edns(UDP_BYTES_MAX, is_dnssec_ok=question.is_dnssec_ok))
    header = struct.pack("!HHHHHH", ident, flags, 1, 0, 0, 1 if opt else 0)
    fixed = struct.pack("!HH", question.rtype, CLASS_IN)
    return header + encode_name(question.labels) + fixed + opt


def validate_response(
    question: UpstreamQuestion, ident: int, data: bytes, source: str
) -> UpstreamResponse | RejectionReason:
    """Validate an upstream response; return it in cacheable form, or why it is rejected."""
    try:
        message = dns.message.from_wire(data)
    except dns.exception.DNSException, ValueError:
        return RejectionReason.INVALID_OR_MISMATCHED
    if not _is_response_to(message, question, ident):
        return RejectionReason.INVALID_OR_MISMATCHED
    if message.flags & dns.flags.TC:
        return RejectionReason.TRUNCATED
    code = int(message.rcode())
    message.use_edns(False)
    message.flags &= ~(dns.flags.AA | 0xF)
    message.flags |= dns.flags.RA
    message.set_rcode(dns.rcode.Rcode(code if code < 16 else RCode.SERVFAIL))
    try:
        encoded = message.to_wire(max_size=TCP_BYTES_MAX)
    except dns.exception.DNSException, ValueError:
        return RejectionReason.INVALID_OR_MISMATCHED
    offsets = find_ttl_offsets(encoded)
    assert offsets is not None, "what dnspython writes is whole"
    is_large = len(encoded) + OPT_RECORD_BYTES > UDP_BYTES_MIN
    records = tuple(_iter_uncompressed_records(message.answer)) if is_large else ()
    return UpstreamResponse(
        encoded, tuple(offsets), int(message.rcode()), _response_ttl_s(message), source, records
    )


def adapt_response(
    kept: UpstreamResponse, query: Query, ttl_s: int, size_bytes_max: int, turn: int = 0
) -> bytes:
    """Adapt a cached response to a query's id, case, TTL limit and EDNS.

    One that is too large is truncated: the client asks again over TCP. It gets the records that fit
    all the same, since some never do (musl before 1.2.4).

    Args:
        kept: The answer to the same question.
        ttl_s: For how long it may be kept at most.
        turn: How many answers there were before: each begins with another record, if not all fit.
    """
    opt = encode_opt_record(query.edns) if query.edns is not None else b""
    if len(kept.data) + len(opt) > size_bytes_max and kept.records and not kept.is_failure:
        records = _encode_compressed(kept.records, query, ttl_s, turn)
        return encode_response(query, RCode(kept.code), records, size_bytes_max=size_bytes_max)
    if len(kept.data) + len(opt) > size_bytes_max:
        head = _encode_id_and_flags(kept.data, query, is_truncated=True)
        return head + _SECTION_COUNTS.pack(1, 0, 0, bool(opt)) + query.question + opt
    counts = list(_SECTION_COUNTS.unpack_from(kept.data, 4))
    counts[3] += bool(opt)
    body = bytearray(kept.data)
    for at in kept.ttl_offsets:
        _TTL_FIELD.pack_into(body, at, min(ttl_s, _TTL_FIELD.unpack_from(body, at)[0]))
    rest = body[HEADER_BYTES + len(query.question) :]
    head = _encode_id_and_flags(kept.data, query, is_truncated=False)
    return head + _SECTION_COUNTS.pack(*counts) + query.question + rest + opt


def build_servfail_response(query: Query, size_bytes_max: int) -> bytes:
    """Return a SERVFAIL response, for when no upstream answered."""
    return build_error_response(query, RCode.SERVFAIL, size_bytes_max).variants[0]


class UpstreamCache:
    """A bounded LRU cache of upstream responses."""

    def __init__(
        self, *, kept_max: int = CACHE_ENTRIES_MAX, bytes_max: int = CACHE_BYTES_MAX
    ) -> None:
        self._entries_max = kept_max
        self._bytes_max = bytes_max
        self._entries: collections.OrderedDict[UpstreamQuestion, tuple[UpstreamResponse, float]] = (
            collections.OrderedDict()
        )
        self._size_bytes = 0

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, question: UpstreamQuestion, now_s: float) -> tuple[UpstreamResponse, int] | None:
        """Return an unexpired response and its remaining TTL (at least 1 s), or None."""
        entry = self._entries.get(question)
        if entry is None or entry[1] <= now_s:
            return None
        self._entries.move_to_end(question)
        return entry[0], max(1, int(entry[1] - now_s))

    def get_stale(self, question: UpstreamQuestion, now_s: float) -> UpstreamResponse | None:
        """Return a successful response, valid or expired at most `SERVE_STALE_MAX_AGE_S` ago."""
        entry = self._entries.get(question)
        if entry is None or entry[1] + SERVE_STALE_MAX_AGE_S <= now_s or entry[0].is_failure:
            return None
        return entry[0]

    def put(self, question: UpstreamQuestion, kept: UpstreamResponse, now_s: float) -> None:
        """Cache a response. A failure never replaces a success, even a stale one."""
        if kept.is_failure and self.get_stale(question, now_s) is not None:
            return
        self._drop(question)
        self._entries[question] = (kept, now_s + kept.ttl_s)
        self._size_bytes += len(kept.data)
        while len(self._entries) > self._entries_max or self._size_bytes > self._bytes_max:
            self._drop(next(iter(self._entries)))

    def clear(self) -> None:
        """Drop all entries, because other servers may respond differently."""
        self._entries.clear()
        self._size_bytes = 0

    def _drop(self, question: UpstreamQuestion) -> None:
        entry = self._entries.pop(question, None)
        if entry is not None:
            self._size_bytes -= len(entry[0].data)


def _iter_uncompressed_records(answer: list[dns.rrset.RRset]) -> Iterator[Record]:
    """Yield the records of an answer, all names uncompressed."""
    for rrset in answer:
        owner = _to_wire(rrset.name)
        for data in rrset:
            yield Record(int(rrset.rdtype), rrset.ttl, _to_wire(data), owner)


def _to_wire(part: dns.name.Name | dns.rdata.Rdata) -> bytes:
    """Return a part of a record on the wire."""
    encoded = part.to_wire()
    assert encoded is not None, "it is returned where no file is given"
    return encoded


def _encode_compressed(
    records: tuple[Record, ...], query: Query, ttl_s: int, turn: int
) -> Iterator[bytes]:
    """Encode the answer records: CNAMEs first, then the others, rotated by `turn`.

    Repeated owner names become compression pointers, so a third more addresses fit.
    """
    aliases = [record for record in records if record.rtype == _CNAME_TYPE]
    others = [record for record in records if record.rtype != _CNAME_TYPE]
    first = int(turn * _GOLDEN_RATIO % 1 * len(others))
    offsets = {query.question[:-4].lower(): HEADER_BYTES}
    at = HEADER_BYTES + len(query.question)
    for record in itertools.chain(aliases, others[first:], others[:first]):
        offset = offsets.get(record.owner.lower())
        owner = (
            record.owner
            if offset is None
            else struct.pack("!H", _COMPRESSION_POINTER_FLAG | offset)
        )
        wire = Record(record.rtype, min(ttl_s, record.ttl_s), record.data, owner).to_wire()
        at += len(wire)
        if record.rtype == _CNAME_TYPE and at < _COMPRESSION_OFFSET_LIMIT:
            offsets[record.data.lower()] = at - len(record.data)
        yield wire


def _is_response_to(message: dns.message.Message, question: UpstreamQuestion, ident: int) -> bool:
    if message.id != ident or not message.flags & dns.flags.QR or len(message.question) != 1:
        return False
    echoed_question = message.question[0]
    labels = tuple(label.lower().decode("latin-1") for label in echoed_question.name.labels[:-1])
    is_standard_query = message.opcode() == dns.opcode.QUERY and echoed_question.rdclass == CLASS_IN
    return is_standard_query and (labels, echoed_question.rdtype) == (
        question.labels,
        question.rtype,
    )


def _response_ttl_s(message: dns.message.Message) -> int:
    """Return a response's TTL: its shortest record's or, if negative, its SOA's (RFC 2308)."""
    code = int(message.rcode())
    if code not in (RCode.NOERROR, RCode.NXDOMAIN):
        return FAILURE_TTL_S
    if message.answer and code == RCode.NOERROR:
        return max(TTL_MIN_S, min(TTL_MAX_S, *(rrset.ttl for rrset in message.answer)))
    for rrset in message.authority:
        if rrset.rdtype == dns.rdatatype.SOA:
            return max(TTL_MIN_S, min(NEGATIVE_TTL_MAX_S, rrset.ttl, int(rrset[0].minimum)))
    return TTL_MIN_S


def _encode_id_and_flags(data: bytes, query: Query, *, is_truncated: bool) -> bytes:
    (flags,) = struct.unpack_from("!H", data, 2)
    flags = (
        (flags & ~(_RD_FLAG | _CD_FLAG))
        | (query.flags & (_RD_FLAG | _CD_FLAG))
        | (0x0200 if is_truncated else 0)
    )
    return struct.pack("!HH", query.message_id, flags)
