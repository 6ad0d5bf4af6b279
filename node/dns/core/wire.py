"""Parses DNS queries and encodes responses.

This small codec covers only the forms that cluster responses need. It exists because it runs on
every cache miss: dnspython parses a query and builds its response in about 250 µs, this in about
30. Upstream responses are parsed by dnspython (`upstream`), and tests compare both directions with
it. No input bytes make it raise.

Sources: RFC 1035 section 4, RFC 6891 (EDNS), RFC 2782 (SRV).
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from dray.node.dns.core.names import Labels

HEADER_BYTES: Final = 12
LABEL_BYTES_MAX: Final = 63
NAME_BYTES_MAX: Final = 255  # on the wire, with the lengths and the root
UDP_BYTES_MIN: Final = 512  # every client accepts this (RFC 1035)
UDP_BYTES_MAX: Final = 1_232  # what fits into every path's packet (DNS flag day 2020)
TCP_BYTES_MAX: Final = 65_535
OPT_RECORD_BYTES: Final = 11  # of the OPT record of an answer
CLASS_IN: Final = 1

_HEADER: Final = struct.Struct("!HHHHHH")
_QUESTION_TYPE_AND_CLASS: Final = struct.Struct("!HH")
_RECORD_HEADER: Final = struct.Struct("!HHIH")
_OPT_RECORD: Final = struct.Struct("!BHHBBHH")
_OPT_TYPE: Final = 41
_QR_FLAG: Final = 0x8000
_OPCODE_MASK: Final = 0x7800
_AA_FLAG: Final = 0x0400
_TC_FLAG: Final = 0x0200
_RD_FLAG: Final = 0x0100
_RA_FLAG: Final = 0x0080
_CD_FLAG: Final = 0x0010
_DNSSEC_OK_FLAG: Final = 0x8000
_POINTER_TO_QUESTION_NAME: Final = b"\xc0\x0c"  # compressed: the name right after the header
_COMPRESSION_POINTER_FLAG: Final = 0xC0
# Records after the question of a query: an OPT, perhaps a signature.
_ADDITIONAL_RECORDS_MAX: Final = 8


class RType(enum.IntEnum):
    """Types of record that the zone has answers for, and types that are refused."""

    A = 1
    NS = 2
    SOA = 6
    PTR = 12
    AAAA = 28
    SRV = 33
    IXFR = 251
    AXFR = 252
    ANY = 255


class RCode(enum.IntEnum):
    """DNS response codes. Values above 15 need EDNS."""

    NOERROR = 0
    FORMERR = 1
    SERVFAIL = 2
    NXDOMAIN = 3
    NOTIMP = 4
    REFUSED = 5
    BADVERS = 16


@dataclass(frozen=True, slots=True)
class Edns:
    """The OPT record of a query.

    Attributes:
        udp_payload_bytes: Largest datagram that the client takes.
        version: Version of EDNS that it speaks.
        is_dnssec_ok: It wants signatures (DO).
        has_options: There are options, such as a cookie, that make each query different.
    """

    udp_payload_bytes: int
    version: int = 0
    is_dnssec_ok: bool = False
    has_options: bool = False


@dataclass(frozen=True, slots=True)
class Query:
    """A well-formed query of one question.

    Attributes:
        flags: Its flags, all 16 bits.
        question: The question's bytes as they came: the answer repeats them with the case of every
            letter, which is what clients with random case (0x20) check.
        labels: The name in lower case.
        rtype: Number of the type asked for.
        rclass: Number of the class.
        edns: Its OPT record; None without one.
    """

    message_id: int
    flags: int
    question: bytes
    labels: Labels
    rtype: int
    rclass: int = CLASS_IN
    edns: Edns | None = None

    @property
    def is_recursion_desired(self) -> bool:
        """Whether others may be asked for the answer (RD)."""
        return bool(self.flags & _RD_FLAG)

    @property
    def is_cacheable(self) -> bool:
        """Whether the same bytes, but for the id, may come again; a client's cookie never does."""
        return self.edns is None or not self.edns.has_options

    @property
    def is_checking_disabled(self) -> bool:
        """Whether the client checks signatures itself (CD)."""
        return bool(self.flags & _CD_FLAG)


