"""Reads the files of a Compose project on this host, for a client that has no copy of them."""

from __future__ import annotations

import os
import re
import stat
from dataclasses import replace
from pathlib import Path

from dray.compose.mounts.local_mounts import MountSourceKind
from dray.deploy.local_files import read_mount_source
from dray.errors import FailedPrecondition
from dray.views import HostFile, HostMount, HostMountFile


def read_host_file(path: str, bytes_max: int, volumes_root: str | None) -> HostFile | None:
    """Return what is at a path, or None; blocks.

    Args:
        volumes_root: Where the engine keeps volumes; None: the path is not mounted.
    """
    try:
        status = os.stat(path)
        file = HostFile(status.st_mode, status.st_uid, status.st_gid, status.st_size)
        if stat.S_ISREG(status.st_mode) and bytes_max > 0:
            with open(path, "rb") as stream:
                file = replace(file, content=stream.read(bytes_max))
        mount = None if volumes_root is None else _read_mount(path, volumes_root)
        return replace(file, is_link=os.path.islink(path), mount=mount)
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise FailedPrecondition(f"cannot read {path}: {error.strerror}") from None


def _read_mount(path: str, volumes_root: str) -> HostMount:
    source = read_mount_source(path)
    files, reason = source.files or {}, source.not_copyable_reason
    if not all(name.isprintable() for name in files):
        files, reason = {}, "has a file whose name is not text"
    return HostMount(
        tuple(HostMountFile(name, f.content, f.mode, f.uid, f.gid) for name, f in files.items()),
        os.fsencode(reason).decode(errors="replace"),
        source.kind is MountSourceKind.EMPTY_DIRECTORY,
        os.path.isdir(volumes_root) and _find_mount_id(path) == _find_mount_id(volumes_root),
        source.has_outside_links,
    )


def _find_mount_id(path: str) -> list[str]:
    """Return what is equal for two paths between which Linux allows a hard link."""
    descriptor = os.open(path, os.O_PATH)
    try:
        mount = re.findall(r"mnt_id:\s*(\d+)", Path(f"/proc/self/fdinfo/{descriptor}").read_text())
        return [*mount, str(os.fstat(descriptor).st_dev)]  # btrfs has subvolumes in one mount
    finally:
        os.close(descriptor)
