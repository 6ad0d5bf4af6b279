"""Defines the versions of a project's local directories, and how their volumes are named.

A version is a manifest, known by its SHA-256. Nodes store it and each file's content by digest, so
an upload or a copy between nodes carries only what its receiver lacks.
"""

from __future__ import annotations

import enum
import json
import posixpath
import re
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import sha256
from typing import Final, NamedTuple

from dray.cluster.litter import is_litter
from dray.errors import InvalidRequest

FILES_MAX: Final = 250_000  # of one directory, with subdirectories and links
BYTES_MAX: Final = 20_000_000_000  # of its files together
MANIFEST_BYTES_MAX: Final = 64_000_000
RECOVERY_DAYS: Final = 14  # for which a node keeps the files that an update replaces or removes
RETIRED_NOTE: Final = "DRAY-RETIRED.txt"  # marks a server's directory that its data has left
# Files that only keep an empty directory in version control, or that a file manager has left.
PLACEHOLDER_FILE_NAMES: Final = frozenset({".gitkeep", ".gitignore", ".keep", ".DS_Store"})
SHARED_WRITE_BITS: Final = 0o022  # of the group and of others
_MODE_RECORD: Final = struct.Struct("!6sH")  # a path's digest and its mode: 2 MB for `FILES_MAX`
FRAME_HEADER: Final = struct.Struct("!32sQ")  # the digest and the size of the content that follows
_DIGEST: Final = re.compile(r"[0-9a-f]{64}")
_VOLUME_NAME_END: Final = re.compile(r"-[0-9a-f]{8}$")
_ID_MAX: Final = 2**32 - 2  # of a user or group


class EntryKind(enum.StrEnum):
    """The type of an entry. A link is shipped as its text, and never followed."""

    FILE = "f"
    DIRECTORY = "d"
    LINK = "l"


class EntryFlag(enum.IntFlag):
    """How an entry is treated in a volume that has files already."""

    NONE = 0
    PLACEHOLDER = 1
    """It only makes a path exist, and leaves an existing one alone."""
    DATA = 2
    """It looks like a database's, so it never replaces a file and is never removed."""
    MOUNTED = 4
    """A container mounts the file itself, and would not see one that took its name."""
    OWNER_CHOSEN = 8
    """Its owner is not merely that of the checkout."""
    MODE_GUESSED = 16
    """Its file system has no modes, so an existing file keeps its own."""


class Entry(NamedTuple):
    """A file, directory or link.

    Attributes:
        path: Relative to the directory; empty: the directory itself.
        content: The SHA-256 of a file, or the text of a link.
        flags: `EntryFlag`s.
    """

    path: str
    kind: EntryKind
    content: str = ""
    size_bytes: int = 0
    mode: int = 0o755
    uid: int = 0
    gid: int = 0
    flags: int = 0

    def has_content_of(self, other: Entry | None) -> bool:
        """Return whether another entry differs at most in its owner and mode."""
        return other is not None and (self.kind, self.content) == (other.kind, other.content)


EMPTY_DIGEST: Final = sha256().hexdigest()
MISSING_ROOT: Final = Entry("", EntryKind.DIRECTORY, flags=EntryFlag.PLACEHOLDER)


@dataclass(frozen=True, slots=True)
class Manifest:
    """One version of a directory.

    Attributes:
        entries: Sorted by path, so parents come first.
        origin: Identifies the checkout. A missing file was deleted only if the same checkout had
            it before: others lack whatever is not in version control.
        left_out: Paths that exist locally, and were not shipped.
        is_baseline: It only tells later versions what has been edited; it changes no file.
        edited_since_unix_s: Not 0: an earlier client has read it from a directory that the data
            had left. Such a version changes no file.
        writer_user: The `user` of the service that gets the files of the checkout's owner; empty:
            a service with its image's user; None: they keep that owner.
    """

    entries: tuple[Entry, ...] = (MISSING_ROOT,)
    origin: str = ""
    left_out: tuple[str, ...] = ()
    is_baseline: bool = False
    edited_since_unix_s: float = 0.0
    writer_user: str | None = None

    def encode(self) -> bytes:
        """Return lines of JSON; equal manifests have equal bytes."""
        head = (self.origin, self.left_out, self.is_baseline, self.edited_since_unix_s)
        optional = () if self.writer_user is None else (self.writer_user,)
        return "\n".join(map(json.dumps, ((*head, *optional), *self.entries))).encode()

    def compute_ownerless_digest(self) -> str:
        """Return a digest that a read-only tree has in the checkouts of all users."""
        root = self.entries[-1] if self.entries[-1].flags & EntryFlag.MOUNTED else self.entries[0]
        entries = (
            entry._replace(uid=0, gid=0)
            if entry.uid == root.uid or is_public(entry.mode)
            else entry
            for entry in self.entries
        )
        return sha256(Manifest(tuple(entries)).encode()).hexdigest()

    def compute_portable_digest(self) -> str:
        """Return a digest of a read-only tree that also ignores litter and the umask."""
        entries = (
            entry._replace(mode=entry.mode & ~SHARED_WRITE_BITS)
            for entry in self.entries
            if entry.flags & EntryFlag.MOUNTED or not is_litter(entry.path)
        )
        return Manifest(tuple(entries)).compute_ownerless_digest()

    def list_contents(self) -> list[tuple[str, int]]:
        """Return the digest and size of each distinct content that nodes need, sorted."""
        entries = () if self.is_baseline else self.entries
        return sorted({(e.content, e.size_bytes) for e in entries if e.size_bytes})


