"""Creates the files of a stored version, one by one or as a read-only tree. It blocks."""

from __future__ import annotations

import os
import shutil
import stat
import tempfile
from pathlib import Path

from dray.cluster.directories import Entry, EntryFlag, EntryKind, Manifest
from dray.errors import FailedPrecondition, NotFound
from dray.machine.disk_space import free_bytes_min
from dray.node.volumes.local.store import VersionStore
from dray.node.volumes.staging import sync_file_system
from dray.node.volumes.tree import FileTree, remove_tree, wrap_file_errors
from dray.units import format_size
from dray.utils import strict_path


def ensure_tree(store: VersionStore, digest: str) -> str:
    """Return the directory or the file that containers mount read-only for a version.

    Raises:
        NotFound: The node lacks some of its files.
    """
    tree_path = store.locate("trees", digest)
    manifest = store.read_manifest(digest)
    if manifest is None or not (strict_path.exists(tree_path) or not store.list_missing(manifest)):
        raise NotFound("the node has not received the files of this version")
    if not strict_path.exists(tree_path):
        _write_tree(store, manifest, tree_path)
    os.utime(tree_path)
    mounted = (entry.path for entry in manifest.entries if is_mounted_file(entry))
    return str(tree_path / "files" / next(mounted, ""))


def is_mounted_file(entry: Entry) -> bool:
    """Return whether a container mounts the file itself."""
    return entry.kind is EntryKind.FILE and bool(entry.flags & EntryFlag.MOUNTED)


def _write_tree(store: VersionStore, manifest: Manifest, path: Path) -> None:
    staging = tempfile.mkdtemp(dir=store.create("incoming"))
    try:
        check_space(staging, list(manifest.entries))
        with FileTree(staging) as tree:
            for entry in manifest.entries:
                with wrap_file_errors("write", entry.path):
                    location = tree.resolve_safe_path(f"files/{entry.path}".rstrip("/"))
                    create_entry(store, tree, location, entry, is_flushed=False)
        sync_directory(staging, is_whole=True)
        os.rename(staging, store.create("trees") / path.name)
    except BaseException:
        remove_tree(staging)
        raise


def create_entry(
    store: VersionStore, tree: FileTree, location: str, entry: Entry, *, is_flushed: bool
) -> None:
    """Create a file, directory or link at a free name."""
    if entry.kind is EntryKind.DIRECTORY:
        os.mkdir(location, 0o700)
    elif entry.kind is EntryKind.LINK:
        os.symlink(entry.content, location)
    else:
        write_content(store, location, entry, os.O_CREAT | os.O_EXCL, is_flushed=is_flushed)
    set_attributes(tree, location, entry)


def write_content(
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


def set_attributes(tree: FileTree, location: str, entry: Entry) -> None:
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


def check_space(directory: str, entries: list[Entry]) -> None:
    """Raise `FailedPrecondition` unless some files fit into a directory."""
    size_bytes, disk = sum(entry.size_bytes for entry in entries), shutil.disk_usage(directory)
    if size_bytes and disk.free - size_bytes < min(free_bytes_min(disk.total), size_bytes):
        raise FailedPrecondition(
            f"the node has no space for {format_size(size_bytes)} of a local directory",
            hint="free disk space on it",
        )


def sync_directory(path: str, *, is_whole: bool) -> None:
    """Flush a directory, or its whole file system."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        (sync_file_system if is_whole else os.fsync)(descriptor)
    finally:
        os.close(descriptor)
