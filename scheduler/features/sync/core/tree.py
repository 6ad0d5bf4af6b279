"""Selects the files of a commit that the Compose loader gets, within a memory budget."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from dray.cluster.commit_builds import LFS_POINTER_PREFIX, LINK_MODE, SUBMODULE_MODE, TreeEntry
from dray.errors import ResourceExhausted
from dray.views import ProjectFile, SyncSpec

_ENTRIES_MAX: Final = 50_000
_FILE_BYTES_MAX: Final = 2_000_000
_TOTAL_BYTES_MAX: Final = 12_000_000
_REASON_BY_MODE: Final = {LINK_MODE: "is a symbolic link", SUBMODULE_MODE: "is a git submodule"}
_BUILD_FILE_PATTERN: Final = re.compile(
    r"(?:dockerfile|containerfile|dockerignore)[^/]*$", re.IGNORECASE
)


@dataclass(frozen=True, slots=True)
class CommitFiles:
    """A commit's files, and by path the reasons why others were omitted; `entries` lists all."""

    commit: str
    files: tuple[ProjectFile, ...]
    omitted: Mapping[str, str]
    subject: str = ""
    entries: tuple[TreeEntry, ...] = ()


def find_project_directory(spec: SyncSpec) -> str:
    """Return the directory of the first Compose file; "." is the repository's root."""
    return posixpath.normpath(posixpath.dirname(spec.files[0])) if spec.files else "."


def select_files(
    listed: Sequence[TreeEntry], spec: SyncSpec
) -> tuple[list[TreeEntry], dict[str, str]]:
    """Return the entries to read, and why the others are omitted.

    Named files come first, then Dockerfiles, then those of the project directory, each from the top
    down.
    """
    named = {posixpath.normpath(path) for path in (*spec.files, *spec.env_files)}
    prefix = f"{find_project_directory(spec)}/"

    def rank(entry: TreeEntry) -> tuple[bool | int, ...]:
        path, is_for_builds = entry.path, _BUILD_FILE_PATTERN.search(entry.path) is not None
        is_outside = not path.startswith(prefix)
        return path not in named, not is_for_builds, is_outside, path.count("/"), entry.size_bytes

    selected, omitted, free_bytes = [], {}, _TOTAL_BYTES_MAX
    for entry in sorted(map(_escape_path, listed), key=rank):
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
        if content.startswith(LFS_POINTER_PREFIX):
            omitted[entry.path] = "is stored in Git LFS"
        else:
            files.append(ProjectFile(entry.path, content, int(entry.mode, 8) & 0o555, 0, 0))
    return tuple(files), omitted


def parse_listing(listing: bytes) -> tuple[TreeEntry, ...]:
    """Return the entries of `git ls-tree -rlz`.

    Raises:
        ResourceExhausted: The commit has too many files.
    """
    if listing.count(b"\0") > _ENTRIES_MAX:
        raise ResourceExhausted(f"the commit has more than {_ENTRIES_MAX:,} files")
    entries = []
    for line in listing.decode(errors="surrogateescape").split("\0")[:-1]:
        fields, _, path = line.partition("\t")
        mode, _, blob_id, size = fields.split()
        entries.append(TreeEntry(path, mode, blob_id, int(size) if size.isdecimal() else 0))
    return tuple(entries)


def _escape_path(entry: TreeEntry) -> TreeEntry:
    """Return an entry whose path a message can have."""
    path = entry.path.encode(errors="surrogateescape").decode(errors="backslashreplace")
    return entry if path == entry.path else replace(entry, path=path)
