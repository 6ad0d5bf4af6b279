"""Writes a version of a local directory into its volume. It blocks."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import shutil
import stat
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from dray.cluster.directories import (
    EMPTY_DIGEST,
    MISSING_ROOT,
    Entry,
    EntryFlag,
    EntryKind,
    Manifest,
)
from dray.errors import FailedPrecondition, NotFound
from dray.node.volumes.local.core import (
    MergePlan,
    Present,
    Right,
    list_files,
    plan_merge,
    select_overwritable,
)
from dray.node.volumes.local.files import (
    check_space,
    create_entry,
    is_mounted_file,
    set_attributes,
    sync_directory,
    write_content,
)
from dray.node.volumes.local.records import VolumeRecords
from dray.node.volumes.local.store import VersionStore, flush_files
from dray.node.volumes.tree import FileTree, wrap_file_errors
from dray.utils import strict_path
from dray.views import DirectoryFiles, DirectoryReport
from dray.volume_archive.entries import FileKind, display_path

PATHS_REPORTED_MAX: Final = 100
_TEMPORARY_NAME: Final = ".dray-incoming"
_FILES_FLUSHED_SINGLY_MAX: Final = 32
_ABSENT_ERRNOS: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
_OTHER_CONTENT: Final = "other"  # of a file that was not read, because its size matches nothing


class VolumeDirectory:
    """The files of a local directory's volume."""

    def __init__(
        self, store: VersionStore, path: str, owner_offset: tuple[int, int], name: str = "volume"
    ) -> None:
        """Open nothing yet; `name` is Docker's name of the volume at `path`."""
        self._store, self._path, self._owner_offset, self._name = store, path, owner_offset, name
        self._records = VolumeRecords(store, path, name)
        self._seen: dict[str, tuple[int, int, int]] = {}

    def is_unfilled(self) -> bool:
        """Return whether it still waits for its first version."""
        versions = self._records.read_versions()
        if versions.digests_by_origin:
            return False
        with os.scandir(self._path) as entries:
            return bool(versions.interrupted) or next(entries, None) is None

    def update(
        self, digest: str, *, is_dry_run: bool, overwrite: Sequence[str] = ()
    ) -> DirectoryReport:
        """Bring a version's edits into the volume, unless there is a conflict.

        Args:
            overwrite: As in `DirectoryCommand`.

        Raises:
            NotFound: The node lacks some of its files; nothing was changed.
            DrayError: Writing has failed; another call continues.
        """
        versions, is_writing = self._records.read_versions(), not (is_dry_run or overwrite)
        if is_writing and versions.is_at(digest):
            return DirectoryReport()
        new = self._store.read_manifest(digest)
        if new is None or (is_writing and self._store.list_missing(new)):
            raise NotFound("the node has not received the files of this version")
        allowed = {entry.path for entry in select_overwritable(new, overwrite)}
        if overwrite and not is_dry_run:
            self._allow_overwriting(allowed, digest)
            return DirectoryReport()
        digests = (*versions.digests_by_origin.values(), versions.interrupted)
        known = {item: self._store.read_manifest(item) for item in digests if item}
        shipped = [m for item in versions.digests_by_origin.values() if (m := known[item])]
        with FileTree(self._path, self._owner_offset) as tree:
            plan = self._plan(tree, new, shipped, known.get(versions.interrupted), allowed)
            if is_writing and not plan.conflicts:
                if self._is_as_created() and not new.is_baseline:
                    self._take_root(tree, new.entries[0])
                self._records.write_versions(replace(versions, interrupted=digest))
                sync_directory(self._path, is_whole=False)
                self._apply(tree, plan)
                self._records.write_versions(versions.add(new.origin, digest))
                sync_directory(self._path, is_whole=False)
        return DirectoryReport(
            changed_count=plan.changed_count,
            conflicts=_name_files(plan.conflicts).paths,
            kept=_name_files(plan.kept).paths,
            unknown_digests=tuple(item for item, manifest in known.items() if manifest is None),
            added=_name_files(set(list_files(plan.writes)) - plan.replaced),
            replaced=_name_files(plan.replaced),
            removed=_name_files(list_files(plan.removals)),
            adjusted=_name_files(entry.path for entry in plan.adjustments),
            differing=_name_files(plan.differing),
            recovery_path=str(self._store.locate_replaced(self._name)),
        )

    def is_as_imported(self, origin: str) -> bool:
        """Return whether its single file is still as an import has found it in a checkout."""
        digests = self._records.read_versions().digests_by_origin
        manifest = self._store.read_manifest(digests[origin]) if [*digests] == [origin] else None
        if manifest is None or not manifest.is_baseline:
            return False
        with FileTree(self._path, self._owner_offset) as tree:
            found = self._read(tree, manifest.entries[-1].path, manifest.entries[-1])
        return found is not None and manifest.entries[-1].has_content_of(found.entry)

    def awaits_owner(self) -> bool:
        """Return whether dray has created the directory, and no service's user has got it yet."""
        with FileTree(self._path, self._owner_offset) as tree:
            root = self._read(tree, "")
        is_own = self._is_as_created() or bool(root and root.right is Right.REMOVE)
        return is_own and not self._records.has_owner()

    def give_to_user(self, user: str, owner: tuple[int, int]) -> None:
        """Give the files that have their checkout's owner to a service, if they are meant for it.

        Args:
            user: The service's `user`; empty: it has that of its image.
            owner: The ids of that user and group.
        """
        if not self.awaits_owner():
            return
        digests = self._records.read_versions().digests_by_origin.values()
        shipped = [m for digest in digests if (m := self._store.read_manifest(digest))]
        if digests and not (shipped and shipped[-1].writer_user == user):
            return
        with FileTree(self._path, self._owner_offset) as tree:
            if self._is_as_created():
                self._take_root(tree, MISSING_ROOT)
            entries = [entry for manifest in shipped or [Manifest()] for entry in manifest.entries]
            entries = [entry for entry in entries if not entry.flags & EntryFlag.OWNER_CHOSEN]
            checkout_uids = {entry.uid for entry in entries} - {owner[0]}
            for path, entry in {entry.path: entry for entry in entries}.items():
                found = self._read(tree, path, entry)
                is_sent_data = entry.flags & EntryFlag.DATA  # it has no record
                if found and (found.right or is_sent_data) and found.entry.uid in checkout_uids:
                    mode = found.entry.mode
                    given = entry._replace(uid=owner[0], gid=owner[1], mode=mode)
                    with wrap_file_errors("set the owner of", path):
                        set_attributes(tree, tree.resolve_safe_path(path), given)
        self._records.record_owner(owner[0])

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
                empty = Entry(subpath, EntryKind.FILE, EMPTY_DIGEST)
                self._record(location, empty if is_file else Entry(subpath, EntryKind.DIRECTORY))
            if os.path.islink(location):
                raise OSError(errno.ELOOP, "it is a link, which could lead out of the directory")
        return os.path.join(self._path, subpath)

    def _is_as_created(self) -> bool:
        """Return whether it is empty, and nobody has opened it to a user other than root."""
        status = os.stat(self._path)
        is_roots = (status.st_uid, status.st_gid) in (
            self._owner_offset,
            (os.geteuid(), os.getegid()),
        )
        with os.scandir(self._path) as entries:
            is_empty = next(entries, None) is None
        return is_roots and is_empty and not status.st_mode & stat.S_IWOTH and self.is_unfilled()

    def _take_root(self, tree: FileTree, root: Entry) -> None:
        with wrap_file_errors("set the owner of", ""):
            self._record(tree.resolve_safe_path(""), root)
            if not root.flags & EntryFlag.PLACEHOLDER:
                set_attributes(tree, tree.resolve_safe_path(""), root)

    def _plan(
        self,
        tree: FileTree,
        new: Manifest,
        shipped: Sequence[Manifest],
        interrupted: Manifest | None,
        allowed: set[str],
    ) -> MergePlan:
        self._seen.clear()
        entries = {entry.path: entry for entry in new.entries}

        def read(path: str) -> Present | None:
            # After a power cut, a file of the interrupted version may have its record but no data.
            found = self._read(tree, path, entries.get(path), trusts_record=interrupted is None)
            if found and path in allowed:
                return found._replace(right=max(found.right, Right.REPLACE))
            return found

        def was_removed(path: str) -> bool:
            return path in allowed or self._records.was_removed(path)

        return plan_merge(new, shipped, interrupted, read, was_removed)

    def _allow_overwriting(self, paths: set[str], digest: str) -> None:
        """Let the next update replace some files as they are now, or add them again."""
        with FileTree(self._path, self._owner_offset) as tree:
            for path in sorted(paths):
                with _open_entry(tree, path) as (entry, descriptor):
                    if entry is None:
                        self._records.record_removal(path, is_removed=True)
                        continue
                    present = _add_digest(entry, descriptor)
                    if not self._records.read_right(descriptor, present):
                        self._records.record_right(descriptor, present, Right.REPLACE)
        if (versions := self._records.read_versions()).is_at(digest):
            self._records.write_versions(replace(versions, interrupted=digest))

    def _read(
        self, tree: FileTree, path: str, new: Entry | None = None, *, trusts_record: bool = True
    ) -> Present | None:
        """Return what is at a path. A file is read only if that can change what happens to it."""
        records = self._records
        with _open_entry(tree, path) as (entry, descriptor):
            if entry is None:
                return None
            if entry.kind is EntryKind.DIRECTORY:
                names = tuple(os.listdir(descriptor))
                return Present(entry, records.read_right(descriptor, entry), names)
            self._seen[path] = _identify(os.fstat(descriptor))
            may_be_new = new is not None and entry.size_bytes == new.size_bytes
            is_trusted = trusts_record and may_be_new
            if new and is_trusted and records.read_right(descriptor, new) is Right.REMOVE:
                return Present(entry._replace(content=new.content), Right.REMOVE)
            if may_be_new or records.may_have_right(descriptor, path):
                entry = _add_digest(entry, descriptor)
            return Present(entry, records.read_right(descriptor, entry))

    def _apply(self, tree: FileTree, plan: MergePlan) -> None:
        check_space(self._path, plan.writes)
        self._save(tree, [*list_files(plan.removals), *sorted(plan.replaced)])
        for entry in plan.removals:
            with wrap_file_errors("remove", entry.path):
                self._remove(tree, entry)
        is_few = len(plan.writes) <= _FILES_FLUSHED_SINGLY_MAX
        for entry in plan.writes:
            with wrap_file_errors("write", entry.path):
                self._write(tree, entry, is_flushed=is_few or entry.path in self._seen)
                self._records.record_removal(entry.path, is_removed=False)
        for entry in plan.adjustments:
            with wrap_file_errors("set the owner of", entry.path):
                set_attributes(tree, tree.resolve_safe_path(entry.path), entry)
        if not is_few:
            sync_directory(self._path, is_whole=True)

    def _save(self, tree: FileTree, paths: list[str]) -> None:
        """Copy files to where a user can recover them, before any of them is changed."""
        if not paths:
            return
        self._store.check_space(sum(self._seen[path][2] for path in paths))
        directory, copies = self._store.create_replaced(self._name), []
        with FileTree(str(directory)) as saved:
            for path in paths:
                with wrap_file_errors("save", path), tree.open(path) as (found, _, descriptor):
                    target = saved.resolve_safe_path(path, make_parents=True)
                    if found.kind is FileKind.SYMLINK:
                        os.symlink(found.link, target)
                    elif found.kind is FileKind.FILE:
                        shutil.copyfile(f"/proc/self/fd/{descriptor}", target)
                        os.chmod(target, found.mode & 0o777)
                        copies.append(Path(directory, path))
        flush_files(copies)

    def _remove(self, tree: FileTree, entry: Entry) -> None:
        location = tree.resolve_safe_path(entry.path)
        if entry.kind is EntryKind.DIRECTORY and os.listdir(location):
            return
        with _open_path(location) as descriptor:
            if entry.kind is EntryKind.DIRECTORY:
                os.rmdir(location)
            else:
                self._check_untouched(entry.path, location)
                os.unlink(location)
                del self._seen[entry.path]
            self._records.record_removal(entry.path, is_removed=True)
            with contextlib.suppress(OSError):  # on NFS, the descriptor may be stale by now
                self._records.forget(descriptor, entry.path)

    def _write(self, tree: FileTree, entry: Entry, *, is_flushed: bool) -> None:
        location = tree.resolve_safe_path(entry.path)
        if entry.kind is EntryKind.DIRECTORY:
            create_entry(self._store, tree, location, entry, is_flushed=False)
            self._record(location, entry)
        elif is_mounted_file(entry) and entry.path in self._seen:
            self._check_untouched(entry.path, location)
            # Through a descriptor: a container may put a device of the node at the name.
            with tree.open(entry.path) as (found, status, descriptor):
                if found.kind is not FileKind.FILE or _identify(status) != self._seen[entry.path]:
                    raise _build_changed_error(entry.path)
                opened = f"/proc/self/fd/{descriptor}"
                write_content(self._store, opened, entry, os.O_NONBLOCK, is_flushed=True)
            set_attributes(tree, location, entry)
            self._record(location, entry)
        else:
            temporary = os.path.join(os.path.dirname(location), _TEMPORARY_NAME)
            with contextlib.suppress(FileNotFoundError):
                os.unlink(temporary)
            try:
                create_entry(self._store, tree, temporary, entry, is_flushed=is_flushed)
                self._record(temporary, entry)
                self._check_untouched(entry.path, location)
                os.rename(temporary, location)
            finally:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(temporary)

    def _check_untouched(self, path: str, location: str) -> None:
        now = _identify(os.lstat(location)) if strict_path.lexists(location) else None
        if now != self._seen.get(path):
            raise _build_changed_error(path)

    def _record(self, location: str, entry: Entry) -> None:
        """Record that dray has written a file. A database belongs to its server from the start."""
        if not entry.flags & EntryFlag.DATA:
            with _open_path(location) as descriptor:
                self._records.record_right(descriptor, entry, Right.REMOVE)