@dataclass(frozen=True, slots=True)
class MalformedQuery:
    """A message that is not a query that can be answered.

    Attributes:
        error_response: What to send back; None: nothing. Answering an answer would make a loop, and
            what has no header has no id to answer to.
        reason: Why.
    """

    error_response: bytes | None
    reason: str


@dataclass(frozen=True, slots=True)
class Record:
    """A record to send.

    Attributes:
        rtype: Its type.
        ttl_s: How long it may be kept, seconds.
        data: Its data on the wire, names in it uncompressed.
        owner: Its name on the wire; empty: that of the question.
    """

    rtype: int
    ttl_s: int
    data: bytes
    owner: bytes = b""

    def to_wire(self) -> bytes:
        """Return the whole record."""
        fixed = _RECORD_HEADER.pack(self.rtype, CLASS_IN, self.ttl_s, len(self.data))
        return (self.owner or _POINTER_TO_QUESTION_NAME) + fixed + self.data


def is_truncated(answer: bytes) -> bool:
    """Return whether a response has the truncation (TC) flag."""
    return bool(answer[2] & _TC_FLAG >> 8)


def answer_count(answer: bytes) -> int:
    """Return how many records the answer section of a message has."""
    return int.from_bytes(answer[6:8], "big")


def encode_name(labels: Labels) -> bytes:
    """Encode a name without compression. The caller must respect the length limits."""
    parts = []
    for label in labels:
        raw = label.encode("latin-1")
        assert 0 < len(raw) <= LABEL_BYTES_MAX, label
        parts.append(bytes((len(raw),)) + raw)
    wire = b"".join(parts) + b"\0"
    assert len(wire) <= NAME_BYTES_MAX, labels
    return wire


def encode_opt_record(edns: Edns, code: RCode = RCode.NOERROR) -> bytes:
    """Return our OPT record for a peer that sent `edns`."""
    flags = _DNSSEC_OK_FLAG if edns.is_dnssec_ok else 0
    return _OPT_RECORD.pack(0, _OPT_TYPE, UDP_BYTES_MAX, code >> 4, 0, flags, 0)


def parse_query(data: bytes) -> Query | MalformedQuery:
    """Return the query that a datagram holds."""
    if len(data) < HEADER_BYTES:
        return MalformedQuery(None, "no header")
    ident, flags, questions, answers, authorities, additional = _HEADER.unpack_from(data)
    if flags & _QR_FLAG:
        return MalformedQuery(None, "not a query but an answer")
    if flags & _OPCODE_MASK:
        return MalformedQuery(encode_header_only_error(data, RCode.NOTIMP), "no plain query")
    if questions != 1 or answers or authorities or additional > _ADDITIONAL_RECORDS_MAX:
        return MalformedQuery(encode_header_only_error(data, RCode.FORMERR), "not one question")
    name = _parse_name(data)
    if name is None:
        return MalformedQuery(encode_header_only_error(data, RCode.FORMERR), "no name")
    labels, end = name
    rtype, rclass = _QUESTION_TYPE_AND_CLASS.unpack_from(data, end)
    end += _QUESTION_TYPE_AND_CLASS.size
    edns = _parse_edns(data, end, additional)
    if isinstance(edns, str):
        return MalformedQuery(encode_header_only_error(data, RCode.FORMERR), edns)
    return Query(ident, flags, data[HEADER_BYTES:end], labels, rtype, rclass, edns)


def encode_header_only_error(data: bytes, code: RCode) -> bytes:
    """Return a header-only error response to a message that has at least a header."""
    ident, flags = struct.unpack_from("!HH", data)
    kept = flags & (_OPCODE_MASK | _RD_FLAG | _CD_FLAG)
    return _HEADER.pack(ident, _QR_FLAG | _RA_FLAG | kept | code, 0, 0, 0, 0)


def max_udp_response_bytes(query: Query) -> int:
    """Return how large a datagram may be that answers this query."""
    if query.edns is None:
        return UDP_BYTES_MIN
    return min(max(query.edns.udp_payload_bytes, UDP_BYTES_MIN), UDP_BYTES_MAX)


