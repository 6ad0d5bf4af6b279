"""Brings the copy of a directory up to date, pass by pass, while the directory may change.

A pass skips the entries whose signatures it knows from the previous one; see `changes`. These take
8 bytes for each file. No path of the source or the copy is resolved through a symbolic link.
"""

from __future__ import annotations

import bisect
import contextlib
import errno
import os
import stat
from array import array
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

from dray.errors import FailedPrecondition
from dray.node.volumes.capture.changes import PassStart, compute_signature, has_reliable_ctime
from dray.node.volumes.capture.content import (
    SpaceMonitor,
    clone_file,
    supports_reflinks,
    write_differences,
)
from dray.node.volumes.capture.mounts import find_mount, is_within, read_mounts
from dray.node.volumes.tree import FileTree, is_portable_xattr, remove_tree, wrap_file_errors
from dray.volume_archive.entries import FileEntry, FileKind

# A container has removed or replaced the file, or one of its extended attributes.
CHANGED_ERRNOS: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENODATA, errno.ESTALE)
_ENTRY_BYTES: Final = 16 * 1024  # charged for each new file, so that space is checked regularly
_STAT_BLOCK_BYTES: Final = 512


class ConcurrentChangeError(Exception):
    """A file changed during a final pass; the argument is its path."""


@dataclass(slots=True)
class _Pass:
    """The state of one pass.

    Attributes:
        start: When it began.
        source: The directory.
        size_bytes: The size of the files seen so far.
        first_links: For each file with hard links, by device, inode and ctime: its first path, and
            whether that was unchanged.
    """

    start: PassStart
    source: FileTree
    copy: FileTree
    size_bytes: int = 0
    first_links: dict[tuple[int, int, int], tuple[str, bool]] = field(default_factory=dict)


