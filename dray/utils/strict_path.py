"""Tests and lists paths without taking an unreadable path for an absent one. Functions block.

`os.path` and `pathlib` return False, or no match, on any error: also for a failing disk, a lost
mount or a missing permission. Use this module wherever absence leads to deleting or creating data.
Each function raises `FailedPrecondition` if it cannot tell.
"""

from __future__ import annotations

import contextlib
import errno
import fnmatch
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from dray.errors import FailedPrecondition

_ABSENT_ERRNOS: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG})


def exists(path: str | Path) -> bool:
    """Return whether a path leads to anything."""
    return _read_mode(path) is not None


def lexists(path: str | Path) -> bool:
    """Like `exists`, but a dangling link counts."""
    return _read_mode(path, follow_symlinks=False) is not None


def isdir(path: str | Path) -> bool:
    """Return whether a path leads to a directory."""
    return stat.S_ISDIR(_read_mode(path) or 0)


def isfile(path: str | Path) -> bool:
    """Return whether a path leads to a regular file."""
    return stat.S_ISREG(_read_mode(path) or 0)


def glob(directory: Path, pattern: str) -> list[Path]:
    """Return the paths that match a relative pattern without `**`, in no particular order."""
    first, _, rest = pattern.partition("/")
    names: list[str] = []
    with _allow_absence(directory):
        names = os.listdir(directory)
    matches = [directory / name for name in fnmatch.filter(names, first)]
    return [path for match in matches for path in glob(match, rest)] if rest else matches


def _read_mode(path: str | Path, *, follow_symlinks: bool = True) -> int | None:
    mode = None
    with _allow_absence(path):
        mode = os.stat(path, follow_symlinks=follow_symlinks).st_mode
    return mode


@contextlib.contextmanager
def _allow_absence(path: str | Path) -> Iterator[None]:
    try:
        yield
    except ValueError:  # no file has such a name
        pass
    except OSError as error:
        if error.errno not in _ABSENT_ERRNOS:
            raise FailedPrecondition(f"cannot read {path}: {error.strerror}") from error
