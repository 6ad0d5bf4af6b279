"""Tests and lists paths without taking an unreadable path for an absent one. Functions block.

`os.path` and `pathlib` return False, or no match, on any error: also for a failing disk, a lost
mount or a missing permission. Use this module wherever absence leads to deleting or creating data.
Each function raises `FailedPrecondition` if it cannot tell.
"""

from __future__ import annotations

import errno
import fnmatch
import os
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Final

from dray.errors import FailedPrecondition

_ABSENT_ERRNOS: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG})


def exists(path: str | Path) -> bool:
    """Return whether a path leads to anything."""
    return _read_if_present(os.stat, path) is not None


def lexists(path: str | Path) -> bool:
    """Like `exists`, but a dangling link counts."""
    return _read_if_present(os.lstat, path) is not None


def isdir(path: str | Path) -> bool:
    """Return whether a path leads to a directory."""
    return stat.S_ISDIR(_read_mode(path))


def isfile(path: str | Path) -> bool:
    """Return whether a path leads to a regular file."""
    return stat.S_ISREG(_read_mode(path))


def glob(directory: Path, pattern: str) -> list[Path]:
    """Return the paths that match a relative pattern without `**`, in no particular order."""
    first, _, rest = pattern.partition("/")
    names = _read_if_present(os.listdir, directory) or []
    matches = [directory / name for name in fnmatch.filter(names, first)]
    return [path for match in matches for path in glob(match, rest)] if rest else matches


def _read_mode(path: str | Path) -> int:
    status = _read_if_present(os.stat, path)
    return status.st_mode if status else 0


def _read_if_present[T](read: Callable[[str], T], path: str | Path) -> T | None:
    try:
        return read(os.fspath(path))
    except ValueError:  # no file has such a name
        return None
    except OSError as error:
        if error.errno in _ABSENT_ERRNOS:
            return None
        raise FailedPrecondition(f"cannot read {path}: {error.strerror}") from error
