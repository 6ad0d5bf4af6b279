"""Unpacks an archive beside a volume's data, verifies it, and swaps the two directories."""

from __future__ import annotations

import ctypes
import errno
import os
import tempfile
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import IO, Final

from dray.errors import FailedPrecondition
from dray.node.volumes.directories import old_data_path
from dray.node.volumes.tree import (
    FILE_TYPE_BY_KIND,
    FileTree,
    is_portable_xattr,
    wrap_file_errors,
    write_chattr_flags,
)
from dray.utils import strict_path
from dray.volume_archive.entries import (
    FileChunk,
    FileEntry,
    FileKind,
    describe_entry_difference,
    digest_content,
    display_path,
)
from dray.volume_archive.reader import ArchiveReader

_AT_FDCWD: Final = -100
_RENAME_EXCHANGE: Final = 2


def unpack_and_verify(
    archive: IO[bytes], directory: str, staging: str, owner_offset: tuple[int, int]
) -> None:
    """Unpack an archive into a new directory, flush it to disk, and read it back.

    Args:
        archive: The new content.
        directory: The volume's data. It is only read, for an archive that has no root directory.
        staging: The directory to create. After a failure the caller removes it.
        owner_offset: See `FileTree`.

    Raises:
        InvalidRequest: The archive is damaged.
        FailedPrecondition: The file system is full, or does not store something as it is.
    """
    with FileTree(directory, owner_offset) as old, old.open("") as (root, _, _):
        os.mkdir(staging, 0o700)
    # The entries wait on disk, so that memory does not grow with the number of files.
    with FileTree(staging, owner_offset) as tree, tempfile.TemporaryFile(dir=staging) as spool:
        for entry, chunks in ArchiveReader(archive).entries():
            xattrs = tuple(xattr for xattr in entry.xattrs if is_portable_xattr(xattr[0]))
            if not entry.path:
                root = replace(entry, xattrs=xattrs)
                continue
            with wrap_file_errors("write", entry.path):
                digest = _create_entry(tree, entry, chunks)
                spool.write(replace(entry, xattrs=xattrs, digest=digest).encode())
        spool.write(root.encode())

        def entries() -> Iterator[FileEntry]:
            spool.seek(0)
            return map(FileEntry.decode, spool)

        # Afterwards, since new files change a directory's time and inherit its default ACL.
        for entry in entries():
            _set_metadata(tree, entry)
        sync_file_system(spool.fileno())
        for entry in entries():
            with wrap_file_errors("read", entry.path):
                if difference := _describe_mismatch(tree, entry):
                    raise FailedPrecondition(f"the file system altered the copy: {difference}")


def swap_directories(directory: str, staging: str) -> None:
    """Exchange two directories, in one step if the file system can."""
    libc = ctypes.CDLL(None, use_errno=True)
    paths = (_AT_FDCWD, os.fsencode(staging), _AT_FDCWD, os.fsencode(directory))
    if libc.renameat2(*paths, _RENAME_EXCHANGE):
        code = ctypes.get_errno()
        if code not in (errno.EINVAL, errno.ENOSYS):
            raise OSError(code, os.strerror(code))
        _swap_by_renames(directory, staging)
    parent = os.open(os.path.dirname(directory), os.O_RDONLY)
    try:
        os.fsync(parent)
    except OSError as error:
        raise FailedPrecondition(
            f"the volume was replaced, but a power cut may undo that: {error.strerror}"
        ) from error
    finally:
        os.close(parent)


def _swap_by_renames(directory: str, staging: str) -> None:
    """Swap by three renames (ZFS before 2.2); `resolve_volume_directory` undoes a partial one."""
    old_path = old_data_path(directory)
    os.rename(directory, old_path)
    try:
        os.rename(staging, directory)
    except OSError:
        os.rename(old_path, directory)
        raise
    os.rename(old_path, staging)


def _create_entry(tree: FileTree, entry: FileEntry, chunks: Iterable[FileChunk]) -> str:
    """Create a file without its metadata; return the digest of a regular file's content."""
    if entry.kind is FileKind.HARD_LINK:
        parent, name = os.path.split(tree.resolve_safe_path(entry.link))
        source = os.open(parent, os.O_PATH)
        try:
            location = tree.resolve_safe_path(entry.path, make_parents=True)
            os.link(name, location, src_dir_fd=source, follow_symlinks=False)
        finally:
            os.close(source)
        return ""
    location = tree.resolve_safe_path(entry.path, make_parents=True)
    if entry.kind is FileKind.FILE:
        with open(location, "xb") as file:
            digest = digest_content(_write_chunks(file, chunks))
            file.truncate(entry.size_bytes)
        return digest
    if entry.kind is FileKind.SYMLINK:
        os.symlink(entry.link, location)
    elif entry.kind is not FileKind.DIRECTORY:
        os.mknod(location, FILE_TYPE_BY_KIND[entry.kind] | 0o600, os.makedev(*entry.device))
    elif os.path.islink(location) or not strict_path.isdir(location):  # its files may come first
        os.mkdir(location, 0o700)
    return ""


def _write_chunks(file: IO[bytes], chunks: Iterable[FileChunk]) -> Iterator[FileChunk]:
    for offset, data in chunks:
        file.seek(offset)
        file.write(data)
        yield offset, data


def _set_metadata(tree: FileTree, entry: FileEntry) -> None:
    """Set owner, attributes, mode and times. A new owner clears setuid bits and capabilities."""
    if entry.kind is FileKind.HARD_LINK:
        return
    with wrap_file_errors("set the owner of", entry.path):
        location = tree.resolve_safe_path(entry.path)
        uid, gid = entry.uid + tree.userns_offset[0], entry.gid + tree.userns_offset[1]
        os.chown(location, uid, gid, follow_symlinks=False)
    with wrap_file_errors("set the extended attributes of", entry.path):
        with tree.open(entry.path) as (inherited, _, _):
            for name, _ in inherited.xattrs:
                os.removexattr(location, name, follow_symlinks=False)
        for name, value in entry.xattrs:
            os.setxattr(location, name, bytes.fromhex(value), follow_symlinks=False)
    with wrap_file_errors("set the mode and times of", entry.path):
        if entry.kind is not FileKind.SYMLINK:
            os.chmod(location, entry.mode)
        os.utime(location, ns=(entry.atime_ns, entry.mtime_ns), follow_symlinks=False)
    if entry.flags or inherited.flags:
        with (
            wrap_file_errors("set the chattr attributes of", entry.path),
            tree.open(entry.path) as opened,
        ):
            write_chattr_flags(opened[2], entry.flags)


def sync_file_system(descriptor: int) -> None:
    """Flush all files at once: a call for each takes milliseconds."""
    if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _describe_mismatch(tree: FileTree, expected: FileEntry) -> str:
    """Return how a file differs from its entry; empty: it does not."""
    if expected.kind is FileKind.HARD_LINK:
        first, second = (
            os.lstat(tree.resolve_safe_path(path)) for path in (expected.link, expected.path)
        )
        is_linked = os.path.samestat(first, second)
        return "" if is_linked else f"{display_path(expected.path)} is not a hard link"
    with tree.open(expected.path) as (actual, _, descriptor):
        if actual.kind is FileKind.FILE:
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)  # read it from the disk
        return describe_entry_difference(expected, tree.add_digest(actual, descriptor))
