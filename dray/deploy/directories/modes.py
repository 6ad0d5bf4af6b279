"""Recognizes the modes that only come from a checkout's computer, and guesses those of new files.

A Windows drive under WSL, a FAT disk and a network share show one mode for all files, such as 777.
A strict umask takes permissions from every file that git writes. Neither is a decision about one
file, so a deployed file keeps the mode that it has.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from dray.cluster.directories import SHARED_WRITE_BITS
from dray.cluster.litter import is_litter

_PROGRAM_PREFIXES: Final = (b"#!", b"\x7fELF")
_EXECUTE_BITS: Final = 0o111
_WRITE_BITS: Final = 0o222
_SHARED_READ_BITS: Final = 0o044


def find_uniform_mode(project_directory: str) -> int:
    """Return the mode that a checkout shows for all files; 0: it has real modes. Blocks.

    The sign is that even the Compose file and git's own `HEAD` are executable.
    """
    uniform_mode = 0
    try:
        for mode in _read_telling_modes(project_directory):
            if not mode & stat.S_IXUSR:
                return 0
            uniform_mode |= stat.S_IMODE(mode)
    except OSError:  # without evidence, modes count as they are
        return 0
    return uniform_mode


def _read_telling_modes(project_directory: str) -> Iterator[int]:
    with os.scandir(project_directory) as entries:
        files = (entry for entry in entries if entry.is_file() and not is_litter(entry.name))
        modes = (entry.stat().st_mode for entry in files)
        if (first := next(modes, None)) is None:
            return
        yield first
        yield from modes
    if head := _find_git_head(project_directory):
        yield head.stat().st_mode


def _find_git_head(project_directory: str) -> Path | None:
    directory = Path(project_directory)
    heads = (path / ".git/HEAD" for path in (directory, *directory.parents))
    return next(filter(Path.is_file, heads), None)


def find_strict_umask(project_directory: str) -> int:
    """Return the umask of a git checkout if it hides files from others, as 027 does; else 0."""
    try:
        head = _find_git_head(project_directory)
        unreadable = ~head.stat().st_mode & _SHARED_READ_BITS if head else 0
    except OSError:  # without evidence, modes count as they are
        return 0
    return unreadable | unreadable >> 2  # such a umask removes the execute bits too


def is_only_masked(mode: int, deployed_mode: int, umask: int) -> bool:
    """Return whether a mode is what a strict umask makes of the deployed one."""
    return stat.S_IMODE(mode) & ~SHARED_WRITE_BITS == deployed_mode & ~(umask | SHARED_WRITE_BITS)


def is_mode_unknown(mode: int, uniform_mode: int) -> bool:
    """Return whether a mode only comes from the file system, which may know read-only files."""
    return bool(uniform_mode) and stat.S_IMODE(mode) in (uniform_mode, uniform_mode & ~_WRITE_BITS)


def guess_mode(shown_mode: int, head: bytes | None) -> int:
    """Return the mode that git would probably give a file; it never adds a permission.

    Args:
        head: The start of the file; None: it is a directory.
    """
    is_executable = head is None or head.startswith(_PROGRAM_PREFIXES)
    return stat.S_IMODE(shown_mode) & ~SHARED_WRITE_BITS & ~(0 if is_executable else _EXECUTE_BITS)
