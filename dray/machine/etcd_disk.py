"""Detects that the local etcd's disk is full; etcd exits then and cannot report it."""

from __future__ import annotations

import os
import platform
from typing import Final

from dray.cluster.etcd_directories import ETCD_FOLDER, OWN_FOLDER

ETCD_FREE_BYTES_MIN: Final = 64_000_000  # etcd preallocates this much for its next WAL segment


def is_etcd_disk_full(folder: str = "") -> bool:
    """Return whether the local etcd lacks disk space; False if its directory does not exist.

    Args:
        folder: etcd's data directory; empty: the defaults of `dray init` and of distribution
            packages.
    """
    if not folder:
        return is_etcd_disk_full(OWN_FOLDER) or is_etcd_disk_full(ETCD_FOLDER)
    try:
        disk = os.statvfs(folder)
    except OSError:  # this host has no etcd
        return False
    return disk.f_blocks > 0 and disk.f_bavail * disk.f_frsize < ETCD_FREE_BYTES_MIN


def full_etcd_disk() -> str:
    """Return this host's name if its etcd lacks disk space, otherwise ""."""
    return platform.node() if is_etcd_disk_full() else ""