def encode_response(
    query: Query,
    code: RCode,
    answers: Iterable[bytes] = (),
    *,
    authorities: Sequence[bytes] = (),
    additional: Sequence[bytes] = (),
    is_authoritative: bool = False,
    size_bytes_max: int,
) -> bytes:
    """Return an answer.

    What does not fit is left out: additional records in silence; answers and authorities from the
    end, and the answer says that it is truncated. Those that fit are sent along, since some clients
    take them and never ask again over TCP.

    Args:
        code: How it ended.
        answers: Records on the wire.
        authorities: Likewise.
        additional: Likewise; without the OPT record, which is added when the query had one.
        is_authoritative: The answer is the zone's own.
    """
    opt = encode_opt_record(query.edns, code) if query.edns is not None else b""
    remaining_bytes = size_bytes_max - HEADER_BYTES - len(query.question) - len(opt)
    kept: list[list[bytes]] = [[], [], []]
    is_truncated = False
    for section, records in enumerate((answers, authorities, additional)):
        for record in records:
            if len(record) > remaining_bytes:
                is_truncated = is_truncated or section < 2
                remaining_bytes = 0
                break
            remaining_bytes -= len(record)
            kept[section].append(record)
    flags = _QR_FLAG | _RA_FLAG | (query.flags & (_RD_FLAG | _CD_FLAG)) | (code & 0xF)
    flags |= (_AA_FLAG if is_authoritative else 0) | (_TC_FLAG if is_truncated else 0)
    counts = (len(kept[0]), len(kept[1]), len(kept[2]) + bool(opt))
    header = _HEADER.pack(query.message_id, flags, 1, *counts)
    return b"".join((header, query.question, *kept[0], *kept[1], *kept[2], opt))


def find_ttl_offsets(data: bytes) -> list[int] | None:
    """Return where the TTLs of all records of a message are, its OPT record's excepted.

    None when the message is cut short or malformed.
    """
    if len(data) < HEADER_BYTES:
        return None
    _, _, questions, *counts = _HEADER.unpack_from(data)
    offset: int | None = HEADER_BYTES
    for _ in range(questions):
        offset = _skip_name(data, offset)
        offset = None if offset is None else offset + _QUESTION_TYPE_AND_CLASS.size
    offsets: list[int] = []
    for _ in range(sum(counts)):
        offset = _skip_name(data, offset)
        if offset is None or offset + _RECORD_HEADER.size > len(data):
            return None
        rtype, _, _, length = _RECORD_HEADER.unpack_from(data, offset)
        if rtype != _OPT_TYPE:
            offsets.append(offset + 4)
        offset += _RECORD_HEADER.size + length
    return offsets if offset == len(data) else None


def _parse_name(data: bytes) -> tuple[Labels, int] | None:
    """Return the question's name and its end offset, or None if it is invalid or truncated."""
    labels: list[str] = []
    offset = HEADER_BYTES
    end_max = min(len(data) - _QUESTION_TYPE_AND_CLASS.size, HEADER_BYTES + NAME_BYTES_MAX)
    while offset < end_max:
        length = data[offset]
        offset += 1
        if length == 0:
            return tuple(labels), offset
        if length > LABEL_BYTES_MAX or offset + length >= end_max:
            return None
        labels.append(data[offset : offset + length].lower().decode("latin-1"))
        offset += length
    return None


def _parse_edns(data: bytes, offset: int, additional: int) -> Edns | str | None:
    """Return the OPT record among the additional ones, None without one, or what is wrong."""
    edns: Edns | None = None
    position: int | None = offset
    for _ in range(additional):
        start = position
        position = _skip_name(data, position)
        if start is None or position is None or position + _RECORD_HEADER.size > len(data):
            return "cut short"
        rtype, size, flags, length = _RECORD_HEADER.unpack_from(data, position)
        position += _RECORD_HEADER.size + length
        if rtype != _OPT_TYPE:
            continue
        if edns is not None or data[start] != 0:
            return "not one OPT record at the root"
        edns = Edns(size, flags >> 16 & 0xFF, bool(flags & _DNSSEC_OK_FLAG), length > 0)
    return edns if position == len(data) else "bytes after the end, or too few"


def _skip_name(data: bytes, offset: int | None) -> int | None:
    """Return where the name ends that begins at `at`, or None when it does not end."""
    while offset is not None and offset < len(data):
        length = data[offset]
        if length == 0:
            return offset + 1
        if length >= _COMPRESSION_POINTER_FLAG:
            return offset + 2
        offset = offset + 1 + length if length <= LABEL_BYTES_MAX else None
    return None
