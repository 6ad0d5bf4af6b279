"""Encodes and decodes gossip's datagrams and stream messages.

The first byte names the form; fields follow by position. Here they are in clear; the driver
encrypts what follows the header (`sealing`), and authenticates all of it.

    datagram = header · kind (1) · sender · digest (8) · body · items
    header   = form (1) · cluster tag (8) · sender's node id (16) · its life (8)
    sender   = length (1) · incarnation · name · IP address · port (2)
    item     = mark (1) · rumour behind its length (1), or piece of a fact; until the datagram ends

The same senders and rumours arrive again and again: decoded ones are cached by their bytes.

Items are encoded once and copied into as many datagrams as needed. A datagram has at
most `DATAGRAM_BYTES_MAX` bytes both ways, a message of a stream (the same form) at most
`STREAM_MESSAGE_BYTES_MAX`, which bounds every list in it.
"""

from __future__ import annotations

import functools
import struct
from collections.abc import Iterable
from typing import Final

from dray.model import FactKey, FactVersion, MemberState, ReachKind
from dray.names import NodeId
from dray.node.gossip.core.facts.packing import FACT_NAME_BYTES_MAX
from dray.node.gossip.core.interface import DATAGRAM_BYTES_MAX, STREAM_MESSAGE_BYTES_MAX, Address
from dray.node.gossip.core.members.rumours import GOSSIPED_STATES, INCARNATION_MAX, LIFE_MAX, Rumour
from dray.node.gossip.core.wire.binary import CACHE_ITEMS_MAX, Malformed, Reader, WireError, Writer
from dray.node.gossip.core.wire.messages import (
    BUCKETS,
    PIECE_BYTES_MAX,
    PIECES_MAX,
    PULL_ENTRIES_MAX,
    Ack,
    Datagram,
    FactPiece,
    FactRange,
    Gossip,
    MemberEntry,
    Message,
    Nack,
    Ping,
    PingRequest,
    Pull,
    PullRequired,
    PullResponse,
    Sender,
    SyncBuckets,
    SyncFacts,
    SyncMembers,
    Verify,
    WrongTarget,
)

__all__ = [
    "FORMAT_BYTE",
    "HEADER_BYTES",
    "decode",
    "decode_streamed",
    "encode",
    "encode_piece",
    "encode_rumour",
]

FORMAT_BYTE: Final = 0xD1
HEADER_BYTES: Final = 1 + 8 + 16 + 8
NAME_BYTES_MAX: Final = 63  # a DNS label
HEADER_CACHE_SIZE: Final = 2_048  # senders: one in a daemon, a whole cluster in a simulation

_U64_MAX: Final = 2**64 - 1
_REACH_KINDS_BY_VALUE: Final = {0: None, **{reach.value: reach for reach in ReachKind}}
_RUMOUR_TAG: Final = 1
_FRAGMENT_TAG: Final = 2
_HASH_BYTES: Final = 8
_BUCKET_DIGESTS_STRUCT: Final = struct.Struct(f">{BUCKETS}Q")
_MESSAGE_TYPES: Final = (
    Ping,
    Ack,
    PingRequest,
    Nack,
    WrongTarget,
    Verify,
    Gossip,
    PullRequired,
    SyncBuckets,
    SyncMembers,
    SyncFacts,
    Pull,
    PullResponse,
)
_STREAM_ONLY_TYPES: Final = (Pull, PullResponse)  # never in a datagram
_TYPE_CODES: Final = {kind: number for number, kind in enumerate(_MESSAGE_TYPES)}


def encode(
    tag: bytes, sender: Sender, digest: int, message: Message, items: Iterable[bytes] = ()
) -> bytes:
    """Return a datagram; `items` come from `encode_rumour` and `encode_piece`.

    The caller keeps it within `DATAGRAM_BYTES_MAX`: without items every message does.
    """
    header, sender_block = _encode_header(tag, sender)
    writer = Writer()
    writer.raw(header)
    writer.fixed(_TYPE_CODES[type(message)], 1)
    writer.raw(sender_block)
    writer.fixed(digest, _HASH_BYTES)
    _write_body(writer, message)
    for item in items:
        writer.raw(item)
    data = writer.take()
    bytes_max = (
        STREAM_MESSAGE_BYTES_MAX if isinstance(message, _STREAM_ONLY_TYPES) else DATAGRAM_BYTES_MAX
    )
    assert len(data) <= bytes_max, f"a {type(message).__name__} of {len(data)} bytes"
    return data


