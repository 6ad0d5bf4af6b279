"""Encodes, reads and merges blocks: the rows and marks of some minutes of one hour.

A block is never changed. It is a header with the sizes of the first three sections, each of
which is compressed lines of JSON:

1. The marks.
2. The sorted keys, which are mostly the same from block to block.
3. An entry for each key: its minutes, and its only row, or the summary and place of its rows.
4. The rows of each key that has several, compressed separately.

So a graph of hours reads no rows, and one of minutes only its own. Checksums detect damage.
A digest has the same form, but only the summaries of several hours, for long ranges of many parts.
"""

from __future__ import annotations

import functools
import heapq
import io
import json
import struct
import zlib
from collections import Counter
from collections.abc import Buffer, Iterable, Iterator, Mapping, Sequence
from dataclasses import astuple
from itertools import accumulate, groupby, pairwise, repeat
from operator import itemgetter
from typing import IO, Any, Final, NamedTuple

from dray.scheduler.features.history.core.marks import NODE
from dray.scheduler.features.history.core.rows import (
    COLUMNS_BY_TABLE,
    Row,
    RowKey,
    Summary,
    add_summary,
)
from dray.scheduler.features.history.core.subjects import Subject
from dray.views import Mark

HOUR_MINUTES: Final = 60
ALL_MINUTES: Final = (1 << HOUR_MINUTES) - 1
DIGEST_HOURS: Final = 6
MARKS_MAX: Final = 300  # of one block, and as many of nodes
_HEADER: Final = struct.Struct("<III")
_SECTION_BYTES_MAX: Final = 256 << 20
_encode_json: Final = json.JSONEncoder(separators=(",", ":")).encode


