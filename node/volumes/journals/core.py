"""Parses SQLite's journals, and decides whether one still belongs to its database file.

The formats are those of https://www.sqlite.org/fileformat2.html. SQLite itself is not used: the
bundle lacks it, and it would parse a container's schema as root. Pages are copied without being
interpreted.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple, TypeAlias

WAL_SUFFIX: Final = "-wal"
JOURNAL_SUFFIXES: Final = ("-journal", WAL_SUFFIX)  # in the order in which SQLite recovers them
PAGE_BYTES_MIN: Final = 512
_PAGE_SIZES: Final = frozenset(2**power for power in range(9, 17))
_SECTOR_SIZES: Final = frozenset(2**power for power in range(5, 17))
_WAL_HEADER: Final = struct.Struct(">4I8s2I")
_FRAME_HEADER: Final = struct.Struct(">2I8s2I")
_BYTE_ORDER_BY_WAL_MAGIC: Final = {0x377F0682: "<", 0x377F0683: ">"}
_ROLLBACK_HEADER: Final = struct.Struct(">8s5I")
_ROLLBACK_MAGIC: Final = bytes.fromhex("d9d505f920a163d7")
_ROLLBACK_CHECKSUM_STEP: Final = 200
_UINT32_MASK: Final = 0xFFFF_FFFF

Read: TypeAlias = Callable[[int, int], bytes]
"""Returns at most so many bytes of a file, from an offset on."""


@dataclass(frozen=True, slots=True)
class Recovery:
    """The writes that bring a database file to its last commit. They may be repeated.

    Attributes:
        page_count: The size of the database afterwards.
        pages: The number of each page, from 1, and its offset in the journal; later ones win.
        is_rollback: They undo an unfinished transaction.
    """

    page_bytes: int
    page_count: int
    pages: list[tuple[int, int]]
    is_rollback: bool = False


class FileVersion(NamedTuple):
    """What tells a file from another one at the same path."""

    inode: int
    mtime_ns: int


def parse_journal(read: Read) -> Recovery | None:
    """Return what a write-ahead log or a rollback journal requires; None: nothing."""
    if len(header := read(_WAL_HEADER.size, 0)) < _WAL_HEADER.size:
        return None
    return _parse_rollback(read) if header.startswith(_ROLLBACK_MAGIC) else _parse_wal(read, header)


def _parse_wal(read: Read, header: bytes) -> Recovery | None:
    magic, _, page_bytes, _, salt, *checksum = _WAL_HEADER.unpack(header)
    order = _BYTE_ORDER_BY_WAL_MAGIC.get(magic)
    if not order or page_bytes not in _PAGE_SIZES:
        return None
    if _extend_checksum([0, 0], header[:-8], order) != checksum:
        return None
    pages: list[tuple[int, int]] = []
    committed_count = page_count = 0
    offset, frame_bytes = _WAL_HEADER.size, _FRAME_HEADER.size + page_bytes
    while len(frame := read(frame_bytes, offset)) == frame_bytes:
        number, pages_after_commit, frame_salt, *expected = _FRAME_HEADER.unpack_from(frame)
        checksum = _extend_checksum(checksum, frame[:8] + frame[_FRAME_HEADER.size :], order)
        if not number or frame_salt != salt or checksum != expected:
            break  # a torn write, or a frame from before the log was restarted
        pages.append((number, offset + _FRAME_HEADER.size))
        if pages_after_commit:
            committed_count, page_count = len(pages), pages_after_commit
        offset += frame_bytes
    return Recovery(page_bytes, page_count, pages[:committed_count]) if committed_count else None


def _extend_checksum(checksum: list[int], data: bytes, order: str) -> list[int]:
    first, second = checksum
    for even, odd in struct.iter_unpack(f"{order}2I", data):
        first = (first + even + second) & _UINT32_MASK
        second = (second + odd + first) & _UINT32_MASK
    return [first, second]


def _parse_rollback(read: Read) -> Recovery | None:
    header = read(_ROLLBACK_HEADER.size, 0)
    *_, page_count, sector_bytes, page_bytes = _ROLLBACK_HEADER.unpack(header)
    if page_bytes not in _PAGE_SIZES or sector_bytes not in _SECTOR_SIZES:
        return None
    pages = list(_iter_original_pages(read, sector_bytes, page_bytes))
    return Recovery(page_bytes, page_count, pages, is_rollback=True)


def _iter_original_pages(
    read: Read, sector_bytes: int, page_bytes: int
) -> Iterator[tuple[int, int]]:
    """Yield the pages of all segments of a rollback journal, up to the first damaged one."""
    offset, record_bytes = 0, 4 + page_bytes + 4
    while len(header := read(_ROLLBACK_HEADER.size, offset)) == _ROLLBACK_HEADER.size:
        magic, record_count, nonce, *_ = _ROLLBACK_HEADER.unpack(header)
        if magic != _ROLLBACK_MAGIC:
            return
        offset += sector_bytes
        for _ in range(record_count):
            record = read(record_bytes, offset)
            number, page = int.from_bytes(record[:4]), record[4:-4]
            sample = page[-_ROLLBACK_CHECKSUM_STEP::-_ROLLBACK_CHECKSUM_STEP]
            is_intact = (nonce + sum(sample)) & _UINT32_MASK == int.from_bytes(record[-4:])
            if len(record) < record_bytes or not number or not is_intact:
                return
            yield number, offset + 4
            offset += record_bytes
        offset += -offset % sector_bytes


def explains_database_write(recovery: Recovery, journal: Read, database: Read) -> bool:
    """Return whether SQLite itself may have written to the database after the journal.

    It does so in each transaction with a rollback journal. With a write-ahead log it does so only
    in a checkpoint, which leaves pages of the log in the database.
    """
    size = recovery.page_bytes
    return recovery.is_rollback or any(
        journal(size, offset) == database(size, (number - 1) * size)
        for number, offset in recovery.pages
    )


def explain_stale_journal(
    mounted: FileVersion,
    current: FileVersion,
    *,
    journal_mtime_ns: int,
    exited_unix_ns: int,
    is_write_explained: bool,
) -> str:
    """Return why a journal does not belong to the current database file; empty: it does.

    A journal has no reference to its database, so only the file's history can tell.

    Args:
        mounted: The file when the container was first seen with it.
        exited_unix_ns: When the container exited; 0: it runs.
        is_write_explained: The container may have written to the file after the journal.
    """
    if current.inode != mounted.inode:
        return "the database file was replaced"
    is_newer_than_journal = current.mtime_ns > journal_mtime_ns
    if is_newer_than_journal and 0 < exited_unix_ns < current.mtime_ns:
        return "the database file was changed after the container had exited"
    # `cp -p` gives the file the time of the backup.
    is_backdated = current.mtime_ns < mounted.mtime_ns <= journal_mtime_ns
    was_written_later = is_newer_than_journal and current.mtime_ns != mounted.mtime_ns
    if (is_backdated or was_written_later) and not is_write_explained:
        return "the database file was overwritten"
    return ""
