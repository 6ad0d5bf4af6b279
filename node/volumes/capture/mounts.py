"""Reads the mount table of this process."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class MountPoint:
    """A mounted file system.

    Attributes:
        path: Where it is mounted.
        root: The directory of the file system that appears there.
        device: "major:minor"; the same for all subvolumes of a btrfs.
        fs_type: "ext4", "cgroup2" …
        options: The options of the file system.
    """

    path: str
    root: str
    device: str
    fs_type: str
    options: tuple[str, ...]


def is_within(path: str, directory: str) -> bool:
    """Return whether a path is a directory or is below it."""
    return path == directory or path.startswith(f"{directory.rstrip('/')}/")


def read_mounts() -> list[MountPoint]:
    """Return all mounts, oldest first."""
    mounts = []
    with open("/proc/self/mountinfo", "rb") as file:
        for line in file:
            left, _, right = line.rstrip(b"\n").partition(b" - ")
            device, root, path = map(_unescape, left.split(b" ")[2:5])
            fs_type, _, options = map(_unescape, right.split(b" ")[:3])
            mounts.append(MountPoint(path, root, device, fs_type, tuple(options.split(","))))
    return mounts


def find_mount(mounts: list[MountPoint], path: str) -> MountPoint | None:
    """Return the mount that holds a real path; None in a chroot, which hides it."""
    above = [mount for mount in reversed(mounts) if is_within(path, mount.path)]
    return max(above, key=lambda mount: len(mount.path), default=None)


def _unescape(field: bytes) -> str:
    return os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), field))
