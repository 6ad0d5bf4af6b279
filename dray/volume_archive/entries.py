"""Defines a volume's file manifest (metadata and content digests) and compares manifests.

A manifest is `MANIFEST_HEADER` and one line for each file: parents first, siblings sorted by name.
"""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import itertools
import json
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, TypeAlias

MANIFEST_HEADER: Final = b"dray-manifest 1\n"
_DIGEST_BLOCK_BYTES: Final = 65_536  # part of the manifest's format: digests depend on it
_DISPLAYED_PATH_CHARS_MAX: Final = 300  # in a message

FileChunk: TypeAlias = tuple[int, bytes]
"""Bytes of a file and their offset. Chunks come in order; what lies between them is a hole."""


class FileKind(enum.StrEnum):
    """The type of a file. Of several names of one file, all but the first are hard links."""

    FILE = "file"
    DIRECTORY = "directory"
    SYMLINK = "symbolic link"
    HARD_LINK = "hard link"
    FIFO = "FIFO"
    SOCKET = "socket"
    CHARACTER_DEVICE = "character device"
    BLOCK_DEVICE = "block device"


@dataclass(frozen=True, slots=True)
class FileEntry:
    """A file of a volume. Names are decoded as UTF-8 with `surrogateescape`.

    Attributes:
        path: Relative to the volume; empty: its root directory.
        kind: Its type. A hard link has nothing but `path` and `link`.
        link: The target of a symbolic link, or the first name of a hard link.
        mode: Permissions, with the setuid, setgid and sticky bits; 0 for a symbolic link.
        uid: Its owner.
        gid: Its group.
        mtime_ns: When it was modified.
        size_bytes: The size of a regular file, with its holes.
        device: The major and minor number of a device.
        xattrs: Extended attributes, which include ACLs and capabilities: sorted names, hex values.
        flags: Attributes that `chattr` sets, by name.
        digest: `digest_content` of a regular file; empty: not read.
        atime_ns: When it was read. It is copied but not compared, since reading changes it.
    """

    path: str
    kind: FileKind
    link: str = ""
    mode: int = 0
    uid: int = 0
    gid: int = 0
    mtime_ns: int = 0
    size_bytes: int = 0
    device: tuple[int, int] = (0, 0)
    xattrs: tuple[tuple[str, str], ...] = ()
    flags: tuple[str, ...] = ()
    digest: str = ""
    atime_ns: int = 0

    def encode(self) -> bytes:
        """Return the entry as a line of a manifest."""
        return json.dumps([getattr(self, name) for name in _ENTRY_FIELD_NAMES]).encode() + b"\n"

    @classmethod
    def decode(cls, line: bytes) -> FileEntry:
        """Return the entry of a manifest's line; fields of later releases are skipped."""
        fields = dict(zip(_ENTRY_FIELD_NAMES, json.loads(line), strict=False))
        fields.update(
            kind=FileKind(fields["kind"]),
            device=tuple(fields["device"]),
            xattrs=tuple(map(tuple, fields["xattrs"])),
            flags=tuple(fields["flags"]),
        )
        return cls(**fields)


_ENTRY_FIELD_NAMES: Final = tuple(field.name for field in dataclasses.fields(FileEntry))
_COMPARED_FIELD_LABELS: Final = {
    "kind": "type",
    "link": "link target",
    "size_bytes": "size",
    "digest": "content",
    "uid": "owner",
    "gid": "group",
    "mode": "permissions",
    "device": "device number",
    "xattrs": "extended attributes",
    "flags": "chattr attributes",
    "mtime_ns": "modification time",
}


def digest_content(chunks: Iterable[FileChunk]) -> str:
    """Return a SHA-256 digest of a file's bytes in which holes and zeros are alike.

    File systems place holes differently, and reading a terabyte of them would take hours. So the
    digest covers the position and the bytes of each block that is not all zeros.
    """
    digest = hashlib.sha256()
    number, block = 0, bytearray()

    def flush() -> None:
        if data := block.rstrip(b"\0"):
            digest.update(b"%d %d " % (number, len(data)) + data)
        block.clear()

    for offset, data in chunks:
        done = 0
        while done < len(data):
            next_number, start = divmod(offset + done, _DIGEST_BLOCK_BYTES)
            if next_number != number:
                flush()
                number = next_number
            part = data[done : done + _DIGEST_BLOCK_BYTES - start]
            block.extend(bytes(start - len(block)) + part)
            done += len(part)
    flush()
    return digest.hexdigest()


def display_path(path: str) -> str:
    """Return an entry's path for a message: printable, and not too long."""
    text = f"/{path}".encode(errors="surrogateescape").decode(errors="backslashreplace")
    text = "".join(letter if letter.isprintable() else ascii(letter)[1:-1] for letter in text)
    return (
        text if len(text) <= _DISPLAYED_PATH_CHARS_MAX else f"…{text[-_DISPLAYED_PATH_CHARS_MAX:]}"
    )


def describe_entry_difference(expected: FileEntry, actual: FileEntry) -> str:
    """Return how two entries of one path differ; empty: they do not."""
    names = [
        name
        for field, name in _COMPARED_FIELD_LABELS.items()
        if getattr(expected, field) != getattr(actual, field)
    ]
    return f"{display_path(expected.path)} differs in {', '.join(names)}" if names else ""


def describe_manifest_difference(expected: Iterable[FileEntry], actual: Iterable[FileEntry]) -> str:
    """Return the first difference between two manifests; empty: there is none."""
    for left, right in itertools.zip_longest(expected, actual):
        if right is None or (left is not None and left.path.split("/") < right.path.split("/")):
            return f"{display_path(left.path)} is missing"
        if left is None or left.path != right.path:
            return f"{display_path(right.path)} is not in the original"
        if difference := describe_entry_difference(left, right):
            return difference
    return ""
