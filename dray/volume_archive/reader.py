"""Reads and strictly validates volume tar archives from dray, Docker or tar.

`tarfile` is not used, because it treats a damaged or missing header as the end of the archive.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator
from typing import IO, Final

from dray.errors import InvalidRequest
from dray.volume_archive.entries import FileChunk, FileEntry, FileKind, display_path
from dray.volume_archive.layout import (
    DRAY_ARCHIVE_PAX_COMMENT,
    SPARSE_EXTENTS_MAX,
    TAR_BLOCK_BYTES,
    TAR_TYPE_FLAGS_BY_KIND,
    XATTR_PREFIX,
    checksum_block,
)

READ_CHUNK_BYTES: Final = 1_048_576
EXTENDED_HEADER_BYTES_MAX: Final = 16_777_216  # the names and extended attributes of one file
_KINDS_BY_TYPE_FLAG: Final = {flag: kind for kind, flag in TAR_TYPE_FLAGS_BY_KIND.items()} | {
    b"\0": FileKind.FILE
}
_PAX_KEYS_BY_GNU_FLAG: Final = {b"L": "path", b"K": "linkpath"}  # GNU tar's headers, as PAX records
_DEVICE_KINDS: Final = (FileKind.CHARACTER_DEVICE, FileKind.BLOCK_DEVICE)
_ZERO_BLOCK: Final = bytes(TAR_BLOCK_BYTES)

_PaxRecords = dict[str, bytes]


class ArchiveReader:
    """Reads an archive once, from its first byte to its last.

    Attributes:
        is_written_by_dray: A node wrote it from the file system. Known after the first entry.
        has_checksum: It ends with a checksum, which matches. Known after the last entry.
    """

    def __init__(self, file: IO[bytes]) -> None:
        """Read nothing yet from a buffered stream."""
        self.is_written_by_dray = False
        self.has_checksum = False
        self._file = file
        self._sha256 = hashlib.sha256()
        self._offset = 0

    @property
    def sha256(self) -> str:
        """The digest of all that was read, without the checksum."""
        return self._sha256.hexdigest()

    def entries(self) -> Iterator[tuple[FileEntry, Iterator[FileChunk]]]:
        """Yield each entry with its content, which can be read until the next one is requested.

        Raises:
            InvalidRequest: The archive is damaged or truncated. This may show only at its end.
        """
        count = 0
        try:
            while (headers := self._read_headers()) is not None:
                header, records = headers
                self.is_written_by_dray |= (
                    records.get("comment") == DRAY_ARCHIVE_PAX_COMMENT.encode()
                )
                stored_bytes = _parse_unsigned_field(records, "size", header[124:136])
                entry = _parse_entry(header, records, stored_bytes)
                chunks = self._read_content(self._read_extents(entry, records, stored_bytes))
                yield entry, chunks
                for _ in chunks:
                    continue
                self._read_exactly(-self._offset % TAR_BLOCK_BYTES)
                count += 1
        except ValueError as error:
            raise self._corrupt_archive_error() from error
        self._read_trailer()
        if not count:
            raise InvalidRequest("the archive has no entries")

    def _read_exactly(self, size_bytes: int) -> bytes:
        data = self._file.read(size_bytes)
        self._offset += len(data)
        if len(data) < size_bytes:
            raise InvalidRequest(f"the archive is truncated after {self._offset} bytes")
        self._sha256.update(data)
        return data

    def _corrupt_archive_error(self) -> InvalidRequest:
        if self._offset <= TAR_BLOCK_BYTES:
            return InvalidRequest("the file is damaged, compressed or not a tar archive")
        return InvalidRequest(f"the archive is damaged before byte {self._offset}")

    def _read_headers(self) -> tuple[bytes, _PaxRecords] | None:
        """Return the next entry's header and the records that extend it; None at the end."""
        records: _PaxRecords = {}
        extension_bytes = 0
        while (header := self._read_exactly(TAR_BLOCK_BYTES)) != _ZERO_BLOCK:
            if _parse_header_number(header[148:156]) != sum(header[:148] + b" " * 8 + header[156:]):
                raise self._corrupt_archive_error()
            flag = header[156:157]
            if flag not in (b"x", b"g", *_PAX_KEYS_BY_GNU_FLAG):
                return header, records
            size_bytes = _parse_unsigned_field({}, "size", header[124:136])
            extension_bytes += size_bytes
            if extension_bytes > EXTENDED_HEADER_BYTES_MAX:
                raise self._corrupt_archive_error()
            data = self._read_exactly(size_bytes + -size_bytes % TAR_BLOCK_BYTES)[:size_bytes]
            if flag == b"x":
                records |= _parse_pax_records(data)
            elif flag in _PAX_KEYS_BY_GNU_FLAG:
                records[_PAX_KEYS_BY_GNU_FLAG[flag]] = _strip_at_nul(data)
        if records:
            raise self._corrupt_archive_error()
        return None

    def _read_extents(
        self, entry: FileEntry, records: _PaxRecords, stored_bytes: int
    ) -> list[tuple[int, int]]:
        """Return offset and length of the stored parts of a file; a sparse one lists them first."""
        if entry.kind is not FileKind.FILE:
            if stored_bytes:
                raise self._corrupt_archive_error()
            return []
        if "GNU.sparse.realsize" not in records:
            return [(0, stored_bytes)]
        numbers: list[int] = []
        rest = b""
        while not numbers or len(numbers) <= 2 * numbers[0]:
            *lines, rest = (rest + self._read_exactly(TAR_BLOCK_BYTES)).split(b"\n")
            numbers += map(int, lines)
            stored_bytes -= TAR_BLOCK_BYTES
            if not numbers or numbers[0] > SPARSE_EXTENTS_MAX + 1 or len(rest) > TAR_BLOCK_BYTES:
                raise self._corrupt_archive_error()
        extents = list(zip(numbers[1::2], numbers[2::2], strict=True))
        end = 0
        for offset, length in extents:
            if not end <= offset <= offset + length <= entry.size_bytes:
                raise self._corrupt_archive_error()
            end = offset + length
        if sum(length for _, length in extents) != stored_bytes:
            raise self._corrupt_archive_error()
        return extents

    def _read_content(self, extents: list[tuple[int, int]]) -> Iterator[FileChunk]:
        for offset, length in extents:
            for start in range(offset, offset + length, READ_CHUNK_BYTES):
                yield start, self._read_exactly(min(READ_CHUNK_BYTES, offset + length - start))

    def _read_trailer(self) -> None:
        """Read what follows the first empty block: more of them, and perhaps the checksum."""
        if self._read_exactly(TAR_BLOCK_BYTES) != _ZERO_BLOCK:
            raise self._corrupt_archive_error()
        while (block := self._file.read(TAR_BLOCK_BYTES)) == _ZERO_BLOCK:
            self._sha256.update(block)
        if not block and self.is_written_by_dray:
            raise InvalidRequest("the archive is truncated: its checksum is missing")
        if block and (block != checksum_block(self.sha256) or self._file.read(1)):
            raise InvalidRequest("the archive is damaged: its checksum does not match")
        self.has_checksum = bool(block)


