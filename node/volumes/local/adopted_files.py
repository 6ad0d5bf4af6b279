"""Puts a single file of the node into its volume. All functions block.

Where a link is impossible, the file is copied. The deployment may then fail, and Compose may run
again, so the copy is brought up to date when the first container needs it.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Collection
from pathlib import Path

from dray.errors import FailedPrecondition
from dray.node.volumes.local.store import flush_files
from dray.utils import strict_path
from dray.utils.atomic_files import write_file


def link_or_copy(source: str, target: str, record: Path, written_paths: Collection[str]) -> None:
    """Give a new volume its file; `record` remembers a copy that no container has used yet.

    Raises:
        FailedPrecondition: It must be copied, and is among the paths that running containers write.
    """
    record.unlink(missing_ok=True)
    try:
        os.link(os.path.realpath(source), target)
    except OSError:  # another file system
        if source in written_paths or os.path.realpath(source) in written_paths:
            raise FailedPrecondition(
                f"a running container writes to {source}, so a copy would lack its latest data",
                hint="`dray import compose` takes a running project over; or stop that container",
            ) from None
        version = read_file_version(source)  # first, or a write during the copy is missed
        _copy(source, target)
        record.parent.mkdir(0o700, parents=True, exist_ok=True)
        write_file(
            record, json.dumps([source, version, target, read_file_version(target)]).encode()
        )


def refresh_unused_copy(record: Path) -> None:
    """Copy a file again if it has changed and its copy has not; later calls do nothing."""
    if not strict_path.exists(record):
        return
    try:
        source, source_version, target, target_version = json.loads(record.read_bytes())
    except ValueError, TypeError:  # nothing proves that the copy is unchanged, so it stays
        record.unlink()
        return
    has_source_changed = read_file_version(source) not in ([], source_version)
    if has_source_changed and read_file_version(target) == target_version:
        _copy(source, target)
    record.unlink()


def put_file(source: str, target: str, *, may_copy: bool) -> None:
    """Replace a volume's file by a link to the server's; where that is impossible, by a copy."""
    link = Path(target).with_name(".dray-copy")
    link.unlink(missing_ok=True)
    try:
        os.link(os.path.realpath(source), link)
    except OSError:  # another file system
        if may_copy:
            _copy(source, target)
    else:
        link.rename(target)
        flush_files([link.parent])


def read_file_version(path: str) -> list[int]:
    """Return what changes when a file is written or replaced; empty: there is no such file."""
    status = os.stat(path) if strict_path.isfile(path) else None
    return [status.st_ino, status.st_size, status.st_mtime_ns] if status else []


def _copy(source: str, target: str) -> None:
    status, partial = os.stat(source), Path(target).with_name(".dray-copy")
    partial.unlink(missing_ok=True)
    shutil.copy2(source, partial)
    os.chown(partial, status.st_uid, status.st_gid)
    flush_files([partial])
    partial.rename(target)
    flush_files([partial.parent])
