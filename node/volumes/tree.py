"""Reads the files below a directory with all their metadata, and removes them.

This runs as root on files that containers write. Each path is therefore resolved one name at a time
and never through a symbolic link, which also lifts the limit on the length of a path.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import stat
import struct
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final, Self

from dray.errors import FailedPrecondition
from dray.volume_archive.entries import FileChunk, FileEntry, FileKind, digest_content, display_path
from dray.volume_archive.layout import SPARSE_EXTENTS_MAX

CHUNK_BYTES: Final = 1_048_576
FILE_TYPE_BY_KIND: Final = {
    FileKind.FILE: stat.S_IFREG,
    FileKind.DIRECTORY: stat.S_IFDIR,
    FileKind.SYMLINK: stat.S_IFLNK,
    FileKind.FIFO: stat.S_IFIFO,
    FileKind.SOCKET: stat.S_IFSOCK,
    FileKind.CHARACTER_DEVICE: stat.S_IFCHR,
    FileKind.BLOCK_DEVICE: stat.S_IFBLK,
}
_KIND_BY_FILE_TYPE: Final = {file_type: kind for kind, file_type in FILE_TYPE_BY_KIND.items()}
# The attributes of `chattr` that change behaviour; the others tune one kind of file system.
_CHATTR_FLAG_BITS: Final = {
    "sync": 0x8,
    "schg": 0x10,  # immutable
    "sappnd": 0x20,  # append only
    "nodump": 0x40,
    "noatime": 0x80,
    "dirsync": 0x10000,
}
_FS_IOC_GETFLAGS: Final = 0x80006601 | struct.calcsize("l") << 16
_FS_IOC_SETFLAGS: Final = 0x40006602 | struct.calcsize("l") << 16
_UNSUPPORTED_ERRNOS: Final = (errno.ENOTTY, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS)
_FILE_VANISHED_ERRNOS: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
_OPEN_DIRECTORY_FLAGS: Final = os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW


@contextlib.contextmanager
def wrap_file_errors(action: str, path: str) -> Iterator[None]:
    """Turn a failure of the file system into an error that names the volume's file."""
    try:
        yield
    except (OSError, OverflowError, ValueError) as error:
        cause = error.strerror if isinstance(error, OSError) else error
        raise FailedPrecondition(f"cannot {action} {display_path(path)}: {cause}") from error


def is_portable_xattr(xattr: str) -> bool:
    """Return whether an extended attribute is data; the node's policy or XFS derive the others."""
    return not xattr.startswith(("security.selinux", "security.evm", "trusted.SGI_ACL_"))


class FileTree:
    """A directory and all that is below it.

    Attributes:
        userns_offset: The user and group that are root in containers, with `userns-remap`.
    """

    def __init__(self, directory: str, owner_offset: tuple[int, int] = (0, 0)) -> None:
        """Open the directory."""
        self.userns_offset = owner_offset
        self._root_fd = os.open(directory, _OPEN_DIRECTORY_FLAGS)
        self._parent_fd = os.dup(self._root_fd)
        self._parent_path = ""

    def __enter__(self) -> Self:
        """Return the tree."""
        return self

    def __exit__(self, *_: object) -> None:
        """Close it."""
        os.close(self._parent_fd)
        os.close(self._root_fd)

    def resolve_safe_path(self, path: str, *, make_parents: bool = False) -> str:
        """Return a short name for a path, valid until the next call; only its end may be a link."""
        parent_path, _, name = path.rpartition("/")
        if parent_path != self._parent_path:
            parent = os.dup(self._root_fd)
            try:
                for part in filter(None, parent_path.split("/")):
                    if make_parents:
                        with contextlib.suppress(FileExistsError):
                            os.mkdir(part, 0o755, dir_fd=parent)
                    above, parent = parent, os.open(part, _OPEN_DIRECTORY_FLAGS, dir_fd=parent)
                    os.close(above)
                parent, self._parent_fd, self._parent_path = self._parent_fd, parent, parent_path
            finally:
                os.close(parent)
        return f"/proc/self/fd/{self._parent_fd}/{name or '.'}"

    @contextlib.contextmanager
    def open(self, path: str) -> Iterator[tuple[FileEntry, os.stat_result, int]]:
        """Give a file's entry, its status, and a descriptor: readable for a file or directory."""
        location = self.resolve_safe_path(path)
        with contextlib.ExitStack() as stack:
            # Only what is known to be a file is really opened: opening a device has effects.
            descriptor = os.open(location, os.O_PATH | os.O_NOFOLLOW)
            stack.callback(os.close, descriptor)
            status = os.fstat(descriptor)
            kind = _KIND_BY_FILE_TYPE[stat.S_IFMT(status.st_mode)]
            flags = 0
            if kind in (FileKind.FILE, FileKind.DIRECTORY):
                descriptor = os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY | os.O_NOATIME)
                stack.callback(os.close, descriptor)
                flags = _read_chattr_flags(descriptor)
            uid, gid = status.st_uid - self.userns_offset[0], status.st_gid - self.userns_offset[1]
            if min(uid, gid) < 0:
                raise OSError(errno.EOVERFLOW, "its owner is outside of the engine's userns-remap")
            entry = FileEntry(
                path,
                kind,
                link=os.readlink("", dir_fd=descriptor) if kind is FileKind.SYMLINK else "",
                mode=0 if kind is FileKind.SYMLINK else stat.S_IMODE(status.st_mode),
                uid=uid,
                gid=gid,
                mtime_ns=status.st_mtime_ns,
                size_bytes=status.st_size if kind is FileKind.FILE else 0,
                device=(os.major(status.st_rdev), os.minor(status.st_rdev)),
                xattrs=_read_xattrs(location),
                flags=tuple(name for name, bit in _CHATTR_FLAG_BITS.items() if flags & bit),
                atime_ns=status.st_atime_ns,
            )
            yield entry, status, descriptor

    def walk(self) -> Iterator[tuple[FileEntry, int]]:
        """Yield each entry in a manifest's order, with a descriptor that is open until the next.

        Files that a running container removes meanwhile are left out.
        """
        first_names: dict[tuple[int, int, int], str] = {}
        pending = [""]
        while pending:
            path = pending.pop()
            with contextlib.ExitStack() as stack:
                with wrap_file_errors("read", path):
                    try:
                        entry, status, descriptor = stack.enter_context(self.open(path))
                        names = os.listdir(descriptor) if entry.kind is FileKind.DIRECTORY else []
                    except OSError as error:
                        if path and error.errno in _FILE_VANISHED_ERRNOS:
                            continue
                        raise
                pending += (os.path.join(path, name) for name in sorted(names, reverse=True))
                if entry.kind is not FileKind.DIRECTORY and status.st_nlink > 1:
                    # With the time, since a new file may reuse the inode of a removed one.
                    inode = (status.st_dev, status.st_ino, status.st_mtime_ns)
                    if (first := first_names.setdefault(inode, path)) != path:
                        entry = FileEntry(path, FileKind.HARD_LINK, first)
                yield entry, descriptor

    @staticmethod
    def add_digest(entry: FileEntry, descriptor: int) -> FileEntry:
        """Return an entry with the digest of its content, if it is a regular file."""
        if entry.kind is not FileKind.FILE:
            return entry
        chunks = read_chunks(descriptor, find_extents(descriptor, entry.size_bytes))
        return replace(entry, digest=digest_content(chunks))


