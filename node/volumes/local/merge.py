"""Writes a version of a local directory into a volume, or into a read-only tree. It blocks.

The volume's root directory names the versions that it has received in a `trusted` extended
attribute: containers cannot see that, and moves, replicas and backups carry it with the files.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import os
import shutil
import stat
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from dray.cluster.directories import Entry, EntryFlag, EntryKind, Manifest, is_digest
from dray.errors import FailedPrecondition, NotFound
from dray.machine.disk_space import free_bytes_min
from dray.node.volumes.local.core import MergePlan, Present, plan_merge
from dray.node.volumes.local.store import VersionStore
from dray.node.volumes.staging import sync_file_system
from dray.node.volumes.tree import FileTree, remove_tree, wrap_file_errors
from dray.units import format_size
from dray.views import DirectoryReport
from dray.volume_archive.entries import FileKind, display_path

RECORD_XATTR: Final = "trusted.dray.shipped"
PATHS_REPORTED_MAX: Final = 100
_ORIGINS_MAX: Final = 8  # checkouts in a record; ext4 has 4 kB for all attributes of a file
_TEMPORARY_NAME: Final = ".dray-incoming"
_FILES_FLUSHED_SINGLY_MAX: Final = 32
_ABSENT_ERRNOS: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
_NO_XATTR_ERRNOS: Final = (errno.ENODATA, errno.EOPNOTSUPP, errno.EPERM)


@dataclass(slots=True)
class Record:
    """The versions that a volume has received.

    Attributes:
        digests_by_origin: The last one of each checkout, oldest first.
        interrupted: One whose writing has begun and not ended; empty: none.
    """

    digests_by_origin: dict[str, str] = field(default_factory=dict)
    interrupted: str = ""

    def is_at(self, digest: str) -> bool:
        """Return whether a version was the last one, and is complete."""
        return not self.interrupted and [*self.digests_by_origin.values()][-1:] == [digest]


class VolumeDirectory:
    """The files of a local directory's volume."""

    def __init__(self, store: VersionStore, path: str, owner_offset: tuple[int, int]) -> None:
        self._store, self._path, self._owner_offset = store, path, owner_offset
        self._seen: dict[str, tuple[int, int, int]] = {}

    def is_unfilled(self) -> bool:
        """Return whether it still waits for its first version."""
        record = self._read_record()
        if record.digests_by_origin:
            return False
        with os.scandir(self._path) as entries:
            return bool(record.interrupted) or next(entries, None) is None

    def update(self, digest: str, *, is_dry_run: bool) -> DirectoryReport:
        """Bring a version's edits into the volume, unless there is a conflict.

        Raises:
            NotFound: The node lacks some of its files; nothing was changed.
            DrayError: Writing has failed; another call continues.
        """
        record = self._read_record()
        if record.is_at(digest):
            return DirectoryReport()
        new = self._store.read_manifest(digest)
        if new is None or (not is_dry_run and self._store.list_missing(new)):
            raise NotFound("the node has not received the files of this version")
        digests = (*record.digests_by_origin.values(), record.interrupted)
        known = {item: self._store.read_manifest(item) for item in digests if item}
        shipped = [m for item in record.digests_by_origin.values() if (m := known[item])]
        is_first = self.is_unfilled()
        with FileTree(self._path, self._owner_offset) as tree:
            plan = plan_merge(
                new, shipped, known.get(record.interrupted), lambda path: self._read(tree, path)
            )
            if not (is_dry_run or plan.conflicts):
                if is_first and not (
                    new.is_baseline or new.entries[0].flags & EntryFlag.PLACEHOLDER
                ):
                    plan.adjustments.append(new.entries[0])
                self._write_record(Record(record.digests_by_origin, digest))
                self._apply(tree, plan)
                origins = [
                    item for item in record.digests_by_origin.items() if item[0] != new.origin
                ]
                self._write_record(Record(dict([*origins, (new.origin, digest)][-_ORIGINS_MAX:])))
        return DirectoryReport(
            changed_count=plan.changed_count,
            conflicts=_format_paths(plan.conflicts),
            kept=_format_paths(plan.kept),
            unknown_digests=tuple(item for item, manifest in known.items() if manifest is None),
        )

    def resolve_subpath(self, subpath: str, *, is_file: bool) -> str:
        """Return the path of a part, which is created if it is missing, as Docker does.

        Raises:
            FailedPrecondition: It is a link, or is behind one: a container may have planted that.
        """
        if not {"", ".", ".."}.isdisjoint(subpath.split("/")):
            raise FailedPrecondition(f"{subpath!r} is not a path inside its directory")
        with FileTree(self._path) as tree, wrap_file_errors("mount", subpath):
            location = tree.resolve_safe_path(subpath, make_parents=True)
            with contextlib.suppress(FileExistsError):
                if is_file:
                    os.mknod(location, stat.S_IFREG | 0o644)
                else:
                    os.mkdir(location, 0o755)
            if os.path.islink(location):
                raise OSError(errno.ELOOP, "it is a link, which could lead out of the directory")
        return os.path.join(self._path, subpath)

    def _read(self, tree: FileTree, path: str) -> Present | None:
        with wrap_file_errors("read", path), contextlib.ExitStack() as stack:
            try:
                found, status, descriptor = stack.enter_context(tree.open(path))
            except OSError as error:
                if error.errno in _ABSENT_ERRNOS:
                    return None
                raise
            entry = Entry(path, EntryKind.LINK, found.link, 0, found.mode, found.uid, found.gid)
            if found.kind is FileKind.DIRECTORY:
                names = tuple(os.listdir(descriptor))
                return Present(entry._replace(kind=EntryKind.DIRECTORY), names)
            self._seen[path] = _identify(status)
            if found.kind is FileKind.FILE:
                with open(descriptor, "rb", closefd=False) as file:
                    digest = hashlib.file_digest(file, "sha256").hexdigest()
                entry = entry._replace(kind=EntryKind.FILE, content=digest)
            return Present(entry, (), status.st_mtime)  # a socket or a device equals no link

    def _apply(self, tree: FileTree, plan: MergePlan) -> None:
        _check_space(self._path, plan.writes)
        for entry in plan.removals:
            with wrap_file_errors("remove", entry.path):
                location = tree.resolve_safe_path(entry.path)
                if entry.kind is not EntryKind.DIRECTORY:
                    self._check_untouched(entry.path, location)
                    os.unlink(location)
                    del self._seen[entry.path]
                elif not os.listdir(location):
                    os.rmdir(location)
        is_few = len(plan.writes) <= _FILES_FLUSHED_SINGLY_MAX
        for entry in plan.writes:
            with wrap_file_errors("write", entry.path):
                self._write(tree, entry, is_flushed=is_few or entry.path in self._seen)
        for entry in plan.adjustments:
            with wrap_file_errors("set the owner of", entry.path):
                _set_attributes(tree, tree.resolve_safe_path(entry.path), entry)
        if not is_few:
            _sync_directory(self._path, is_whole=True)

    def _write(self, tree: FileTree, entry: Entry, *, is_flushed: bool) -> None:
        location = tree.resolve_safe_path(entry.path)
        if entry.kind is EntryKind.DIRECTORY:
            _create(self._store, tree, location, entry, is_flushed=False)
        elif _is_mounted_file(entry) and entry.path in self._seen:
            self._check_untouched(entry.path, location)
            # Through a descriptor: a container may put a device of the node at the name.
            with tree.open(entry.path) as (found, status, descriptor):
                if found.kind is not FileKind.FILE or _identify(status) != self._seen[entry.path]:
                    raise _build_changed_error(entry.path)
                opened = f"/proc/self/fd/{descriptor}"
                _write_content(self._store, opened, entry, os.O_NONBLOCK, is_flushed=True)
            _set_attributes(tree, location, entry)
        else:
            temporary = os.path.join(os.path.dirname(location), _TEMPORARY_NAME)
            with contextlib.suppress(FileNotFoundError):
                os.unlink(temporary)
            try:
                _create(self._store, tree, temporary, entry, is_flushed=is_flushed)
                self._check_untouched(entry.path, location)
                os.rename(temporary, location)
            finally:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(temporary)

    def _check_untouched(self, path: str, location: str) -> None:
        now = _identify(os.lstat(location)) if os.path.lexists(location) else None
        if now != self._seen.get(path):
            raise _build_changed_error(path)

    def _read_record(self) -> Record:
        try:
            try:
                data = os.getxattr(self._path, RECORD_XATTR)
            except OSError as error:
                if error.errno not in _NO_XATTR_ERRNOS:
                    raise
                data = self._locate_fallback().read_bytes()
            origins, interrupted = json.loads(data)
            record = Record(dict(origins[-_ORIGINS_MAX:]), interrupted)
            digests = (*record.digests_by_origin.values(), *filter(None, [interrupted]))
            return record if all(map(is_digest, digests)) else Record()
        except (FileNotFoundError, ValueError, TypeError, KeyError):  # then nothing is replaced
            return Record()

    def _write_record(self, record: Record) -> None:
        data = json.dumps([list(record.digests_by_origin.items()), record.interrupted]).encode()
        try:
            os.setxattr(self._path, RECORD_XATTR, data)
        except OSError as error:
            if error.errno not in _NO_XATTR_ERRNOS:
                raise
            self._store.create("records")
            self._locate_fallback().write_bytes(data)
        _sync_directory(self._path, is_whole=False)

    def _locate_fallback(self) -> Path:
        """Return the record's file on this node, for a file system without such attributes."""
        identity = os.fsencode(f"{self._path} {os.stat(self._path).st_ino}")
        return self._store.locate("records", hashlib.sha256(identity).hexdigest())


