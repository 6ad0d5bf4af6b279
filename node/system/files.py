"""Creates and locks the daemon's directories, and reads and atomically writes its small files."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path
from typing import Final

from dray.errors import FailedPrecondition

FILE_BYTES_MAX: Final = 256 * 1024 * 1024  # 508 tasks of the largest services take 177 MB


def make_directory(path: Path, mode: int = 0o700) -> None:
    """Create a directory and its parents, if they are missing.

    Raises:
        FailedPrecondition: The directory cannot be made.
    """
    try:
        path.mkdir(mode=mode, parents=True, exist_ok=True)
    except OSError as error:
        raise FailedPrecondition(
            f"cannot create the directory {path}: {error.strerror}",
            hint="choose a directory that the daemon may write to (--data)",
        ) from error


def lock_directory(path: Path) -> int:
    """Lock a directory against other daemons; return the descriptor that holds the lock.

    The kernel releases the lock when the process ends.

    Raises:
        FailedPrecondition: Another daemon holds it, or the directory cannot be written to.
    """
    descriptor = -1
    try:
        descriptor = os.open(path / "lock", os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        raise FailedPrecondition(
            f"another node daemon uses {path}",
            hint="stop it first, or give this one its own directory (--data)",
        ) from None
    except OSError as error:
        raise FailedPrecondition(f"cannot lock {path}: {error.strerror}") from error
    return descriptor


def read_file(path: Path) -> bytes | None:
    """Return a file's content, or None if it does not exist.

    Raises:
        FailedPrecondition: The file cannot be read, or is larger than `FILE_BYTES_MAX`.
    """
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise FailedPrecondition(f"cannot read {path}: {error.strerror}") from error
    if len(data) > FILE_BYTES_MAX:
        raise FailedPrecondition(f"{path} is larger than {FILE_BYTES_MAX} bytes")
    return data
