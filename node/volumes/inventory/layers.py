"""Finds the databases and changed files in a container's writable layer, which ends with it.

With overlayfs, which both `overlay2` and containerd's image store use, the layer is a directory
that holds only what the container has changed. Otherwise the engine lists the changes, which is
much slower. The container controls these files, so no link is followed and no device is opened.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import posixpath
import stat
import tarfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from dray.clock import SystemClock
from dray.cluster.changed_files import PREVIEW_TIMEOUT_S, summarize_paths
from dray.cluster.node_messages import LayerDatabase
from dray.data.catalogue import (
    FILE_HEAD_BYTES,
    SQLITE_JOURNAL_SUFFIXES,
    identify_file_head,
    identify_file_name,
    is_cache_file,
    is_data_directory,
    is_disposable_file,
    is_disposable_path,
    may_have_data_below,
)
from dray.data.databases import asks_for_persistence
from dray.errors import DeadlineExceeded, DrayError, NotFound, ResourceExhausted, Unavailable
from dray.model import ContainerSpec
from dray.node.core.mountinfo import find_root_layers
from dray.node.runtime.interface import Runtime
from dray.node.runtime.setups import ContainerSetup
from dray.views.changed_files import ChangedFiles

SCAN_TIMEOUT_S: Final = 20.0
LIST_TIMEOUT_S: Final = 0.8 * PREVIEW_TIMEOUT_S
DATABASES_MAX: Final = 5  # of one container
CHANGED_FILES_MAX: Final = 50_000  # of one container; their paths are in memory
DEPTH_MAX: Final = 64
_PATH_LENGTH_MAX: Final = 256  # characters of a reported path
_WATCHED_PATHS_MAX: Final = 2_000  # of one container; a larger layer is read again in full
_TIMESTAMP_STEP_NS: Final = 20_000_000  # two changes within one kernel tick get the same time
_ARCHIVE_HEAD_BYTES: Final = 16_384  # enough for a tar entry's extended headers
_TOO_SLOW: Final = f"its files could not be read within {SCAN_TIMEOUT_S:.0f} s"
# The engine creates these as mount points, and does not list them among the mounts.
_ENGINE_FILES: Final = frozenset(
    {
        "/.dockerenv", "/etc/hostname", "/etc/hosts", "/etc/mtab", "/etc/resolv.conf",
        "/sbin/docker-init", "/usr/sbin/docker-init",
    }
)  # fmt: skip


@dataclass(slots=True)
class LayerScan:
    """What a layer held when it was read.

    Attributes:
        change_times_ns: The directories, and the files that may yet become databases, by their
            paths on the node. Empty: a change cannot be detected without reading the layer again.
        cost_s: The CPU time of the scan, or how long the engine took.
    """

    databases: list[LayerDatabase] = field(default_factory=list)
    change_times_ns: dict[str, int] = field(default_factory=dict)
    cost_s: float = 0.0

    def is_current(self) -> bool:
        """Return whether no file has been added, removed or first written to since; blocks."""
        try:
            times = self.change_times_ns.items()
            return bool(times) and all(os.lstat(path).st_ctime_ns == at for path, at in times)
        except OSError:  # the next scan tells why
            return False


async def find_layer_databases(runtime: Runtime, container_id: str) -> tuple[LayerDatabase, ...]:
    """Return the databases that any container, running or not, keeps outside its mounts.

    Raises:
        DrayError: It is not known whether it has any.
    """
    setup = await runtime.read_setup(container_id)
    return tuple((await scan_layer(runtime, setup)).databases) if setup else ()


async def scan_layer(runtime: Runtime, setup: ContainerSetup, proc: str = "/proc") -> LayerScan:
    """Read a container's writable layer.

    Raises:
        DrayError: It is not known whether the layer has a database.
    """
    try:
        async with asyncio.timeout(SCAN_TIMEOUT_S):
            scan = await asyncio.to_thread(_scan_overlay, setup, proc)
            return scan or await _scan_through_engine(runtime, setup)
    except TimeoutError as error:
        raise DeadlineExceeded(_TOO_SLOW) from error
    except OSError as error:
        raise Unavailable(f"its files cannot be read: {error.strerror}") from error
    except tarfile.TarError as error:
        raise Unavailable(f"the Docker Engine has sent an invalid archive: {error}") from error


async def list_changed_files(
    runtime: Runtime, container_id: str, scans: asyncio.Semaphore, proc: str = "/proc"
) -> ChangedFiles:
    """Return what a container, running or not, has changed outside its mounts.

    After a failure or `LIST_TIMEOUT_S`, the result has the files found so far, and the reason.

    Args:
        scans: Limits the concurrent scans; the wait for it counts towards the timeout.
    """
    found, problem = list[str](), ""
    deadline_s = time.monotonic() + LIST_TIMEOUT_S
    try:
        async with asyncio.timeout(LIST_TIMEOUT_S), scans:
            setup = await runtime.read_setup(container_id)
            if setup and not await asyncio.to_thread(_list_overlay, setup, proc, deadline_s, found):
                changed = await runtime.list_changed_paths(container_id)
                found = await asyncio.to_thread(_select_files, _Rules(setup.spec), changed)
    except DrayError as error:
        problem = error.message[:200]
    except TimeoutError:
        problem = f"its files could not be read within {LIST_TIMEOUT_S:.0f} s"
    except OSError as error:
        problem = f"its files cannot be read: {error.strerror}"
    files = found.copy()  # after a timeout, the thread may still add one
    paths = await asyncio.to_thread(summarize_paths, files)
    return ChangedFiles(tuple(map(_make_printable, paths)), len(files), problem)


class _Rules:
    """Decides which paths of one container can be data."""

    def __init__(self, spec: ContainerSpec) -> None:
        self._mounted = {posixpath.normpath(mount.target) for mount in spec.mounts}
        self._is_persistent = asks_for_persistence(spec)

    def enters(self, directory: str) -> bool:
        """Return whether a directory is searched, given that its parent is."""
        return directory not in self._mounted and may_have_data_below(directory)

    def reads(self, path: str) -> bool:
        """Return whether a file may count, given that its directory is not disposable."""
        is_journal = path.endswith(SQLITE_JOURNAL_SUFFIXES)
        is_cache = is_cache_file(posixpath.basename(path), is_persistent=self._is_persistent)
        return not (is_journal or is_cache or path in self._mounted)

    def lists(self, path: str) -> bool:
        """Return whether a changed file is named, given that its directory is not disposable."""
        is_mount_point = path in self._mounted or path in _ENGINE_FILES
        return not (is_mount_point or is_disposable_file(posixpath.basename(path)))


def _describe(path: str, engine: str, *, is_file: bool = False) -> LayerDatabase:
    return LayerDatabase(_make_printable(path), engine, is_file)


def _make_printable(path: str) -> str:
    return "".join(char if char.isprintable() else "?" for char in path[:_PATH_LENGTH_MAX])


# ---- overlayfs -----------------------------------------------------------------------------------


def _scan_overlay(setup: ContainerSetup, proc: str) -> LayerScan | None:
    """Return what the layer's directory holds; None: the node cannot see such a directory."""
    before_s = time.thread_time()
    if not (layers := _find_layers(setup, proc)):
        return None
    # Before the caller's timeout, so that the databases found until then are reported.
    walk = _Walk(_Rules(setup.spec), layers, time.monotonic() + 0.9 * SCAN_TIMEOUT_S)
    started_ns = SystemClock().unix_s() * 1e9  # by the clock that dates files
    try:
        with _open(layers[0], os.O_DIRECTORY) as root:
            walk.search(root, "/")
    except OSError, ResourceExhausted:
        if not walk.scan.databases:  # one is enough to know that the container has data
            raise
    times_ns = walk.scan.change_times_ns
    may_miss_change = max(times_ns.values()) > started_ns - _TIMESTAMP_STEP_NS
    if may_miss_change or len(times_ns) > _WATCHED_PATHS_MAX:
        times_ns.clear()
    walk.scan.databases.sort(key=lambda database: database.path)
    walk.scan.cost_s = time.thread_time() - before_s
    return walk.scan


