"""Writes a volume's tar archive, in the format that `layout` describes.

`tarfile` is not used, because it writes no sparse files and keeps every entry in memory.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from typing import IO, Final

from dray.volume_archive.entries import FileChunk, FileEntry, FileKind
from dray.volume_archive.layout import (
    DRAY_ARCHIVE_PAX_COMMENT,
    TAR_BLOCK_BYTES,
    TAR_TYPE_FLAGS_BY_KIND,
    XATTR_PREFIX,
    checksum_block,
)

_HEADER_NAME_BYTES: Final = 100


class ArchiveWriter:
    """Writes entries to a stream, the root directory first."""

    def __init__(self, file: IO[bytes]) -> None:
        """Write nothing yet."""
        self._file = file
        self._sha256 = hashlib.sha256()

    def add(
        self,
        entry: FileEntry,
        extents: Sequence[tuple[int, int]] = (),
        chunks: Iterable[FileChunk] = (),
    ) -> None:
        """Write an entry.

        Args:
            extents: Offset and length of each part of a regular file that is not a hole.
            chunks: Exactly the bytes of those parts.
        """
        name = _encode_name(f"./{entry.path}")
        link = _encode_name(f"./{entry.link}" if entry.kind is FileKind.HARD_LINK else entry.link)
        records = _build_pax_records(entry)
        stored_bytes = sum(length for _, length in extents)
        sparse_map = b""
        if stored_bytes < entry.size_bytes:
            sparse_map = _encode_sparse_map(extents, entry.size_bytes)
            records["GNU.sparse.major"], records["GNU.sparse.minor"] = b"1", b"0"
            records["GNU.sparse.name"] = name
            records["GNU.sparse.realsize"] = b"%d" % entry.size_bytes
            name = b"./GNUSparseFile.0/" + name.rpartition(b"/")[2]
        elif len(name) > _HEADER_NAME_BYTES:
            records["path"] = name
        if len(link) > _HEADER_NAME_BYTES:
            records["linkpath"] = link
        extension = b"".join(_encode_pax_record(key, value) for key, value in records.items())
        self._write_and_hash(
            _encode_header(FileEntry("", FileKind.FILE), b"x", b"./PaxHeader", b"", len(extension))
        )
        self._write_and_hash(_pad_to_block(extension))
        size_bytes = len(sparse_map) + stored_bytes
        self._write_and_hash(
            _encode_header(entry, TAR_TYPE_FLAGS_BY_KIND[entry.kind], name, link, size_bytes)
            + sparse_map
        )
        written_bytes = 0
        for _, data in chunks:
            self._write_and_hash(data)
            written_bytes += len(data)
        assert written_bytes == stored_bytes
        self._write_and_hash(bytes(-stored_bytes % TAR_BLOCK_BYTES))

    def finish(self) -> None:
        """Write the end of the archive and its checksum."""
        self._write_and_hash(bytes(2 * TAR_BLOCK_BYTES))
        self._file.write(checksum_block(self._sha256.hexdigest()))

    def _write_and_hash(self, data: bytes) -> None:
        self._sha256.update(data)
        self._file.write(data)


def _build_pax_records(entry: FileEntry) -> dict[str, bytes]:
    """Return the PAX records for what a tar header cannot hold."""
    records = {"mtime": _format_pax_time(entry.mtime_ns), "atime": _format_pax_time(entry.atime_ns)}
    if not entry.path:
        records["comment"] = DRAY_ARCHIVE_PAX_COMMENT.encode()
    if entry.kind is FileKind.SOCKET:
        records["SCHILY.filetype"] = b"socket"
    if entry.flags:
        records["SCHILY.fflags"] = ",".join(entry.flags).encode()
    for name, value in entry.xattrs:
        records[XATTR_PREFIX + name.replace("%", "%25").replace("=", "%3D")] = bytes.fromhex(value)
    return records


def _encode_pax_record(key: str, value: bytes) -> bytes:
    """Return a PAX record, whose length counts its own digits."""
    body = b" " + _encode_name(key) + b"=" + value + b"\n"
    digits = len(str(len(body) + len(str(len(body)))))
    return b"%d" % (len(body) + digits) + body


def _format_pax_time(time_ns: int) -> bytes:
    return b"%s%d.%09d" % (b"-" if time_ns < 0 else b"", *divmod(abs(time_ns), 10**9))


def _encode_sparse_map(extents: Sequence[tuple[int, int]], size_bytes: int) -> bytes:
    # GNU tar takes the size from the last extent, so an empty one marks the end.
    lines = (b"%d\n%d\n" % extent for extent in (*extents, (size_bytes, 0)))
    return _pad_to_block(b"%d\n" % (len(extents) + 1) + b"".join(lines))


def _encode_header(
    entry: FileEntry, type_flag: bytes, name: bytes, link: bytes, size_bytes: int
) -> bytes:
    before = b"".join(
        (
            name[:_HEADER_NAME_BYTES].ljust(_HEADER_NAME_BYTES, b"\0"),
            *(_encode_header_number(value, 8) for value in (entry.mode, entry.uid, entry.gid)),
            _encode_header_number(size_bytes, 12),
            _encode_header_number(max(entry.mtime_ns // 10**9, 0), 12),
        )
    )
    after = b"".join(
        (
            type_flag,
            link[:_HEADER_NAME_BYTES].ljust(_HEADER_NAME_BYTES, b"\0"),
            b"ustar\x0000",
            bytes(64),  # no names of owner and group: they mean something else on each node
            *(_encode_header_number(value, 8) for value in entry.device),
        )
    )
    return _pad_to_block(before + b"%06o\0 " % sum(before + b" " * 8 + after) + after)


def _encode_header_number(value: int, width: int) -> bytes:
    """Return a header's number: octal if it fits, otherwise binary with the top bit set."""
    if value < 8 ** (width - 1):
        return b"%0*o\0" % (width - 1, value)
    return b"\x80" + value.to_bytes(width - 1)


def _pad_to_block(data: bytes) -> bytes:
    return data + bytes(-len(data) % TAR_BLOCK_BYTES)


def _encode_name(text: str) -> bytes:
    return text.encode(errors="surrogateescape")
