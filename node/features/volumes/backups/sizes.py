"""Measures a volume and its earlier backups, for the tags that reveal a loss of data."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterable, Sequence

from dray.cluster.backup_jobs import BackupSource, StoredSnapshot
from dray.cluster.backup_sizes import select_references
from dray.cluster.backup_tags import parse_number, parse_tags
from dray.errors import DrayError
from dray.restic.repository import Repository, Snapshot

__all__ = ["find_expected_bytes", "measure_directory"]

_STAT_BLOCK_BYTES = 512


async def find_expected_bytes(
    repository: Repository,
    snapshots: Iterable[Snapshot],
    source: BackupSource,
    instance_ids: Sequence[str],
) -> int:
    """Return the size of the largest recent good backup of a source; 0: there is none."""
    stored = (
        StoredSnapshot(item.snapshot_id, item.unix_s, item.host, item.tags) for item in snapshots
    )
    expected_bytes = 0
    for reference in select_references(stored, parse_tags(source.tags), instance_ids):
        size_bytes = parse_number(parse_tags(reference.tags), "size")
        if size_bytes is None:  # earlier releases did not always record it
            with contextlib.suppress(DrayError):  # a damaged backup must not prevent new ones
                size_bytes = await repository.measure(reference.snapshot_id)
        expected_bytes = max(expected_bytes, size_bytes or 0)
    return expected_bytes


def measure_directory(directory: str) -> int:
    """Return the size of a tree's files, without holes, and with hard links counted once."""
    size_bytes, linked, pending = 0, set(), [directory]
    while pending:
        # Files may vanish meanwhile, and restic reports those that cannot be read.
        with contextlib.suppress(OSError), os.scandir(pending.pop()) as entries:
            for entry in entries:
                with contextlib.suppress(OSError):
                    status = entry.stat(follow_symlinks=False)
                    inode = (status.st_dev, status.st_ino)
                    if stat.S_ISDIR(status.st_mode):
                        pending.append(entry.path)
                    elif stat.S_ISREG(status.st_mode) and inode not in linked:
                        # At least a block: some file systems keep a small file in its inode.
                        used_bytes = max(status.st_blocks, 1) * _STAT_BLOCK_BYTES
                        size_bytes += min(status.st_size, used_bytes)
                        if status.st_nlink > 1:
                            linked.add(inode)
    return size_bytes