def _list_overlay(setup: ContainerSetup, proc: str, deadline_s: float, found: list[str]) -> bool:
    """Add the changed files to `found`; return whether the node can see the layer's directory."""
    if layers := _find_layers(setup, proc):
        with _open(layers[0], os.O_DIRECTORY) as root:
            _Walk(_Rules(setup.spec), layers, deadline_s).list_files(root, "/", found)
    return bool(layers)


def _find_layers(setup: ContainerSetup, proc: str) -> tuple[str, ...]:
    layers = setup.layers or _read_mounted_layers(setup, proc)
    return layers if layers and os.path.isdir(layers[0]) else ()


def _read_mounted_layers(setup: ContainerSetup, proc: str) -> tuple[str, ...]:
    """Return the layers of a running container; with containerd, the engine does not name them."""
    try:
        mounts = os.fsdecode(Path(proc, str(setup.pid), "mountinfo").read_bytes())
        cgroups = os.fsdecode(Path(proc, str(setup.pid), "cgroup").read_bytes())
    except OSError:  # it does not run, so the engine is asked
        return ()
    layers = find_root_layers(mounts)
    if len(layers) < 2 or setup.container_id not in cgroups:  # the pid may be another process's now
        return ()
    # containerd shortens a long list of layers to paths below the directory of its snapshots.
    snapshots = posixpath.dirname(posixpath.dirname(layers[0]))
    return tuple(posixpath.join(snapshots, layer) for layer in layers)