def find_extents(descriptor: int, size_bytes: int) -> list[tuple[int, int]]:
    """Return offset and length of each part of a file that is not a hole."""
    extents: list[tuple[int, int]] = []
    end = 0
    while end < size_bytes:
        try:
            start = os.lseek(descriptor, end, os.SEEK_DATA)
            end = min(os.lseek(descriptor, start, os.SEEK_HOLE), size_bytes)
        except OSError as error:
            if error.errno != errno.ENXIO:  # nothing but a hole is left
                raise
            break
        if len(extents) == SPARSE_EXTENTS_MAX - 1:
            end = size_bytes
        if start < end:
            extents.append((start, end - start))
    return extents


def read_chunks(descriptor: int, extents: Iterable[tuple[int, int]]) -> Iterator[FileChunk]:
    """Yield exactly the bytes of some extents; zeros for what a container has cut off meanwhile."""
    for start, length in extents:
        offset, end = start, start + length
        while offset < end:
            size_bytes = min(CHUNK_BYTES, end - offset)
            data = os.pread(descriptor, size_bytes, offset) or bytes(size_bytes)
            yield offset, data
            offset += len(data)


def write_chattr_flags(descriptor: int, names: Iterable[str]) -> None:
    """Set these attributes of `chattr` and clear the others."""
    old = _read_chattr_flags(descriptor)
    new = old & ~sum(_CHATTR_FLAG_BITS.values()) | sum(
        _CHATTR_FLAG_BITS.get(name, 0) for name in set(names)
    )
    if new != old:
        fcntl.ioctl(descriptor, _FS_IOC_SETFLAGS, struct.pack("I4x", new))


def remove_tree(directory: str) -> None:
    """Remove a directory with all its files, also immutable ones."""
    directories = []
    with FileTree(directory) as tree:
        for entry, descriptor in tree.walk():
            if entry.flags:
                write_chattr_flags(descriptor, ())
            if entry.kind is FileKind.DIRECTORY:
                directories.append(entry.path)
            else:
                os.unlink(tree.resolve_safe_path(entry.path))
        for path in reversed(directories[1:]):
            os.rmdir(tree.resolve_safe_path(path))
    os.rmdir(directory)


def _read_chattr_flags(descriptor: int) -> int:
    try:
        return int(struct.unpack("I4x", fcntl.ioctl(descriptor, _FS_IOC_GETFLAGS, bytes(8)))[0])
    except OSError as error:
        if error.errno not in _UNSUPPORTED_ERRNOS:
            raise
        return 0


def _read_xattrs(location: str) -> tuple[tuple[str, str], ...]:
    try:
        names = os.listxattr(location, follow_symlinks=False)
    except OSError as error:
        if error.errno not in _UNSUPPORTED_ERRNOS:
            raise
        return ()
    return tuple(
        (name, os.getxattr(location, name, follow_symlinks=False).hex())
        for name in sorted(filter(is_portable_xattr, names))
    )
