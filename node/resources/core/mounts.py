"""Finds the network file systems (NFS, CIFS, Ceph …) in /proc/self/mountinfo.

Two nodes that mount the same export at the same path have the same data there. The kernel also
lists shadowed mounts, and local mounts may lie below a network one, so a path belongs to the mount
that is visible at it.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Mapping
from typing import Final

from dray.data.catalogue import NETWORK_FILE_SYSTEMS
from dray.model import NetworkMount
from dray.node.core.mountinfo import MountPoint, parse_mountinfo

MOUNTS_MAX: Final = 64
"""Mounts that are reported; a network one that lies beyond counts as local, with all below it."""

_PATH_LENGTH_MAX: Final = 1_024  # characters of a path or an export


# A localhost server is a different one on each host. With Gluster it is the same pool.
_LOCAL_SERVER_PATTERN: Final = re.compile(r"(//|.*@)?(localhost|127\.[\d.]+|\[?::1\]?)([:/]|$)")


@functools.lru_cache(maxsize=1)  # read every few seconds, and rarely another one
def parse_network_mounts(mountinfo: str) -> tuple[NetworkMount, ...]:
    """Return the network file systems, and what is mounted below them, by path.

    Args:
        mountinfo: The text of /proc/self/mountinfo.
    """
    if not any(f" - {kind} " in mountinfo for kind in NETWORK_FILE_SYSTEMS):
        return ()
    mounts = {mount.mount_id: mount for mount in parse_mountinfo(mountinfo)}
    children: dict[str, list[MountPoint]] = {}
    for mount in mounts.values():
        if mount.parent_id != mount.mount_id:
            children.setdefault(mount.parent_id, []).append(mount)
    visible = [
        candidate
        for candidate in mounts.values()
        if _find_visible_mount(candidate.path, mounts, children) is candidate
    ]
    visible.sort(key=lambda entry: entry.path)
    reported: list[NetworkMount] = []
    outermost = ""
    for mount in visible:
        if not _format_export_id(mount) or (outermost and _is_at_or_below(mount.path, outermost)):
            continue
        outermost = mount.path
        part = [
            NetworkMount(nested.path, _format_export_id(nested))
            for nested in visible
            if _is_at_or_below(nested.path, outermost)
        ]
        is_short = all(
            max(len(nested.path), len(nested.export)) <= _PATH_LENGTH_MAX for nested in part
        )
        if is_short and len(reported) + len(part) <= MOUNTS_MAX:
            reported += part
    return tuple(reported)


def _find_visible_mount(
    path: str, mounts: Mapping[str, MountPoint], children: Mapping[str, list[MountPoint]]
) -> MountPoint | None:
    """Return the mount that is visible at a path, by descending from the root."""
    current = next(
        (
            mount
            for mount in mounts.values()
            if mount.parent_id not in mounts or mount.parent_id == mount.mount_id
        ),
        None,
    )
    while current is not None:
        candidates = [
            child
            for child in children.get(current.mount_id, ())
            if _is_at_or_below(path, child.path)
        ]
        if not candidates:
            return current
        current = min(candidates, key=lambda child: len(child.path))
    return None


def _format_export_id(mount: MountPoint) -> str:
    """Return the identifier of a mount's shared data; empty if it is local."""
    if mount.fs_type not in NETWORK_FILE_SYSTEMS:
        return ""
    if mount.fs_type != "fuse.glusterfs" and _LOCAL_SERVER_PATTERN.match(mount.source):
        return ""
    root = "" if mount.root == "/" else mount.root
    return f"{mount.fs_type} {mount.source.rstrip('/')}{root}"


def _is_at_or_below(path: str, other: str) -> bool:
    """Return whether a path is another one, or lies below it."""
    return path == other or path.startswith(f"{other.rstrip('/')}/")