class BlockId(NamedTuple):
    """The time that a block covers.

    Attributes:
        hour: Hours since 1970.
        minutes: Bit N is set if it has minute N of that hour.
    """

    hour: int
    minutes: int

    @classmethod
    def of_minute(cls, minute: int) -> BlockId:
        """Return the id of one minute since 1970."""
        return cls(minute // HOUR_MINUTES, 1 << minute % HOUR_MINUTES)


class DamagedBlock(Exception):
    """A block is not as it was written."""

    def __init__(self, block_id: BlockId) -> None:
        super().__init__(f"the history of hour {block_id.hour} is damaged")
        self.block_id = block_id


class Block:
    """Reads a block; every method raises `DamagedBlock`, and the errors of its file."""

    def __init__(self, block_id: BlockId, file: IO[bytes]) -> None:
        self.id = block_id
        self._file = file
        header = file.read(_HEADER.size)
        if len(header) < _HEADER.size:
            raise DamagedBlock(block_id)
        self._offsets = tuple(accumulate(_HEADER.unpack(header), initial=_HEADER.size))

    def read_marks(self, *, only_of_nodes: bool = False) -> Iterator[Mark]:
        """Yield the marks."""
        for line in self._read(*self._offsets[0:2]).splitlines():
            if not only_of_nodes or f',"{NODE}",'.encode() in line:
                yield Mark(*json.loads(line))

    def read_keys(self) -> Sequence[bytes]:
        """Return the keys, still encoded; the same object while blocks have the same keys."""
        return _split_keys(self._read(*self._offsets[1:3]))

    def read_entries(self) -> Iterator[bytes]:
        """Return the entry of each key, still encoded, since a query skips most of them."""
        return io.BytesIO(self._read(*self._offsets[2:4]))

    def read_rows(self, entry: bytes, skipped: int = 0) -> Iterator[tuple[int, Row]]:
        """Yield an entry's rows with their minutes of the hour, except the `skipped` minutes."""
        minutes, sums, *rest = json.loads(entry.decode())
        if not rest:
            if minutes & ~skipped:
                yield minutes.bit_length() - 1, sums
            return
        columns = json.loads(self._read_rows_section(*rest[1:]))
        present = (minute for minute in range(HOUR_MINUTES) if minutes >> minute & 1)
        for minute, row in zip(present, zip(*columns, strict=True), strict=True):
            if not skipped >> minute & 1:
                yield minute, row

    def verify(self) -> None:
        """Check all checksums."""
        for start, end in pairwise(self._offsets[:3]):
            self._read(start, end)
        for _, *rest in _decode_entries(self.read_entries()):
            if place := rest[2:]:
                self._read_rows_section(*place)

    def _read_rows_section(self, offset: int, size_bytes: int) -> bytes:
        return self._read(self._offsets[3] + offset, self._offsets[3] + offset + size_bytes)

    def _read(self, start: int, end: int) -> bytes:
        if end - start > _SECTION_BYTES_MAX:
            raise DamagedBlock(self.id)
        self._file.seek(start)
        try:
            return zlib.decompress(self._file.read(end - start))
        except zlib.error as error:
            raise DamagedBlock(self.id) from error


def decode_key(encoded: bytes) -> RowKey:
    """Return a key of `Block.read_keys`."""
    table, subject, created_unix_s = json.loads(encoded)
    return RowKey(table, Subject(*subject), created_unix_s)


def decode_summaries(entries: Iterable[bytes]) -> Iterator[Summary]:
    """Yield the summary of each entry's rows."""
    for entry in _decode_entries(entries):
        yield entry[0].bit_count(), entry[1], entry[2 if len(entry) > 2 else 1]


def decode_minutes(entry: bytes) -> int:
    """Return the minutes that an entry has rows for, as in `BlockId`."""
    return int(entry[1 : entry.index(b",")])


def _decode_entries(entries: Iterable[bytes]) -> Any:
    return json.loads(b"[%b]" % b",".join(entries))


@functools.lru_cache(maxsize=1)
def _split_keys(section: bytes) -> Sequence[bytes]:
    return tuple(section.splitlines())


def encode_block(rows: Mapping[RowKey, Mapping[int, Row]], marks: Iterable[Mark]) -> bytes:
    """Return a block of rows by their minutes of the hour."""
    by_key = ((_encode_json(key).encode(), by_minute) for key, by_minute in rows.items())
    return _encode(sorted(by_key, key=itemgetter(0)), marks)


def list_skipped(ids: Iterable[BlockId]) -> Iterator[tuple[BlockId, int]]:
    """Yield each block with the minutes that an earlier one has, so that none counts twice."""
    covered: Counter[int] = Counter()
    for block_id in sorted(ids, key=lambda item: (item.hour, -item.minutes.bit_count(), item)):
        yield block_id, covered[block_id.hour] & block_id.minutes
        covered[block_id.hour] |= block_id.minutes


def merge_blocks(blocks: Sequence[Block]) -> bytes:
    """Return one block with the content of several of the same hour."""
    skipped = dict(list_skipped(block.id for block in blocks))

    def list_entries(block: Block) -> Iterator[tuple[bytes, bytes, Block]]:
        return zip(block.read_keys(), block.read_entries(), repeat(block))

    def merge_rows() -> Iterator[tuple[bytes, Mapping[int, Row]]]:
        entries = heapq.merge(*map(list_entries, blocks), key=itemgetter(0))
        for key, group in groupby(entries, itemgetter(0)):
            rows = (row for _, e, block in group for row in block.read_rows(e, skipped[block.id]))
            if by_minute := dict(rows):
                yield key, by_minute

    return _encode(merge_rows(), (mark for block in blocks for mark in block.read_marks()))


def group_for_digests(ids: Iterable[BlockId]) -> Iterator[Sequence[BlockId]]:
    """Yield the blocks of each round span of `DIGEST_HOURS` that has exactly one for each hour."""
    for _, group in groupby(sorted(ids), lambda block_id: block_id.hour // DIGEST_HOURS):
        span = list(group)
        if len(span) == len({block_id.hour for block_id in span}) == DIGEST_HOURS:
            yield span


def add_summaries(summaries: dict[bytes, Summary], block: Block) -> None:
    """Add a block's summaries to those of other hours, by their encoded keys."""
    for key, new in zip(block.read_keys(), decode_summaries(block.read_entries()), strict=True):
        add_summary(summaries, key, new)


def encode_digest(summaries: Mapping[bytes, Summary]) -> bytes:
    """Return the digest of what `add_summaries` has collected."""
    keys, entries = bytearray(), bytearray()
    for key, (count, sums, peaks) in sorted(summaries.items()):
        keys += key + b"\n"
        entries += _encode_json(((1 << count) - 1, sums, peaks)).encode() + b"\n"
    return _join_sections(b"", keys, entries, b"")


def _encode(rows: Iterable[tuple[bytes, Mapping[int, Row]]], marks: Iterable[Mark]) -> bytes:
    keys, entries, sections = bytearray(), bytearray(), bytearray()
    for key, by_minute in rows:
        minutes = sum(1 << minute for minute in by_minute)
        if len(by_minute) == 1:
            entry: tuple[object, ...] = (minutes, *by_minute.values())
        else:
            columns = list(zip(*(row for _, row in sorted(by_minute.items())), strict=True))
            section = zlib.compress(_encode_json(columns).encode())
            # A histogram needs no peaks; a table of a later release keeps them all.
            metrics = columns[: len(COLUMNS_BY_TABLE.get(decode_key(key).table, columns))]
            summary = list(map(sum, columns)), list(map(max, metrics))
            entry = (minutes, *summary, len(sections), len(section))
            sections += section
        keys += key + b"\n"
        entries += _encode_json(entry).encode() + b"\n"
    lines = "\n".join(_encode_json(astuple(mark)) for mark in _limit_marks(marks))
    return _join_sections(lines.encode(), keys, entries, sections)


def _join_sections(marks: Buffer, keys: Buffer, entries: Buffer, rows: Buffer) -> bytes:
    first = [zlib.compress(section) for section in (marks, keys, entries)]
    return b"".join((_HEADER.pack(*map(len, first)), *first, rows))


def _limit_marks(marks: Iterable[Mark]) -> list[Mark]:
    """Drop the most repeated ones, so that a job that runs every minute displaces no release."""
    counts: Counter[tuple[str, str, bool]] = Counter()
    ranks: dict[Mark, tuple[int, bool]] = {}
    for mark in dict.fromkeys(marks):
        counts[group := (mark.kind, mark.subject, mark.is_failure)] += 1
        ranks[mark] = (counts[group], not mark.is_failure)
    ranked = sorted(ranks, key=ranks.__getitem__)
    return [
        *[mark for mark in ranked if mark.kind == NODE][:MARKS_MAX],
        *[mark for mark in ranked if mark.kind != NODE][:MARKS_MAX],
    ]