def _parse_entry(header: bytes, records: _PaxRecords, stored_bytes: int) -> FileEntry:
    """Return the entry of a header.

    Raises:
        InvalidRequest: Its type is not supported, or its path leaves the volume.
        ValueError: A field is malformed.
    """
    name = _strip_at_nul(header[:100])
    if header[257:263] == b"ustar\0" and (prefix := _strip_at_nul(header[345:500])):
        name = prefix + b"/" + name
    path = _safe_relative_path(records.get("GNU.sparse.name") or records.get("path") or name)
    kind = _KINDS_BY_TYPE_FLAG.get(header[156:157])
    if kind is None or "GNU.sparse.size" in records or not (path or kind is FileKind.DIRECTORY):
        raise InvalidRequest(f"the tar entry of {display_path(path)} has an unsupported type")
    link = records.get("linkpath") or _strip_at_nul(header[157:257])
    if kind is FileKind.HARD_LINK:
        return FileEntry(path, kind, _safe_relative_path(link))
    if records.get("SCHILY.filetype") == b"socket":
        kind = FileKind.SOCKET
    mtime_ns = (
        _parse_pax_time_ns(records["mtime"])
        if "mtime" in records
        else _parse_header_number(header[136:148]) * 10**9
    )
    size_bytes = int(records.get("GNU.sparse.realsize", stored_bytes))
    return FileEntry(
        path,
        kind,
        link=_decode_name(link) if kind is FileKind.SYMLINK else "",
        mode=0 if kind is FileKind.SYMLINK else _parse_header_number(header[100:108]) & 0o7777,
        uid=_parse_unsigned_field(records, "uid", header[108:116]),
        gid=_parse_unsigned_field(records, "gid", header[116:124]),
        mtime_ns=mtime_ns,
        size_bytes=size_bytes if kind is FileKind.FILE else 0,
        device=(_parse_header_number(header[329:337]), _parse_header_number(header[337:345]))
        if kind in _DEVICE_KINDS
        else (0, 0),
        xattrs=tuple(
            sorted(
                (key.removeprefix(XATTR_PREFIX).replace("%3D", "=").replace("%25", "%"), data.hex())
                for key, data in records.items()
                if key.startswith(XATTR_PREFIX)
            )
        ),
        flags=tuple(filter(None, _decode_name(records.get("SCHILY.fflags", b"")).split(","))),
        atime_ns=_parse_pax_time_ns(records["atime"]) if "atime" in records else mtime_ns,
    )


def _safe_relative_path(name: bytes) -> str:
    path = "/".join(part for part in _decode_name(name).split("/") if part not in ("", "."))
    if ".." in path.split("/") or "\0" in path:
        raise InvalidRequest(f"the archive names {display_path(path)}, outside of the volume")
    return path


def _parse_pax_records(data: bytes) -> _PaxRecords:
    records: _PaxRecords = {}
    start = 0
    while start < len(data):
        space = data.index(b" ", start)
        end = start + int(data[start:space])
        if end <= space or data[end - 1 : end] != b"\n":
            raise ValueError("malformed PAX record")
        key, value = data[space + 1 : end - 1].split(b"=", 1)
        records[_decode_name(key)] = value
        start = end
    return records


def _parse_pax_time_ns(text: bytes) -> int:
    """Return a PAX time in nanoseconds, without the rounding of a float."""
    match = re.fullmatch(rb"(-?)(\d+)(?:\.(\d*))?", text)
    if match is None:
        raise ValueError("malformed PAX time")
    return int(match[1] + match[2] + (match[3] or b"")[:9].ljust(9, b"0"))


def _parse_unsigned_field(records: _PaxRecords, key: str, field: bytes) -> int:
    value = int(records[key]) if key in records else _parse_header_number(field)
    if value < 0:
        raise ValueError(f"negative {key}")
    return value


def _parse_header_number(field: bytes) -> int:
    """Return a header's number, which is octal or, with the top bit set, binary."""
    if field[0] == 0xFF:
        return int.from_bytes(field, signed=True)
    return (
        int.from_bytes(field[1:])
        if field[0] == 0x80
        else int(_strip_at_nul(field).strip() or b"0", 8)
    )


def _strip_at_nul(field: bytes) -> bytes:
    return field.partition(b"\0")[0]


def _decode_name(data: bytes) -> str:
    return data.decode(errors="surrogateescape")
