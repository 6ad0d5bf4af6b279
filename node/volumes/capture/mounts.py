"""Reads the mount table of this process."""

from __future__ import annotations

import os
from pathlib import Path

from dray.node.core.mountinfo import MountPoint, parse_mountinfo


def is_within(path: str, directory: str) -> bool:
    """Return whether a path is a directory or is below it."""
    return path == directory or path.startswith(f"{directory.rstrip('/')}/")


def read_mountinfo() -> str:
    """Return the text of the mount table."""
    return os.fsdecode(Path("/proc/self/mountinfo").read_bytes())


def read_mounts() -> list[MountPoint]:
    """Return all mounts, oldest first."""
    return parse_mountinfo(read_mountinfo())


def find_mount(mounts: list[MountPoint], path: str) -> MountPoint | None:
    """Return the mount that holds a real path; None in a chroot, which hides it."""
    above = [mount for mount in reversed(mounts) if is_within(path, mount.path)]
    return max(above, key=lambda mount: len(mount.path), default=None)