def ensure_tree(store: VersionStore, digest: str) -> str:
    """Return the directory or the file that containers mount read-only for a version.

    Raises:
        NotFound: The node lacks some of its files.
    """
    tree_path = store.locate("trees", digest)
    manifest = store.read_manifest(digest)
    if manifest is None or not (tree_path.exists() or not store.list_missing(manifest)):
        raise NotFound("the node has not received the files of this version")
    if not tree_path.exists():
        _write_tree(store, manifest, tree_path)
    os.utime(tree_path)
    mounted = (entry.path for entry in manifest.entries if _is_mounted_file(entry))
    return str(tree_path / "files" / next(mounted, ""))


def _build_changed_error(path: str) -> FailedPrecondition:
    return FailedPrecondition(f"a container has just changed {display_path(path)}")


def _is_mounted_file(entry: Entry) -> bool:
    return entry.kind is EntryKind.FILE and bool(entry.flags & EntryFlag.MOUNTED)


def _write_tree(store: VersionStore, manifest: Manifest, path: Path) -> None:
    staging = tempfile.mkdtemp(dir=store.create("incoming"))
    try:
        _check_space(staging, list(manifest.entries))
        with FileTree(staging) as tree:
            for entry in manifest.entries:
                with wrap_file_errors("write", entry.path):
                    location = tree.resolve_safe_path(f"files/{entry.path}".rstrip("/"))
                    _create(store, tree, location, entry, is_flushed=False)
        _sync_directory(staging, is_whole=True)
        os.rename(staging, store.create("trees") / path.name)
    except BaseException:
        remove_tree(staging)
        raise


