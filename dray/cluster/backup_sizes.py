"""Recognizes suspect backups: those that are empty or much smaller than the earlier ones.

A backup's tag `expected` has the size of the earlier ones when it was made, so its verdict does
not change when those expire. 0: there were none, or a user accepted the new size.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from dray.cluster.backup_instances import read_instance_id
from dray.cluster.backup_jobs import StoredSnapshot
from dray.cluster.backup_tags import parse_number, parse_tags
from dray.units import format_size

SHRINK_FACTOR_MAX: Final = 3  # a database's log alone may halve a small volume
COMPARED_BYTES_MIN: Final = 4_096  # a smaller volume is suspect only when it becomes empty
REFERENCES_MAX: Final = 3  # more than one, since a backup may have caught a deletion halfway
_SERIES_TAGS: Final = ("kind", "cluster", "project", "volume")


def is_suspect(tags: Mapping[str, str]) -> bool:
    """Return whether a backup is so small that its volume may have lost its data."""
    size_bytes, expected_bytes = parse_number(tags, "size"), parse_number(tags, "expected")
    if size_bytes is None or expected_bytes == 0:
        return False
    if expected_bytes is None or expected_bytes < COMPARED_BYTES_MIN:
        return size_bytes == 0
    return size_bytes * SHRINK_FACTOR_MAX < expected_bytes


def describe_shrinkage(tags: Mapping[str, str]) -> str:
    """Return a warning if a backup is suspect and was compared with earlier ones."""
    size_bytes, expected_bytes = parse_number(tags, "size"), parse_number(tags, "expected")
    if not expected_bytes or not is_suspect(tags):
        return ""
    size = f"has only {format_size(size_bytes)}" if size_bytes else "is empty"
    return (
        f"the newest backup {size}, but earlier ones had {format_size(expected_bytes)}; those are "
        "kept. Check that the service has its data; if it has really shrunk, run "
        f"`dray volume backup --accept-size {tags.get('project')}/{tags.get('volume')}`"
    )


def select_references(
    snapshots: Iterable[StoredSnapshot], new_tags: Mapping[str, str], instance_ids: Sequence[str]
) -> list[StoredSnapshot]:
    """Return the backups that a new one is compared with, newest first.

    Args:
        snapshots: Existing snapshots, oldest first.
        new_tags: The tags of the new backup.
        instance_ids: The result of `list_instance_ids`.
    """
    earlier = [
        (snapshot, tags)
        for snapshot in snapshots
        if read_instance_id(tags := parse_tags(snapshot.tags)) in instance_ids
        and all(tags.get(name) == new_tags.get(name) for name in _SERIES_TAGS)
        and not is_suspect(tags)
    ]
    earlier.sort(key=lambda pair: instance_ids.index(read_instance_id(pair[1])))
    references = []
    for snapshot, tags in reversed(earlier[-REFERENCES_MAX:]):
        references.append(snapshot)
        if not parse_number(tags, "expected"):  # accepted, or of a release that did not compare
            break
    return references
