"""Covers a file or directory with a mount that nobody can read, not even root. Functions block.

A missing path, a link or a note would make a job fail that reads the path itself. But one that
copies the parent directory would succeed, and `rsync --delete` would remove its copy of the data.
Only a read error stops that. An overlay file system gives root one: it opens its layers as the
user who has mounted it.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import tempfile
from collections.abc import Iterator
from typing import Final

from dray.node.volumes.capture.mounts import read_mounts
from dray.node.volumes.pool import host_mounts

_SOURCE: Final = "dray-moved"  # as `findmnt` shows it
_NOBODY: Final = 65_534


def is_sealed(path: str) -> bool:
    """Return whether a seal is the visible mount at a real path."""
    if not host_mounts.is_mount_point(path):  # much cheaper than the mount table
        return False
    return [mount.source for mount in read_mounts() if mount.path == path][-1:] == [_SOURCE]


def seal(path: str) -> None:
    """Cover an existing real path until the next reboot. Its files stay as they are."""
    if not is_sealed(path):
        with _mount_unreadable_entries() as entries:
            name = "directory" if os.path.isdir(path) else "file"
            host_mounts.bind(f"{entries}/{name}", path, is_recursive=False)


def unseal(path: str) -> None:
    """Uncover a real path, if it is sealed."""
    if is_sealed(path):
        host_mounts.unmount(path)


@contextlib.contextmanager
def _mount_unreadable_entries() -> Iterator[str]:
    """Give a directory with the entries `directory` and `file`; bind mounts of them outlive it."""
    with contextlib.ExitStack() as stack:
        staging = os.path.realpath(stack.enter_context(tempfile.TemporaryDirectory()))
        host_mounts.mount_file_system("ramfs", _SOURCE, staging)  # `df` omits it, as it has no size
        stack.callback(host_mounts.unmount, staging)
        root = stack.enter_context(host_mounts.open_real_path(staging))
        for name in ("entries", "empty", "merged"):  # a read-only overlay needs two layers
            os.mkdir(f"{root}/{name}")
            os.chmod(f"{root}/{name}", 0o755)  # noqa: S103  # empty, and the layers' user must enter
        # Not mode 0: rsync gives these modes to its copy, whose owner must still read it.
        os.mkdir(f"{root}/entries/directory", 0o700)
        os.mknod(f"{root}/entries/file", 0o600)
        with _access_files_as_nobody():
            layers = f"lowerdir={root}/entries:{root}/empty"
            host_mounts.mount_file_system("overlay", _SOURCE, f"{root}/merged", layers)
        if os.access(f"{root}/merged/directory", os.R_OK):  # it would pass for an empty directory
            raise OSError(errno.ENOTSUP, "the kernel cannot make a path unreadable for root")
        yield f"{root}/merged"


@contextlib.contextmanager
def _access_files_as_nobody() -> Iterator[None]:
    """Drop this thread's privileges over files; it may still mount."""
    libc = ctypes.CDLL(None)
    previous = libc.setfsuid(_NOBODY)
    try:
        yield
    finally:
        libc.setfsuid(previous)
