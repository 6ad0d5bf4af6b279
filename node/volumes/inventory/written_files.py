"""Finds out whether a container has written to a volume that Docker has filled from an image."""

from __future__ import annotations

import math
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

ENTRIES_MAX: Final = 256  # a volume with more entries than this counts as having data
IMAGE_COPY_MAX_S: Final = 60.0  # files that arrive in a new volume later than this count as data


def has_files(
    directory: str,
    used_unix_s: float = 0.0,
    unchanged: dict[str, int] | None = None,
    *,
    entries_max: float = ENTRIES_MAX,
) -> bool:
    """Return False only if a volume has no regular file other than those of its image; blocks.

    Args:
        used_unix_s: When a container with it last started or exited; 0: none has.
        unchanged: The inodes of the image's files that need no check, by path. Others are added.
        entries_max: A volume with more entries counts as having files.
    """
    unchanged = {} if unchanged is None else unchanged
    pending, count, inodes = [directory], 0, dict[str, int]()
    try:
        while pending:
            files = []
            with os.scandir(pending.pop()) as entries:
                for entry in entries:
                    count += 1
                    if count > entries_max:
                        return True
                    if unchanged.get(entry.path) == entry.inode():
                        continue
                    if entry.is_file(follow_symlinks=False):
                        files.append(entry)
                    elif entry.is_dir(follow_symlinks=False):
                        pending.append(entry.path)
            if files and not _are_from_image(files, directory, used_unix_s):
                return True
            inodes.update((file.path, file.inode()) for file in files)
    except OSError:  # in doubt, it has files
        return True
    unchanged.update(inodes)
    return False


def _are_from_image(files: Iterable[os.DirEntry[str]], directory: str, used_unix_s: float) -> bool:
    """Return whether Docker has copied all files from the image, and nothing has changed them.

    Such a file keeps its old modification time, but arrives after the creation of the volume and
    before the start of the container.
    """
    root, name = os.path.split(directory)
    if name != "_data":  # not the engine's own directory, so its creation time is unknown
        return False
    created_unix_s = Path(root).stat().st_mtime
    copied_by_unix_s = min(created_unix_s + IMAGE_COPY_MAX_S, used_unix_s or math.inf)
    statuses = (file.stat(follow_symlinks=False) for file in files)
    return all(
        status.st_mtime < created_unix_s <= status.st_ctime <= copied_by_unix_s
        for status in statuses
    )