def encode_modes(manifest: Manifest) -> bytes:
    """Return the modes of a version's entries, in a form that fits into one message."""
    return b"".join(_MODE_RECORD.pack(_digest_path(e.path), e.mode) for e in manifest.entries)


class ModeTable:
    """The modes that `encode_modes` has encoded."""

    def __init__(self, encoded: bytes = b"") -> None:
        """Index them; without an argument, no mode is known."""
        self._modes: dict[bytes, int] = dict(_MODE_RECORD.iter_unpack(encoded))

    def find(self, path: str) -> int | None:
        """Return the mode of an entry; None: the version has none at that path."""
        return self._modes.get(_digest_path(path))


def _digest_path(path: str) -> bytes:
    return sha256(path.encode(errors="surrogatepass")).digest()[:6]


def parse_manifest(data: bytes) -> Manifest:
    """Return a manifest whose paths all stay inside its directory.

    Raises:
        InvalidRequest: It is malformed, or above a limit.
    """
    try:
        first, *lines = data.split(b"\n", FILES_MAX + 10_000)  # with the paths of mounts
        origin, left_out, is_baseline, since, *optional = json.loads(first)
        entries = tuple(_parse_entry(json.loads(line)) for line in lines)
        manifest = Manifest(
            entries,
            str(origin)[:16],
            tuple(map(str, left_out)),
            bool(is_baseline),
            float(since),
            str(optional[0]) if optional else None,
        )
        _check_tree(entries)
    except (ValueError, TypeError, KeyError, IndexError, RecursionError) as error:
        raise InvalidRequest(f"the manifest of a directory is invalid: {error!s:.200}") from None
    return manifest


def _parse_entry(fields: list[object]) -> Entry:
    path, kind, content, *numbers = fields[: len(Entry._fields)]
    integers = [number for number in numbers if isinstance(number, int) and number >= 0]
    if not (isinstance(path, str) and isinstance(content, str) and integers == numbers):
        raise ValueError("a field has the wrong type")
    entry = Entry(path, EntryKind(str(kind)), content, *integers)
    is_file = entry.kind is EntryKind.FILE
    if "\0" in path + content or (not is_digest(content) if is_file else entry.size_bytes):
        raise ValueError(f"{path!r} has no valid content")
    if entry.mode > 0o7777 or max(entry.uid, entry.gid) > _ID_MAX:
        raise ValueError(f"{path!r} has an invalid mode or owner")
    return entry


def _check_tree(entries: tuple[Entry, ...]) -> None:
    if entries[0].path or entries[0].kind is not EntryKind.DIRECTORY:
        raise ValueError("it has no root")
    directories, previous = {""}, ""
    for entry in entries[1:]:
        parent, _, name = entry.path.rpartition("/")
        is_inside = parent in directories and name not in ("", ".", "..") and entry.path[0] != "/"
        if not is_inside or entry.path <= previous:
            raise ValueError(f"{entry.path!r} is out of place")
        if entry.kind is EntryKind.DIRECTORY:
            directories.add(entry.path)
        previous = entry.path
    if sum(entry.size_bytes for entry in entries) > BYTES_MAX:
        raise ValueError(f"its files exceed {BYTES_MAX // 10**9} GB")


def is_public(mode: int) -> bool:
    """Return whether the owner of a read-only file makes no difference to its readers."""
    return not (mode >> 6 | mode >> 3) & ~mode & 0o5 and not mode & 0o4000


def is_digest(text: str) -> bool:
    """Return whether a text is a SHA-256 in hex, and so is safe as a file name."""
    return _DIGEST.fullmatch(text) is not None


def encode_selection(is_selected: Iterable[bool]) -> bytes:
    """Return a bit for each of a manifest's contents; empty: none is selected."""
    bits = bytearray()
    for index, is_set in enumerate(is_selected):
        if index % 8 == 0:
            bits.append(0)
        bits[-1] |= is_set << index % 8
    return bytes(bits).rstrip(b"\0")


def select_contents(manifest: Manifest, selection: bytes) -> list[tuple[str, int]]:
    """Return the contents that `encode_selection` has selected."""
    contents = manifest.list_contents()[: len(selection) * 8]
    return [item for index, item in enumerate(contents) if selection[index // 8] >> index % 8 & 1]


def encode_frame_header(digest: str, size_bytes: int) -> bytes:
    """Return what precedes a content in an upload."""
    return FRAME_HEADER.pack(bytes.fromhex(digest), size_bytes)


def is_directory_key(key: str) -> bool:
    """Return whether a volume's key is a local path; no key of a Compose file has a slash."""
    return key.startswith(("./", "../"))


def may_be_directory_volume(name: str) -> bool:
    """Return whether a volume's name has the form that those of local paths have."""
    return _VOLUME_NAME_END.search(name) is not None


def make_directory_key(path: str, project_directory: str) -> str:
    """Return the key of a local path's volume: "./data", "../shared" or "./"."""
    relative = posixpath.relpath(path, project_directory)
    if relative in (".", ".."):
        return f"{relative}/"
    return relative if relative.startswith("../") else f"./{relative}"


def identify_checkout(project_directory: str) -> str:
    """Return the `origin` of the manifests that are read from a project directory."""
    return sha256(project_directory.encode(errors="surrogateescape")).hexdigest()[:12]


def make_directory_volume_name(project: str, key: str, *, is_file: bool = False) -> str:
    """Return Docker's name for the volume of a local path."""
    words = re.sub(r"[^a-zA-Z0-9]+", "-", key).strip("-")[-40:].lstrip("-") or "project"
    identity = f"{'file ' * is_file}{key}".encode()
    return f"{project}_{words}-{sha256(identity).hexdigest()[:8]}"