class Mirror:
    """A directory and its copy.

    Attributes:
        space: Watches the file system of the copy.
        has_reflinks: Whether the copy can share the directory's blocks.
        flags_by_path: With `on_copied`: the flags of `chattr` that the last pass has left out.
    """

    def __init__(
        self,
        directory: str,
        copy: str,
        on_progress: Callable[[int], None],
        on_copied: Callable[[str], None] | None = None,
    ) -> None:
        """Create the empty copy.

        Args:
            on_progress: Gets each number of bytes that is done.
            on_copied: Gets the path of each entry that was written, for a copy that must be exact.
        """
        self._on_copied = on_copied
        self.flags_by_path: dict[str, tuple[str, ...]] = {}
        self._directory = directory
        self._copy = copy
        self._on_progress = on_progress
        self._signatures_by_directory: dict[str, array[int]] = {}
        self._source_by_linked_inode: dict[int, int] = {}  # inodes of the copy with several names
        parent = os.path.realpath(os.path.dirname(copy))
        mounts = read_mounts()
        mount, copy_mount = find_mount(mounts, directory), find_mount(mounts, parent)
        self._is_ctime_reliable = mount is not None and has_reliable_ctime(mount.fs_type)
        self.space = SpaceMonitor(parent)
        self.space.require(0, 1)
        is_shared = mount and copy_mount and mount.device == copy_mount.device
        self.has_reflinks = bool(is_shared) and supports_reflinks(parent)
        os.mkdir(copy, 0o700)

    def measure(self) -> tuple[int, int]:
        """Return the bytes and the number of the directory's files; a lower bound if it changes."""
        size_bytes, count, linked = 0, 0, set()
        with self._open_source() as tree:
            pending = [""]
            while pending:
                path = pending.pop()
                with self._handle_errors(path, is_final=False), tree.open(path) as opened:
                    for name in os.listdir(opened[2]):
                        with contextlib.suppress(FileNotFoundError):
                            status = os.lstat(name, dir_fd=opened[2])
                            if stat.S_ISDIR(status.st_mode):
                                pending.append(os.path.join(path, name))
                            elif status.st_nlink > 1:
                                if status.st_ino in linked:
                                    continue
                                linked.add(status.st_ino)
                            size_bytes += _count_data_bytes(status)
                            count += 1
        return size_bytes, count

    def run_pass(self, start: PassStart) -> int:
        """Copy what has changed since the previous pass; return the size of all files in bytes.

        Raises:
            ConcurrentChangeError: The pass is final, and has met a file that changed since its
                start. A change of a file that it has passed already does not harm the copy.
            DrayError: A file cannot be copied.
        """
        # A pass that fails leaves the signatures of the directories that it has not reached.
        signatures, self.flags_by_path = self._signatures_by_directory, {}
        with self._open_source() as source, FileTree(self._copy) as copy:
            current = _Pass(start, source, copy)
            pending = [""]
            while pending:
                path = pending.pop()
                known = signatures.pop(path, array("q"))
                with self._handle_errors(path, is_final=start.is_final):
                    signatures[path] = self._sync_directory(current, path, known, pending)
        return current.size_bytes

    def is_known(self, path: str, status: os.stat_result) -> bool:
        """Return whether the next pass would take an entry with this status for unchanged."""
        parent, name = (path, "") if stat.S_ISDIR(status.st_mode) else os.path.split(path)
        signatures = self._signatures_by_directory.get(parent, array("q"))
        return _contains(signatures, compute_signature(name, status))

    @contextlib.contextmanager
    def _open_source(self) -> Iterator[FileTree]:
        for mount in read_mounts():
            if mount.path != self._directory and is_within(mount.path, self._directory):
                raise FailedPrecondition(
                    f"another file system is mounted in {self._directory}, at {mount.path}",
                    hint="unmount it, or give it a volume or bind mount of its own",
                )
        with wrap_file_errors("open", self._directory.lstrip("/")):
            tree = FileTree(self._directory)
        with tree:
            # A container that mounts an ancestor can replace a part of the path by a link.
            if os.path.realpath(tree.resolve_safe_path("")) != self._directory:
                raise FailedPrecondition(f"{self._directory} is behind a symbolic link")
            yield tree

    @contextlib.contextmanager
    def _handle_errors(self, path: str, *, is_final: bool) -> Iterator[None]:
        """Leave a file that vanishes to the next pass, and name the file in other errors."""
        with wrap_file_errors("copy", os.path.join(self._directory, path).lstrip("/")):
            try:
                yield
            except OSError as error:
                if error.errno not in CHANGED_ERRNOS:
                    raise
                if is_final:
                    raise ConcurrentChangeError(os.path.join(self._directory, path)) from error

    def _check_unchanged(self, current: _Pass, path: str, descriptor: int) -> None:
        if current.start.is_final and current.start.has_changed_since(os.fstat(descriptor)):
            raise ConcurrentChangeError(os.path.join(self._directory, path))

    def _sync_directory(
        self, current: _Pass, path: str, known: array[int], pending: list[str]
    ) -> array[int]:
        """Update a directory's entries and metadata, and return their signatures.

        Its subdirectories are created, and added to `pending`.
        """
        start, signatures = current.start, array("q")
        prefix = f"{path}/" if path else ""
        with current.source.open(path) as (entry, own_status, descriptor):
            names = os.listdir(descriptor)
            own_signature = compute_signature("", own_status)
            is_listing_known = _contains(known, own_signature)
            if not is_listing_known:
                self._remove_other_entries(current.copy, path, names)
            is_touched = not is_listing_known
            for name in names:
                try:
                    status = os.lstat(name, dir_fd=descriptor)
                except FileNotFoundError:
                    if start.is_final:
                        raise
                    continue
                signature = compute_signature(name, status)
                is_known = _contains(known, signature)
                if stat.S_ISDIR(status.st_mode):
                    pending.append(prefix + name)
                    if not is_known:
                        is_touched |= self._make_directory(current.copy, prefix + name)
                elif is_known and status.st_nlink == 1:
                    current.size_bytes += _count_data_bytes(status)
                else:
                    is_touched = True
                    if not self._sync_entry(current, prefix + name, status, is_known=is_known):
                        continue
                    if prefix + name in self.flags_by_path:  # so that every pass reads its flags
                        continue
                if is_known or start.is_settled(status, is_ctime_reliable=self._is_ctime_reliable):
                    signatures.append(signature)
            self._check_unchanged(current, path, descriptor)
        self._note_flags(entry)
        if is_touched:
            self._finish_entry(current.copy, entry)
        if start.is_settled(own_status, is_ctime_reliable=self._is_ctime_reliable):
            signatures.append(own_signature)
        return array("q", sorted(signatures))

    def _note_flags(self, entry: FileEntry) -> None:
        if entry.flags and self._on_copied:
            self.flags_by_path[entry.path] = entry.flags

    def _finish_entry(self, copy: FileTree, entry: FileEntry) -> None:
        _set_metadata(copy.resolve_safe_path(entry.path), entry)
        if self._on_copied:
            self._on_copied(entry.path)

    def _remove_other_entries(self, copy: FileTree, path: str, names: list[str]) -> None:
        others = set(os.listdir(copy.resolve_safe_path(path)))
        others.difference_update(names)
        for name in others:
            self._remove(copy, os.path.join(path, name))

    def _remove(self, copy: FileTree, path: str) -> None:
        """Remove an entry of the copy, with the signatures of all that is below it."""
        location = copy.resolve_safe_path(path)
        try:
            os.unlink(location)
        except IsADirectoryError:
            with FileTree(location) as tree:
                for entry, _ in tree.walk():
                    below = os.path.join(path, entry.path).rstrip("/")
                    self._signatures_by_directory.pop(below, None)
            remove_tree(location)

    def _make_directory(self, copy: FileTree, path: str) -> bool:
        """Make sure that the copy has a directory; return whether it is new."""
        if (existing := _find_status(copy, path)) is not None:
            if stat.S_ISDIR(existing.st_mode):
                return False
            self._remove(copy, path)
        self.space.spend(_ENTRY_BYTES)
        os.mkdir(copy.resolve_safe_path(path), 0o700)
        return True

    def _sync_entry(
        self, current: _Pass, path: str, status: os.stat_result, *, is_known: bool
    ) -> bool:
        """Update an entry that is not a directory; return False if it has vanished."""
        key = (status.st_dev, status.st_ino, status.st_ctime_ns)
        is_synced = False
        with self._handle_errors(path, is_final=current.start.is_final):
            if (first := current.first_links.get(key)) is not None:
                first_path, is_first_known = first
                # Two names that live passes have met separately may have separate copies.
                is_checked = current.start.is_final and self._on_copied is not None
                if is_checked or not (is_known and is_first_known):
                    self._link(current.copy, first_path, path, status.st_ino)
                if first_path in self.flags_by_path:
                    self.flags_by_path[path] = self.flags_by_path[first_path]
            else:
                if not is_known:
                    self._copy_entry(current, path, status)
                if status.st_nlink > 1:
                    current.first_links[key] = (path, is_known)
                current.size_bytes += _count_data_bytes(status)
            is_synced = True
        return is_synced  # noqa: RET504 - the handler may suppress an error

    def _link(self, copy: FileTree, first_path: str, path: str, source_inode: int) -> None:
        descriptor = os.open(copy.resolve_safe_path(first_path), os.O_PATH | os.O_NOFOLLOW)
        try:
            first = os.fstat(descriptor)
            self._source_by_linked_inode[first.st_ino] = source_inode
            if (existing := _find_status(copy, path)) is not None:
                if os.path.samestat(existing, first):
                    return
                self._remove(copy, path)
            # With a directory descriptor Python calls linkat, which can follow the link in /proc.
            location = copy.resolve_safe_path(path)
            os.link(f"/proc/self/fd/{descriptor}", location, src_dir_fd=descriptor)
        finally:
            os.close(descriptor)

    def _copy_entry(self, current: _Pass, path: str, listed: os.stat_result) -> None:
        with current.source.open(path) as (entry, status, descriptor):
            if not os.path.samestat(status, listed) or entry.kind is FileKind.DIRECTORY:
                raise OSError(errno.ESTALE, "it was replaced")
            existing = _find_status(current.copy, path)
            if existing is not None and not self._can_update(existing, status):
                self._remove(current.copy, path)
            self.space.spend(_ENTRY_BYTES)
            location = current.copy.resolve_safe_path(path)
            if entry.kind is FileKind.FILE:
                self._copy_content(descriptor, location, status)
            elif entry.kind is FileKind.SYMLINK:
                os.symlink(entry.link, location)
            else:
                os.mknod(location, stat.S_IFMT(status.st_mode) | 0o600, status.st_rdev)
            self._note_flags(entry)
            self._finish_entry(current.copy, entry)
            self._check_unchanged(current, path, descriptor)

    def _can_update(self, existing: os.stat_result, source: os.stat_result) -> bool:
        """Return whether a copy can be changed in place, which changes its other names too."""
        return (
            stat.S_ISREG(existing.st_mode)
            and stat.S_ISREG(source.st_mode)
            and (
                existing.st_nlink == 1
                or self._source_by_linked_inode.get(existing.st_ino) == source.st_ino
            )
        )

    def _copy_content(self, source: int, location: str, status: os.stat_result) -> None:
        copy = os.open(location, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        try:
            if os.fstat(copy).st_size != status.st_size:
                os.ftruncate(copy, status.st_size)
            if self.has_reflinks and clone_file(source, copy):
                self._on_progress(_count_data_bytes(status))
            elif status.st_size:
                write_differences(source, copy, status.st_size, self.space, self._on_progress)
        finally:
            os.close(copy)


def _contains(signatures: array[int], signature: int) -> bool:
    index = bisect.bisect_left(signatures, signature)
    return index < len(signatures) and signatures[index] == signature


def _count_data_bytes(status: os.stat_result) -> int:
    if not stat.S_ISREG(status.st_mode):
        return 0
    return min(status.st_size, status.st_blocks * _STAT_BLOCK_BYTES)


def _find_status(tree: FileTree, path: str) -> os.stat_result | None:
    try:
        return os.lstat(tree.resolve_safe_path(path))
    except FileNotFoundError:
        return None


def _set_metadata(location: str, entry: FileEntry) -> None:
    """Set owner, attributes, mode and times, in this order: a new owner clears setuid bits.

    The flags of `chattr` are left out. An immutable copy could not be updated or removed.
    """
    os.chown(location, entry.uid, entry.gid, follow_symlinks=False)
    try:
        inherited = os.listxattr(location, follow_symlinks=False)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        inherited = []
    for name in filter(is_portable_xattr, inherited):
        os.removexattr(location, name, follow_symlinks=False)
    for name, value in entry.xattrs:
        os.setxattr(location, name, bytes.fromhex(value), follow_symlinks=False)
    if entry.kind is not FileKind.SYMLINK:
        os.chmod(location, entry.mode)
    os.utime(location, ns=(entry.atime_ns, entry.mtime_ns), follow_symlinks=False)