@functools.lru_cache(HEADER_CACHE_SIZE)
def _encode_header(tag: bytes, sender: Sender) -> tuple[bytes, bytes]:
    """Return the encoded datagram header and sender block of a sender."""
    header = Writer()
    header.fixed(FORMAT_BYTE, 1)
    header.raw(tag)
    header.id(sender.node_id)
    header.fixed(sender.life, 8)
    body = Writer()
    body.uvarint(sender.incarnation)
    body.text(sender.name, NAME_BYTES_MAX)
    _write_address(body, sender.address)
    sender_block = body.take()
    return header.take(), bytes((len(sender_block),)) + sender_block


def encode_rumour(rumour: Rumour) -> bytes:
    """Return a rumour as an item of a datagram."""
    writer = Writer()
    writer.id(rumour.node_id)
    writer.fixed(rumour.life, 8)
    writer.uvarint(rumour.incarnation)
    writer.fixed(GOSSIPED_STATES.index(rumour.state), 1)
    if rumour.state is MemberState.ALIVE:
        assert rumour.address is not None, "an ALIVE rumour says where the member is"
        writer.text(rumour.name, NAME_BYTES_MAX)
        _write_address(writer, rumour.address)
    elif rumour.state is not MemberState.LEFT:
        _write_optional_id(writer, rumour.accuser)
        writer.fixed(rumour.reach.value if rumour.reach is not None else 0, 1)
    body = writer.take()
    return bytes((_RUMOUR_TAG, len(body))) + body


def encode_piece(piece: FactPiece) -> bytes:
    """Return a piece of a fact as an item of a datagram."""
    writer = Writer()
    writer.fixed(_FRAGMENT_TAG, 1)
    writer.id(piece.key.node_id)
    writer.text(piece.key.name, FACT_NAME_BYTES_MAX)
    writer.fixed(piece.version.life, 8)
    writer.uvarint(piece.version.version)
    writer.fixed(piece.index, 1)
    writer.fixed(0 if piece.data is None else piece.count, 1)
    if piece.data is not None:
        writer.blob(piece.data, PIECE_BYTES_MAX)
    return writer.take()


def decode(data: bytes) -> Datagram | Malformed:
    """Decode a datagram. Never raises, and allocates nothing larger than the datagram."""
    if len(data) > DATAGRAM_BYTES_MAX:
        return Malformed(f"{len(data)} bytes where the limit is {DATAGRAM_BYTES_MAX}")
    datagram = _try_decode(data)
    if isinstance(datagram, Datagram) and isinstance(datagram.message, _STREAM_ONLY_TYPES):
        return Malformed(f"a {type(datagram.message).__name__} is for streams")
    return datagram


def decode_streamed(data: bytes) -> Datagram | Malformed:
    """Decode a TCP message; like `decode`, with the larger size limit of streams."""
    if len(data) > STREAM_MESSAGE_BYTES_MAX:
        return Malformed(f"{len(data)} bytes where the limit is {STREAM_MESSAGE_BYTES_MAX}")
    return _try_decode(data)


def _try_decode(data: bytes) -> Datagram | Malformed:
    try:
        return _read_datagram(Reader(data))
    except WireError as error:
        return Malformed(str(error))


def _read_datagram(reader: Reader) -> Datagram:
    if reader.fixed(1) != FORMAT_BYTE:
        raise WireError("unknown format, or not a gossip message")
    tag = reader.raw(8)
    start = reader.raw(24)
    kind = reader.fixed(1)
    if kind >= len(_MESSAGE_TYPES):
        raise WireError(f"there is no message of kind {kind}")
    sender = _decode_sender(start, reader.raw(reader.fixed(1)))
    digest = reader.fixed(_HASH_BYTES)
    message = _read_body(_MESSAGE_TYPES[kind], reader)
    items: list[Rumour | FactPiece] = []
    while reader.left:
        items.append(_read_piggybacked_item(reader))
    return Datagram(tag, sender, digest, message, tuple(items))