@contextlib.contextmanager
def _open_path(location: str) -> Iterator[int]:
    descriptor = os.open(location, os.O_PATH | os.O_NOFOLLOW)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def _open_entry(tree: FileTree, path: str) -> Iterator[tuple[Entry | None, int]]:
    """Give what is at a path, without a file's digest, and its descriptor; None: nothing."""
    with wrap_file_errors("read", path), contextlib.ExitStack() as stack:
        try:
            found, _, descriptor = stack.enter_context(tree.open(path))
        except OSError as error:
            if error.errno not in _ABSENT_ERRNOS:
                raise
            yield None, -1
            return
        kind, content = EntryKind.LINK, found.link  # a socket or a device equals no link
        if found.kind is FileKind.DIRECTORY:
            kind = EntryKind.DIRECTORY
        elif found.kind is FileKind.FILE:
            kind, content = EntryKind.FILE, _OTHER_CONTENT
        attributes = (found.size_bytes, found.mode, found.uid, found.gid)
        yield Entry(path, kind, content, *attributes), descriptor


def _add_digest(entry: Entry, descriptor: int) -> Entry:
    if entry.kind is not EntryKind.FILE:
        return entry
    with open(descriptor, "rb", closefd=False) as file:
        return entry._replace(content=hashlib.file_digest(file, "sha256").hexdigest())


def _build_changed_error(path: str) -> FailedPrecondition:
    return FailedPrecondition(f"a container has just changed {display_path(path)}")


def _identify(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_ino, status.st_mtime_ns, status.st_size


def _name_files(paths: Iterable[str]) -> DirectoryFiles:
    ordered = sorted(paths)
    shown = tuple(display_path(path)[1:] for path in ordered[:PATHS_REPORTED_MAX])
    return DirectoryFiles(shown, len(ordered))