@contextlib.contextmanager
def _open(path: str, flags: int, directory: int | None = None) -> Iterator[int]:
    descriptor = os.open(path, flags, dir_fd=directory)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


class _Walk:
    """One search of an overlay's upper directory; paths are those in the container."""

    def __init__(self, rules: _Rules, layers: tuple[str, ...], deadline_s: float) -> None:
        self.scan = LayerScan()
        self._rules, self._upper, self._lowers = rules, layers[0], layers[1:]
        self._deadline_s = deadline_s

    def search(self, descriptor: int, directory: str) -> None:
        """Add the databases in and below an open directory."""
        self._watch(directory, os.fstat(descriptor))
        found, is_disposable = self.scan.databases, is_disposable_path(directory)
        earlier_count, subdirectories = len(found), []
        for entry in self._list(descriptor):
            path = posixpath.join(directory, entry.name)
            if entry.is_dir(follow_symlinks=False) and self._rules.enters(path):
                subdirectories.append(entry.name)
            if is_disposable or not self._rules.reads(path):
                continue
            with contextlib.suppress(FileNotFoundError):
                if database := self._identify(descriptor, entry, path):
                    if not database.is_file:  # everything in the directory belongs to it
                        found[earlier_count:] = [database]
                        return
                    found.append(database)
        self._descend(descriptor, directory, subdirectories, self.search)

    def list_files(self, descriptor: int, directory: str, found: list[str]) -> None:
        """Add the files and links in and below an open directory that differ from the image's."""
        is_disposable, subdirectories = is_disposable_path(directory), []
        for entry in self._list(descriptor):
            path = posixpath.join(directory, entry.name)
            if entry.is_dir(follow_symlinks=False):
                subdirectories += [entry.name] if self._rules.enters(path) else []
                continue
            # Overlayfs marks a deleted file with a device.
            is_file = entry.is_file(follow_symlinks=False) or entry.is_symlink()
            if is_disposable or not is_file or not self._rules.lists(path):
                continue
            if len(found) >= CHANGED_FILES_MAX:
                raise ResourceExhausted(f"only the first {CHANGED_FILES_MAX} are read")
            with contextlib.suppress(FileNotFoundError):
                if self._is_written(path, entry.stat(follow_symlinks=False)):
                    found.append(path)
        self._descend(descriptor, directory, subdirectories, partial(self.list_files, found=found))

    def _descend(
        self, descriptor: int, directory: str, names: list[str], visit: Callable[[int, str], None]
    ) -> None:
        if names and directory.count("/") >= DEPTH_MAX:
            raise ResourceExhausted(f"its directories are more than {DEPTH_MAX} levels deep")
        for name in names:
            with (
                contextlib.suppress(FileNotFoundError, NotADirectoryError),
                _open(name, os.O_DIRECTORY | os.O_NOFOLLOW, descriptor) as inner,
            ):
                visit(inner, posixpath.join(directory, name))

    def _list(self, descriptor: int) -> Iterator[os.DirEntry[str]]:
        with os.scandir(descriptor) as entries:
            for entry in entries:
                if len(self.scan.databases) >= DATABASES_MAX:
                    return
                if time.monotonic() > self._deadline_s:
                    raise TimeoutError
                yield entry

    def _identify(self, parent: int, entry: os.DirEntry[str], path: str) -> LayerDatabase | None:
        named, directory = identify_file_name(entry.name), posixpath.dirname(path)
        if named and entry.is_dir(follow_symlinks=False):
            is_data = is_data_directory(directory, "") or self._find_in_image(path) is None
            return _describe(directory, named.name) if is_data else None
        if not entry.is_file(follow_symlinks=False):
            return None
        status, head = _read_head(parent, entry.name)
        store = named or identify_file_head(head)
        if store and self._is_written(path, status):
            return _describe(directory if named else path, store.name, is_file=not named)
        if store or not head:  # SQLite creates an empty file, and fills it at the first write
            self._watch(path, status)
        return None

    def _is_written(self, path: str, status: os.stat_result) -> bool:
        """Return whether a file differs from the image's; `open` and `chown` only copy it up."""
        original = self._find_in_image(path)
        if original is None:
            return True
        with contextlib.suppress(FileNotFoundError):
            journal = os.lstat(f"{self._upper}{path}-wal")
            self._watch(f"{path}-wal", journal)
            if journal.st_size:  # SQLite has the rows there until a checkpoint
                return True
        return (status.st_size, status.st_mtime_ns) != (original.st_size, original.st_mtime_ns)

    def _find_in_image(self, path: str) -> os.stat_result | None:
        for lower in self._lowers:
            with contextlib.suppress(OSError):  # in doubt, the container has written it
                return os.lstat(lower + path)
        return None

    def _watch(self, path: str, status: os.stat_result) -> None:
        if len(self.scan.change_times_ns) <= _WATCHED_PATHS_MAX:
            self.scan.change_times_ns[self._upper + path] = status.st_ctime_ns