def _write_body(writer: Writer, message: Message) -> None:
    match message:
        case Ping():
            writer.fixed(message.sequence, 4)
            _write_optional_id(writer, message.target)
        case Ack():
            writer.fixed(message.sequence, 4)
            _write_optional_id(writer, message.about)
            writer.fixed(message.life, 8)
            writer.fixed(message.incarnation, 4)
        case PingRequest():
            writer.fixed(message.sequence, 4)
            writer.id(message.target)
            _write_address(writer, message.address)
        case Nack() | WrongTarget():
            writer.fixed(message.sequence, 4)
        case Verify():
            writer.id(message.target)
            writer.fixed(message.life, 8)
            writer.uvarint(message.incarnation)
        case Gossip() | PullRequired():
            pass
        case Pull():
            _write_optional_id(writer, message.after)
            _write_member_entries(writer, message.entries)
        case PullResponse():
            _write_optional_id(writer, message.until)
        case SyncBuckets():
            assert len(message.digests) == BUCKETS, f"{BUCKETS} digests, one a bucket"
            writer.raw(_BUCKET_DIGESTS_STRUCT.pack(*message.digests))
        case SyncMembers():
            _write_sync_members(writer, message)
        case SyncFacts():
            _write_sync_facts(writer, message)


def _read_body(kind: type[Message], reader: Reader) -> Message:
    if kind is Ping:
        return Ping(reader.fixed(4), _read_optional_id(reader))
    if kind is Ack:
        return Ack(reader.fixed(4), _read_optional_id(reader), reader.fixed(8), reader.fixed(4))
    if kind is PingRequest:
        return PingRequest(reader.fixed(4), NodeId(reader.id()), _read_address(reader))
    if kind is Nack:
        return Nack(reader.fixed(4))
    if kind is WrongTarget:
        return WrongTarget(reader.fixed(4))
    if kind is Verify:
        return Verify(
            NodeId(reader.id()), _read_boot_number(reader), reader.uvarint(INCARNATION_MAX)
        )
    if kind is PullRequired:
        return PullRequired()
    if kind is Pull:
        return Pull(_read_optional_id(reader), _read_member_entries(reader, PULL_ENTRIES_MAX))
    if kind is PullResponse:
        return PullResponse(_read_optional_id(reader))
    if kind is SyncBuckets:
        return SyncBuckets(_BUCKET_DIGESTS_STRUCT.unpack(reader.raw(_BUCKET_DIGESTS_STRUCT.size)))
    if kind is SyncMembers:
        return _read_sync_members(reader)
    if kind is SyncFacts:
        return _read_sync_facts(reader)
    return Gossip()


def _write_sync_members(writer: Writer, message: SyncMembers) -> None:
    writer.fixed(message.bucket, 1)
    writer.fixed(int(message.is_answer), 1)
    _write_optional_id(writer, message.after)
    _write_optional_id(writer, message.until)
    _write_member_entries(writer, message.entries)


def _write_member_entries(writer: Writer, entries: tuple[MemberEntry, ...]) -> None:
    writer.uvarint(len(entries))
    for entry in entries:
        writer.id(entry.node_id)
        writer.fixed(entry.life, 8)
        writer.uvarint(entry.incarnation)
        writer.fixed(entry.facts_digest, _HASH_BYTES)


def _read_sync_members(reader: Reader) -> SyncMembers:
    bucket = reader.fixed(1)
    if bucket >= BUCKETS:
        raise WireError(f"there is no bucket {bucket}")
    is_answer = _read_flag(reader)
    after, until = _read_optional_id(reader), _read_optional_id(reader)
    return SyncMembers(
        bucket, after, until, _read_member_entries(reader, DATAGRAM_BYTES_MAX), is_answer
    )


def _read_member_entries(reader: Reader, count_max: int) -> tuple[MemberEntry, ...]:
    return tuple(
        MemberEntry(
            NodeId(reader.id()),
            _read_boot_number(reader),
            reader.uvarint(INCARNATION_MAX),
            reader.fixed(_HASH_BYTES),
        )
        for _ in range(reader.uvarint(count_max))
    )


def _write_sync_facts(writer: Writer, message: SyncFacts) -> None:
    writer.fixed(int(message.is_answer), 1)
    writer.uvarint(len(message.ranges))
    for part in message.ranges:
        writer.id(part.node_id)
        writer.fixed(part.life, 8)
        writer.fixed(part.low, _HASH_BYTES)
        writer.fixed(part.high, _HASH_BYTES)
        writer.uvarint(len(part.entries))
        for name_hash, version in part.entries:
            writer.fixed(name_hash, _HASH_BYTES)
            writer.uvarint(version)


