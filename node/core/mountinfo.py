"""Parses a process's mount table, /proc/PID/mountinfo; see proc_pid_mountinfo(5)."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

_OCTAL_ESCAPE_PATTERN: Final = re.compile(r"\\([0-7]{3})")


class MountPoint(NamedTuple):
    """A mounted file system.

    Attributes:
        device: "major:minor"; the same for all subvolumes of a btrfs.
        root: The directory of the file system that appears at `path`.
        path: Where it is mounted.
        fs_type: "ext4", "cgroup2" …
        source: What was mounted, such as a device or an export.
        options: The options of the file system.
    """

    mount_id: str
    parent_id: str
    device: str
    root: str
    path: str
    fs_type: str
    source: str
    options: tuple[str, ...]


def parse_mountinfo(text: str) -> list[MountPoint]:
    """Return all mounts, oldest first. Malformed lines are skipped."""
    mounts = []
    for line in text.split("\n"):  # the kernel escapes no other line break in a path
        left, _, right = line.partition(" - ")
        place, file_system = left.split(" "), right.split(" ")
        if len(place) >= 5 and len(file_system) >= 3:
            mount_id, parent_id, device, root, path = map(_unescape, place[:5])
            fs_type, source = map(_unescape, file_system[:2])
            options = tuple(map(_unescape, file_system[2].split(",")))
            mounts.append(
                MountPoint(mount_id, parent_id, device, root, path, fs_type, source, options)
            )
    return mounts


def find_root_layers(mountinfo: str) -> tuple[str, ...]:
    """Return the upper and then the lower directories of an overlay at /; empty: there is none."""
    for mount in parse_mountinfo(mountinfo):
        if mount.path == "/":
            options = dict(option.partition("=")[::2] for option in mount.options)
            if (upper := options.get("upperdir", "")).startswith("/"):
                return (upper, *filter(None, options.get("lowerdir", "").split(":")))
    return ()


def _unescape(field: str) -> str:
    """Return a field without the kernel's escapes of spaces and the like."""
    if "\\" not in field:  # the fence reads the table of every container's processes
        return field
    return _OCTAL_ESCAPE_PATTERN.sub(lambda match: chr(int(match[1], 8)), field)