def _read_head(directory: int, name: str) -> tuple[os.stat_result, bytes]:
    """Return a file's status and first bytes, even if it is being swapped for a device."""
    with _open(name, os.O_PATH | os.O_NOFOLLOW, directory) as handle:
        status = os.fstat(handle)
        if not (stat.S_ISREG(status.st_mode) and status.st_size):
            return status, b""
        with _open(f"/proc/self/fd/{handle}", os.O_RDONLY | os.O_NONBLOCK) as file:
            return status, os.read(file, FILE_HEAD_BYTES)


# ---- other storage drivers, and stopped containers under containerd ------------------------------


async def _scan_through_engine(runtime: Runtime, setup: ContainerSetup) -> LayerScan:
    before_s = time.monotonic()
    changed = await runtime.list_changed_paths(setup.container_id)
    found, files = await asyncio.to_thread(_sort_changes, _Rules(setup.spec), changed)
    for path in files:
        if found:  # each file costs a request, and one database is enough to know
            break
        if store := identify_file_head(await _fetch_head(runtime, setup.container_id, path)):
            found.append(_describe(path, store.name, is_file=True))
    return LayerScan(found[:DATABASES_MAX], cost_s=time.monotonic() - before_s)


def _sort_changes(rules: _Rules, changed: tuple[str, ...]) -> tuple[list[LayerDatabase], list[str]]:
    """Return the databases that names give away, and the files to read, likely ones first."""
    parents, searched = {posixpath.dirname(path) for path in changed}, {"/"}
    found, files = list[LayerDatabase](), list[str]()
    # Only the journal changes until SQLite's first checkpoint.
    paths = {*changed, *(path.removesuffix("-wal") for path in changed)} - {"/"}
    for path in sorted(paths, key=lambda path: (path.count("/"), path)):
        directory, name = posixpath.split(path)
        if directory not in searched:
            continue
        is_counted = rules.reads(path) and not is_disposable_path(directory)
        if is_counted and (store := identify_file_name(name)):
            found.append(_describe(directory, store.name))
            searched = {other for other in searched if not f"{other}/".startswith(f"{directory}/")}
        elif path in parents and rules.enters(path):
            searched.add(path)
        elif is_counted and path not in parents:
            files.append(path)
    return found, sorted(files, key=lambda path: "db" not in path and "sqlite" not in path)


def _select_files(rules: _Rules, changed: tuple[str, ...]) -> list[str]:
    """Return the changed paths to name; the engine does not tell files from empty directories."""
    parents, searched = {posixpath.dirname(path) for path in changed}, {"/"}
    files = []
    for path in sorted(set(changed) - {"/"}):  # a directory comes before its entries
        directory = posixpath.dirname(path)
        if directory not in searched:
            continue
        if path in parents:
            searched |= {path} if rules.enters(path) else set()
        elif rules.lists(path) and not (is_disposable_path(directory) or is_disposable_path(path)):
            files.append(path)
    return files


async def _fetch_head(runtime: Runtime, container_id: str, path: str) -> bytes:
    """Return the first bytes of a container's file; empty: it is gone, or no regular file."""
    start = b""
    try:
        async with runtime.read_archive(container_id, path) as chunks:
            async for chunk in chunks:
                start += chunk
                if len(start) >= _ARCHIVE_HEAD_BYTES:
                    break
    except NotFound:
        return b""
    with tarfile.open(fileobj=io.BytesIO(start), mode="r|") as archive:
        member = archive.next()
    if member is None or not member.isfile():
        return b""
    return start[member.offset_data :][: min(member.size, FILE_HEAD_BYTES)]
