"""Defines the volume archive format: constants shared by its writer and reader.

The archive is a POSIX (PAX) tar file with GNU tar's records for extended attributes and sparse
files. Its first entry carries `DRAY_ARCHIVE_PAX_COMMENT`. Behind tar's end, where other programs do
not look, one more block holds the SHA-256 checksum of all bytes before it.
"""

from __future__ import annotations

from typing import Final

from dray.volume_archive.entries import FileKind

TAR_BLOCK_BYTES: Final = 512
DRAY_ARCHIVE_PAX_COMMENT: Final = "dray volume archive 1"
CHECKSUM_PREFIX: Final = b"dray volume archive sha256 "
XATTR_PREFIX: Final = "SCHILY.xattr."
SPARSE_EXTENTS_MAX: Final = 4_000_000  # of one sparse file; later holes are stored as zeros
TAR_TYPE_FLAGS_BY_KIND: Final = {
    FileKind.SOCKET: b"0",  # tar has no type for it: an empty file with a `SCHILY.filetype` record
    FileKind.FILE: b"0",
    FileKind.HARD_LINK: b"1",
    FileKind.SYMLINK: b"2",
    FileKind.CHARACTER_DEVICE: b"3",
    FileKind.BLOCK_DEVICE: b"4",
    FileKind.DIRECTORY: b"5",
    FileKind.FIFO: b"6",
}


def checksum_block(sha256: str) -> bytes:
    """Return the last block of an archive whose other bytes have this digest."""
    return (CHECKSUM_PREFIX + sha256.encode() + b"\n").ljust(TAR_BLOCK_BYTES, b"\0")