def _create(
    store: VersionStore, tree: FileTree, location: str, entry: Entry, *, is_flushed: bool
) -> None:
    if entry.kind is EntryKind.DIRECTORY:
        os.mkdir(location, 0o700)
    elif entry.kind is EntryKind.LINK:
        os.symlink(entry.content, location)
    else:
        _write_content(store, location, entry, os.O_CREAT | os.O_EXCL, is_flushed=is_flushed)
    _set_attributes(tree, location, entry)


def _write_content(
    store: VersionStore, location: str, entry: Entry, flags: int, *, is_flushed: bool
) -> None:
    """Write a new file with `O_EXCL`, which follows no link, or the path of a descriptor."""
    with open(os.open(location, flags | os.O_WRONLY, 0o600), "wb") as file:
        if entry.size_bytes:
            with store.locate("contents", entry.content).open("rb") as source:
                shutil.copyfileobj(source, file)
        file.truncate()
        if is_flushed:
            os.fsync(file.fileno())


def _set_attributes(tree: FileTree, location: str, entry: Entry) -> None:
    """Set owner and mode through a descriptor: a container may put a link at the name."""
    descriptor = os.open(location, os.O_PATH | os.O_NOFOLLOW)
    try:
        uid, gid = entry.uid + tree.userns_offset[0], entry.gid + tree.userns_offset[1]
        if stat.S_ISLNK(os.fstat(descriptor).st_mode):
            os.chown(location, uid, gid, follow_symlinks=False)
        else:
            os.chown(f"/proc/self/fd/{descriptor}", uid, gid)
            os.chmod(f"/proc/self/fd/{descriptor}", entry.mode)
    finally:
        os.close(descriptor)


def _check_space(directory: str, entries: list[Entry]) -> None:
    size_bytes, disk = sum(entry.size_bytes for entry in entries), shutil.disk_usage(directory)
    if size_bytes and disk.free - size_bytes < min(free_bytes_min(disk.total), size_bytes):
        raise FailedPrecondition(
            f"the node has no space for {format_size(size_bytes)} of a local directory",
            hint="free disk space on it",
        )


def _sync_directory(path: str, *, is_whole: bool) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        (sync_file_system if is_whole else os.fsync)(descriptor)
    finally:
        os.close(descriptor)


def _identify(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_ino, status.st_mtime_ns, status.st_size


def _format_paths(paths: list[str]) -> tuple[str, ...]:
    return tuple(display_path(path)[1:] for path in sorted(paths)[:PATHS_REPORTED_MAX])
