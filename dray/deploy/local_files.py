"""Reads the local files and directories that services bind-mount, so that they can be copied."""

from __future__ import annotations

import os
import stat

from dray.compose.mounts.local_mounts import (
    COPIED_DIRECTORY_BYTES_MAX,
    COPIED_DIRECTORY_FILES_MAX,
    PLACEHOLDER_FILE_NAMES,
    LocalFile,
    MountSource,
    MountSourceKind,
)
from dray.convert.wire import CONTENT_BYTES_MAX
from dray.errors import DrayError
from dray.files import DiskFiles

__all__ = ["list_copyable_files", "read_mount_source"]

_SUBDIRECTORIES_MAX = 1000  # that are walked below one mounted directory


class _NotCopyableError(Exception):
    """A source cannot be copied; the message completes a sentence that begins with its path."""


def read_mount_source(path: str) -> MountSource:
    """Inspect a bind mount's local source, and read its files if they are small enough to copy."""
    try:
        mode = os.stat(path).st_mode
    except (FileNotFoundError, NotADirectoryError):
        if os.path.islink(path):
            obstacle = f"is a link to {os.readlink(path)}, which does not exist"
            return MountSource(MountSourceKind.OTHER, not_copyable_reason=obstacle)
        return MountSource(MountSourceKind.MISSING, not_copyable_reason="does not exist")
    except OSError as error:
        return MountSource(
            MountSourceKind.OTHER, not_copyable_reason=f"cannot be read: {error.strerror}"
        )
    if not stat.S_ISREG(mode) and not stat.S_ISDIR(mode):
        return MountSource(
            MountSourceKind.OTHER, not_copyable_reason="is a socket, a pipe or a device"
        )
    kind = MountSourceKind.FILE if stat.S_ISREG(mode) else MountSourceKind.DIRECTORY
    try:
        if kind is MountSourceKind.FILE:
            return MountSource(kind, {"": _read_file(path)})
        if PLACEHOLDER_FILE_NAMES.issuperset(os.listdir(path)):
            kind = MountSourceKind.EMPTY_DIRECTORY
        return MountSource(kind, _read_directory(path))
    except _NotCopyableError as error:
        return MountSource(kind, not_copyable_reason=str(error))
    except OSError as error:
        return MountSource(kind, not_copyable_reason=f"cannot be read: {error.strerror}")


def list_copyable_files(directory: str) -> tuple[str, ...] | None:
    """Return the relative paths of all files below a directory; None if it cannot be copied."""
    try:
        return _list_files(directory)
    except (_NotCopyableError, OSError):
        return None


def _read_file(path: str) -> LocalFile:
    try:
        content = DiskFiles().read(path, CONTENT_BYTES_MAX)
    except DrayError:
        content = None
    if content is None:
        raise _NotCopyableError("cannot be read")
    if len(content) > CONTENT_BYTES_MAX:
        raise _NotCopyableError(f"is larger than {CONTENT_BYTES_MAX // 1000} kB")
    status = os.stat(path)
    return LocalFile(content, status.st_mode & 0o555, status.st_uid, status.st_gid)


def _read_directory(directory: str) -> dict[str, LocalFile]:
    files: dict[str, LocalFile] = {}
    size_bytes = 0
    for name in _list_files(directory):
        try:
            files[name] = _read_file(os.path.join(directory, name))
        except _NotCopyableError as error:
            raise _NotCopyableError(f"contains {name}, which {error}") from None
        size_bytes += len(files[name].content)
        if size_bytes > COPIED_DIRECTORY_BYTES_MAX:
            raise _NotCopyableError(f"is larger than {COPIED_DIRECTORY_BYTES_MAX // 1_000_000} MB")
    return files


def _list_files(directory: str) -> tuple[str, ...]:
    """List the files below a directory; a link counts if it leads to one of them.

    Any other link would lead elsewhere in a container, and a copy of its target could expose a
    file that was never mounted.
    """
    inside = os.path.join(os.path.realpath(directory), "")
    names: list[str] = []
    pending = [directory]
    for count, parent in enumerate(pending):
        if count > _SUBDIRECTORIES_MAX:
            raise _NotCopyableError(f"has more than {_SUBDIRECTORIES_MAX:,} directories")
        with os.scandir(parent) as entries:
            for entry in entries:
                name = os.path.relpath(entry.path, directory)
                if entry.is_dir(follow_symlinks=False):
                    pending.append(entry.path)
                elif entry.is_file() and os.path.realpath(entry.path).startswith(inside):
                    names.append(name)
                elif entry.is_symlink():
                    raise _NotCopyableError(
                        f"contains {name}, a link that points to no file inside it"
                    )
                else:
                    raise _NotCopyableError(f"contains {name}, a socket, a pipe or a device")
                if len(names) > COPIED_DIRECTORY_FILES_MAX:
                    raise _NotCopyableError(f"has more than {COPIED_DIRECTORY_FILES_MAX} files")
    return tuple(sorted(names))
