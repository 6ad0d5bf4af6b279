"""Reads and writes mounted database files and their journals. All functions block.

Containers control these files, so no path is opened through a symbolic link.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import posixpath
import shutil
import stat
import struct
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from dray.node.core.mountinfo import find_root_layers
from dray.node.resources.core.mounts import parse_network_mounts
from dray.node.volumes.capture.mounts import is_within, read_mountinfo
from dray.node.volumes.journals.core import JOURNAL_SUFFIXES, Read, Recovery, parse_journal
from dray.node.volumes.tree import FileTree

_LOCK_RANGE: Final = (512, 0x4000_0000)  # the length and the offset of SQLite's lock bytes
# Ends the copy of a journal: the size and the time of its database, and the journal's own time.
_COPY_TRAILER: Final = struct.Struct(">qqq")
_ABSENT_ERRNOS: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG)
_LINKS_MAX: Final = 40


@contextlib.contextmanager
def open_file(
    path: str, root: str = "/", *, is_writable: bool = False
) -> Iterator[BinaryIO | None]:
    """Give the regular file at a path below `root`; None: there is none."""
    with FileTree(f"{root}/.") as tree, contextlib.ExitStack() as stack:
        file: BinaryIO | None = None
        try:
            descriptor = os.open(tree.resolve_safe_path(path), os.O_PATH | os.O_NOFOLLOW)
        except OSError as error:
            if error.errno not in _ABSENT_ERRNOS:
                raise
        else:
            stack.callback(os.close, descriptor)
            if stat.S_ISREG(os.fstat(descriptor).st_mode):
                opened = f"/proc/self/fd/{descriptor}"
                file = stack.enter_context(open(opened, "r+b" if is_writable else "rb"))
        yield file


def read_status(path: str, root: str = "/") -> os.stat_result | None:
    """Return the status of the regular file at a path below `root`; None: there is none."""
    with open_file(path, root) as file:
        return os.fstat(file.fileno()) if file else None


def make_reader(file: BinaryIO) -> Read:
    """Return a function that reads any part of a file."""
    return partial(os.pread, file.fileno())


def find_layer(pid: int) -> str:
    """Return the directory with the files that a container has written; empty: it is unknown."""
    layers = find_root_layers(os.fsdecode(Path(f"/proc/{pid}/mountinfo").read_bytes()))
    return layers[0] if layers else ""


def is_shared(path: str) -> bool:
    """Return whether a real path is on a network file system, where other nodes can write."""
    mounts = parse_network_mounts(read_mountinfo())
    exports = [mount.export for mount in mounts if is_within(path, mount.path)]
    return bool(exports and exports[-1])


def resolve_links(root: str, path: str) -> str:
    """Return a container's path without symbolic links, as the container would resolve it."""
    resolved, names, link_count = "/", path.split("/"), 0
    while names and link_count < _LINKS_MAX:
        candidate = posixpath.normpath(posixpath.join(resolved, names.pop(0)))
        if candidate != "/" and os.path.islink(root + candidate):
            target = posixpath.join(resolved, os.readlink(root + candidate))
            resolved, names, link_count = "/", target.split("/") + names, link_count + 1
        else:
            resolved = candidate
    return resolved


def may_write(uid: int, owner_uid: int, mode: int) -> bool:
    """Return whether the author of a journal could have written to the database itself."""
    return uid in (0, owner_uid) or bool(mode & (stat.S_IWGRP | stat.S_IWOTH))


def apply_journal(recovery: Recovery, journal: BinaryIO, database: BinaryIO) -> None:
    """Bring a database file to its last commit, durably."""
    if recovery.is_rollback:  # a checkpoint takes no such lock in SQLite either
        fcntl.lockf(database, fcntl.LOCK_EX | fcntl.LOCK_NB, *_LOCK_RANGE)
    for number, offset in sorted(dict(recovery.pages).items()):
        if number <= recovery.page_count:
            database.seek((number - 1) * recovery.page_bytes)
            database.write(os.pread(journal.fileno(), recovery.page_bytes, offset))
    truncate_durably(database, recovery.page_count * recovery.page_bytes)


