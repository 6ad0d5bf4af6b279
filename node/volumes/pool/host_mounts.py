"""Mounts a volume's data at a server's path, and protects the disks below it. Functions block."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
from collections.abc import Collection, Iterator
from typing import Final

from dray.errors import FailedPrecondition
from dray.node.volumes.capture.mounts import read_mounts
from dray.node.volumes.tree import FileTree
from dray.utils import strict_path

_MS_RDONLY: Final = 1
_MS_REMOUNT: Final = 1 << 5
_MS_BIND: Final = 1 << 12
_MS_REC: Final = 1 << 14
_MS_PRIVATE: Final = 1 << 18
_MS_SLAVE: Final = 1 << 19
_MS_SHARED: Final = 1 << 20
_MNT_DETACH: Final = 2
_UMOUNT_NOFOLLOW: Final = 8


@contextlib.contextmanager
def open_real_path(path: str) -> Iterator[str]:
    """Give a name that keeps referring to a file or directory, whatever happens to its path.

    Users and containers own these paths, and must not redirect the daemon with a symbolic link.
    """
    descriptor = os.open(path, os.O_PATH)
    try:
        if os.readlink(name := f"/proc/self/fd/{descriptor}") != path:
            raise OSError(errno.ELOOP, "it has been replaced by a symbolic link", path)
        yield name
    finally:
        os.close(descriptor)


def is_mount_point(path: str) -> bool:
    """Return whether a mount is visible at a path, even a bind mount within one file system."""
    try:
        return _read_mount_id(path) != _read_mount_id(os.path.dirname(path))
    except FileNotFoundError, NotADirectoryError:
        return False


def is_same_mount(one: str, other: str) -> bool:
    """Return whether a file can be renamed from one existing path to the other."""
    # The subvolumes of a btrfs share a mount, but each has its own device number.
    is_same_device = os.lstat(one).st_dev == os.lstat(other).st_dev
    return is_same_device and _read_mount_id(one) == _read_mount_id(other)


def list_disks_below(directory: str) -> list[str]:
    """Return the outermost mount points below a directory."""
    prefix = f"{os.path.realpath(directory)}/"
    disks: list[str] = []
    for path in sorted({mount.path for mount in read_mounts() if mount.path.startswith(prefix)}):
        if not any(path.startswith(f"{disk}/") for disk in disks) and is_mount_point(path):
            disks.append(path)
    return disks


def is_volume_mounted(name: str, path: str) -> bool:
    """Return whether a volume's data is mounted at a path, even if it was replaced since."""
    roots = [mount.root for mount in read_mounts() if mount.path == path]
    return bool(roots) and f"/{name}" in roots[-1]


def mount_volume(source: str, path: str) -> None:
    """Mount a volume's directory or file at a path. The disks below the path stay visible."""
    with contextlib.ExitStack() as stack:
        disks = {disk: stack.enter_context(open_real_path(disk)) for disk in list_disks_below(path)}
        for disk in disks:
            with FileTree(source) as tree, contextlib.suppress(FileExistsError):
                inner = tree.resolve_safe_path(os.path.relpath(disk, path), make_parents=True)
                (os.mkdir if strict_path.isdir(disk) else os.mknod)(inner)
        bind(stack.enter_context(open_real_path(source)), path, is_recursive=False)
        try:
            for disk, covered in disks.items():
                bind(covered, disk, is_recursive=True)
        except OSError:
            unmount(path)
            raise


def unmount_volume(name: str, path: str) -> bool:
    """Unmount a volume's data from a path, if it is mounted there.

    A process that is in the directory stays in the detached mount, where its writes would be lost
    with the data. So the mount becomes read-only first. That fails if a file is open for writing.

    Returns:
        Whether a process can still write to the data.

    Raises:
        FailedPrecondition: That would unmount a disk too.
    """
    if not is_volume_mounted(name, path):
        return False
    if disks := list_disks_below(path):
        raise FailedPrecondition(
            f"another file system is mounted in {path}, at {disks[0]}",
            hint="unmount it, or mount it outside of that directory",
        )
    try:
        with open_real_path(path) as mounted:
            _mount("none", mounted, _MS_REMOUNT | _MS_BIND | _MS_RDONLY)
        has_writers = False
    except OSError as error:  # other errors: the mounted file was replaced in its volume
        has_writers = error.errno == errno.EBUSY
    unmount(path)
    return has_writers


def isolate_engine_mounts(names: Collection[str]) -> None:
    """Keep the engine from unmounting the host's disks when it unmounts these volumes.

    A recursive bind mount shares its unmounts with the original, unless it is a slave mount.
    """
    endings = tuple(f"/volumes/{name}/_data" for name in names)
    for mount in read_mounts() if endings else ():
        if mount.path.endswith(endings):
            with contextlib.suppress(OSError):  # the engine has just unmounted it
                _mount("none", mount.path, _MS_REC | _MS_SLAVE)


def bind(source: str, path: str, *, is_recursive: bool) -> None:
    """Mount a file or directory at a real path too."""
    with open_real_path(path) as target:
        _mount(source, target, _MS_BIND | (_MS_REC if is_recursive else 0))
    # As a peer of its source, it would lose its disks when the engine unmounts the volume.
    with open_real_path(path) as mounted:
        _mount("none", mounted, _MS_REC | _MS_PRIVATE)
        _mount("none", mounted, _MS_REC | _MS_SHARED)


def bind_read_only(source: str, path: str) -> None:
    """Mount a directory read-only at a real path. Later mounts there do not cover the source."""
    bind(source, path, is_recursive=False)
    try:
        with open_real_path(path) as mounted:
            _mount("none", mounted, _MS_REMOUNT | _MS_BIND | _MS_RDONLY)
    except OSError:
        unmount(path)
        raise


def mount_file_system(kind: str, source: str, path: str, options: str = "") -> None:
    """Mount a new file system of a type such as "overlay"."""
    _mount(source, path, 0, kind.encode(), os.fsencode(options))


def _mount(
    source: str, target: str, flags: int, kind: bytes | None = None, options: bytes | None = None
) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.mount(os.fsencode(source), os.fsencode(target), kind, ctypes.c_ulong(flags), options):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def unmount(path: str) -> None:
    """Unmount at once: a shell in the directory must not prevent a failover."""
    # The path itself would fail the check if the mounted file has been replaced in its volume.
    with open_real_path(os.path.dirname(path)) as parent:
        mounted = os.fsencode(f"{parent}/{os.path.basename(path)}")
        if ctypes.CDLL(None, use_errno=True).umount2(mounted, _MNT_DETACH | _UMOUNT_NOFOLLOW):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), path)


def _read_mount_id(path: str) -> str:
    descriptor = os.open(path, os.O_PATH | os.O_NOFOLLOW)
    try:
        with open(f"/proc/self/fdinfo/{descriptor}") as file:
            return next(line for line in file if line.startswith("mnt_id:"))
    finally:
        os.close(descriptor)