def _read_sync_facts(reader: Reader) -> SyncFacts:
    is_answer = _read_flag(reader)
    ranges = tuple(
        FactRange(
            NodeId(reader.id()),
            _read_boot_number(reader),
            reader.fixed(_HASH_BYTES),
            reader.fixed(_HASH_BYTES),
            tuple(
                (reader.fixed(_HASH_BYTES), reader.uvarint(_U64_MAX))
                for _ in range(reader.uvarint(DATAGRAM_BYTES_MAX))
            ),
        )
        for _ in range(reader.uvarint(DATAGRAM_BYTES_MAX))
    )
    return SyncFacts(ranges, is_answer)


def _read_piggybacked_item(reader: Reader) -> Rumour | FactPiece:
    item_tag = reader.fixed(1)
    if item_tag == _RUMOUR_TAG:
        return _decode_rumour(reader.raw(reader.fixed(1)))
    if item_tag == _FRAGMENT_TAG:
        return _read_fact_fragment(reader)
    raise WireError(f"unknown item tag {item_tag}")


@functools.lru_cache(CACHE_ITEMS_MAX)
def _decode_rumour(body: bytes) -> Rumour:
    reader = Reader(body)
    rumour = _read_rumour(reader)
    reader.end()
    return rumour


@functools.lru_cache(CACHE_ITEMS_MAX)
def _decode_sender(start: bytes, rest: bytes) -> Sender:
    """Decode the sender; `start` holds the node id and boot number, `rest` the sender block."""
    reader = Reader(start + rest)
    sender = Sender(
        NodeId(reader.id()),
        _read_boot_number(reader),
        reader.uvarint(INCARNATION_MAX),
        reader.text(NAME_BYTES_MAX),
        _read_address(reader),
    )
    reader.end()
    return sender


def _read_rumour(reader: Reader) -> Rumour:
    node_id, life = NodeId(reader.id()), _read_boot_number(reader)
    incarnation = reader.uvarint(INCARNATION_MAX)
    state = reader.fixed(1)
    if state >= len(GOSSIPED_STATES):
        raise WireError(f"there is no state {state}")
    if GOSSIPED_STATES[state] is MemberState.LEFT:
        return Rumour(node_id, life, incarnation, MemberState.LEFT)
    if GOSSIPED_STATES[state] is not MemberState.ALIVE:
        accuser, reach = _read_optional_id(reader), reader.fixed(1)
        if reach not in _REACH_KINDS_BY_VALUE:
            raise WireError(f"there is no reach {reach}")
        return Rumour(
            node_id,
            life,
            incarnation,
            GOSSIPED_STATES[state],
            accuser=accuser,
            reach=_REACH_KINDS_BY_VALUE[reach],
        )
    name, address = reader.text(NAME_BYTES_MAX), _read_address(reader)
    return Rumour(node_id, life, incarnation, MemberState.ALIVE, name, address)


def _read_fact_fragment(reader: Reader) -> FactPiece:
    key = FactKey(NodeId(reader.id()), reader.text(FACT_NAME_BYTES_MAX))
    version = FactVersion(_read_boot_number(reader), reader.uvarint(_U64_MAX))
    index, count = reader.fixed(1), reader.fixed(1)
    if count == 0 and index == 0:
        return FactPiece(key, version, 0, 1, None)
    if index >= count or count > PIECES_MAX:
        raise WireError(f"there is no piece {index} of {count}")
    return FactPiece(key, version, index, count, reader.blob(PIECE_BYTES_MAX))


def _write_optional_id(writer: Writer, node_id: NodeId | None) -> None:
    writer.fixed(int(node_id is not None), 1)
    if node_id is not None:
        writer.id(node_id)


def _read_optional_id(reader: Reader) -> NodeId | None:
    return NodeId(reader.id()) if _read_flag(reader) else None


def _read_flag(reader: Reader) -> bool:
    value = reader.fixed(1)
    if value > 1:
        raise WireError(f"{value} is neither yes nor no")
    return bool(value)


def _write_address(writer: Writer, address: Address) -> None:
    writer.address(address.host)
    writer.fixed(address.port, 2)


def _read_address(reader: Reader) -> Address:
    host, port = reader.address(), reader.fixed(2)
    if not host or not port:
        raise WireError("an address without host or port")
    return Address(host, port)


def _read_boot_number(reader: Reader) -> int:
    life = reader.fixed(8)
    if not 0 < life <= LIFE_MAX:
        raise WireError(f"invalid boot number {life}")
    return life
