"""Selects the files of a commit that the Compose loader gets, within a memory budget."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from dray.errors import ResourceExhausted
from dray.views import ProjectFile, SyncSpec

_ENTRIES_MAX: Final = 50_000
_FILE_BYTES_MAX: Final = 2_000_000
_TOTAL_BYTES_MAX: Final = 12_000_000
_REASON_BY_MODE: Final = {"120000": "is a symbolic link", "160000": "is a git submodule"}
_LFS_POINTER_PREFIX: Final = b"version https://git-lfs.github.com/spec/"


@dataclass(frozen=True, slots=True)
class TreeEntry:
    """One line of `git ls-tree`."""

    path: str
    mode: str
    blob_id: str
    size_bytes: int


@dataclass(frozen=True, slots=True)
class CommitFiles:
    """A commit's files, and by path the reasons why others were omitted."""

    commit: str
    files: tuple[ProjectFile, ...]
    omitted: Mapping[str, str]
    subject: str = ""


def find_project_directory(spec: SyncSpec) -> str:
    """Return the directory of the first Compose file; "." is the repository's root."""
    return posixpath.normpath(posixpath.dirname(spec.files[0])) if spec.files else "."


def select_files(listing: bytes, spec: SyncSpec) -> tuple[list[TreeEntry], dict[str, str]]:
    """Return the entries of `git ls-tree -rlz` to read, and why the others are omitted.

    Named files come first, then those of the project directory, each from the top down.

    Raises:
        ResourceExhausted: The commit has too many files.
    """
    if listing.count(b"\0") > _ENTRIES_MAX:
        raise ResourceExhausted(f"the commit has more than {_ENTRIES_MAX:,} files")
    named = {posixpath.normpath(path) for path in (*spec.files, *spec.env_files)}
    prefix = f"{find_project_directory(spec)}/"

    def rank(entry: TreeEntry) -> tuple[bool, bool, int, int]:
        path = entry.path
        return path not in named, not path.startswith(prefix), path.count("/"), entry.size_bytes

    selected, omitted, free_bytes = [], {}, _TOTAL_BYTES_MAX
    for entry in sorted(_parse_listing(listing), key=rank):
        if entry.mode in _REASON_BY_MODE:
            omitted[entry.path] = _REASON_BY_MODE[entry.mode]
        elif entry.size_bytes > _FILE_BYTES_MAX:
            omitted[entry.path] = f"is larger than {_FILE_BYTES_MAX // 10**6} MB"
        elif entry.size_bytes > free_bytes:
            omitted[entry.path] = f"is beyond the {_TOTAL_BYTES_MAX // 10**6} MB that a sync reads"
        else:
            selected.append(entry)
            free_bytes -= entry.size_bytes
    return selected, omitted


def split_blobs(
    entries: Sequence[TreeEntry], batch: bytes
) -> tuple[tuple[ProjectFile, ...], dict[str, str]]:
    """Return the files in the output of `git cat-file --batch`, and those that are unusable."""
    files, omitted, offset = [], {}, 0
    for entry in entries:
        start = batch.index(b"\n", offset) + 1
        content, offset = batch[start : start + entry.size_bytes], start + entry.size_bytes + 1
        if content.startswith(_LFS_POINTER_PREFIX):
            omitted[entry.path] = "is stored in Git LFS"
        else:
            files.append(ProjectFile(entry.path, content, int(entry.mode, 8) & 0o555, 0, 0))
    return tuple(files), omitted


def _parse_listing(listing: bytes) -> Iterator[TreeEntry]:
    for line in listing.decode(errors="backslashreplace").split("\0")[:-1]:
        fields, _, path = line.partition("\t")
        mode, _, blob_id, size = fields.split()
        yield TreeEntry(path, mode, blob_id, int(size) if size.isdecimal() else 0)