def truncate_durably(file: BinaryIO, size_bytes: int) -> None:
    """Set a file's size, and write the file to the disk."""
    file.flush()
    file.truncate(size_bytes)
    os.fsync(file.fileno())


def set_aside(journal: BinaryIO, path: Path) -> None:
    """Keep a journal that is not applied, at a path that no container controls."""
    path.parent.mkdir(0o700, parents=True, exist_ok=True)
    journal.seek(0)
    with path.open("wb") as kept:
        shutil.copyfileobj(journal, kept)
        truncate_durably(kept, kept.tell())


def _locate_copy(database_path: str, suffix: str) -> str:
    """Return where the copy of a journal is; SQLite ignores that name."""
    directory, name = posixpath.split(database_path)
    return f"{directory}/.{name}.dray{suffix}"


def _read_trailer(copy: BinaryIO) -> tuple[int, ...]:
    offset = os.fstat(copy.fileno()).st_size - _COPY_TRAILER.size
    data = os.pread(copy.fileno(), _COPY_TRAILER.size, max(offset, 0))
    return _COPY_TRAILER.unpack(data) if len(data) == _COPY_TRAILER.size else ()


def write_copy(journal: BinaryIO, path: str, suffix: str, database: os.stat_result) -> None:
    """Copy a journal beside the database at `path`, for the present state of that file only."""
    trailer = (database.st_size, database.st_mtime_ns, os.fstat(journal.fileno()).st_mtime_ns)
    with open_file(_locate_copy(path, suffix)) as existing:
        if existing and _read_trailer(existing) == trailer:
            return
    with FileTree("/") as tree:
        location = tree.resolve_safe_path(_locate_copy(path, suffix))
        Path(f"{location}.new").unlink(missing_ok=True)
        with open(f"{location}.new", "xb") as copy:
            os.fchmod(copy.fileno(), 0o600)
            os.fchown(copy.fileno(), database.st_uid, database.st_gid)
            shutil.copyfileobj(journal, copy)
            copy.write(_COPY_TRAILER.pack(*trailer))
        os.rename(f"{location}.new", location)


def remove_copy(path: str, suffix: str) -> None:
    """Remove the copy of a journal of the database at `path`, durably."""
    if read_status(copy_path := _locate_copy(path, suffix)):
        with FileTree("/") as tree:
            os.unlink(tree.resolve_safe_path(copy_path))
            directory = os.open(os.path.dirname(tree.resolve_safe_path(copy_path)), os.O_RDONLY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


def apply_copies(path: str, aside_prefix: Path) -> list[Path]:
    """Apply the journals that came with a backup or a replica; return those that were set aside."""
    stale = []
    for suffix in JOURNAL_SUFFIXES:
        with open_file(_locate_copy(path, suffix), is_writable=True) as copy:
            if copy and not _apply_copy(copy, path):
                stale.append(Path(f"{aside_prefix}{suffix}"))
                set_aside(copy, stale[-1])
        remove_copy(path, suffix)
    return stale


def _apply_copy(copy: BinaryIO, path: str) -> bool:
    """Apply the copy of a journal; return False if it is from another state of the database."""
    if (recovery := parse_journal(make_reader(copy))) is None:
        return True
    with open_file(path, is_writable=True) as database:
        if database is None:
            return False
        status = os.fstat(database.fileno())
        # Applying it changes the database's time, so the trailer first says that this has begun.
        begun = (-1, status.st_ino % 2**63)
        is_current = _read_trailer(copy)[:2] in ((status.st_size, status.st_mtime_ns), begun)
        author_uid = os.fstat(copy.fileno()).st_uid
        if not is_current or not may_write(author_uid, status.st_uid, status.st_mode):
            return False
        copy.seek(-_COPY_TRAILER.size, os.SEEK_END)
        copy.write(_COPY_TRAILER.pack(*begun, 0))
        truncate_durably(copy, copy.tell())
        apply_journal(recovery, copy, database)
    return True
