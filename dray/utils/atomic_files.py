"""Writes small files atomically: a power failure leaves either the old or the new content."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from dray.errors import DrayError, ErrorCode


def write_file(path: Path, data: bytes, mode: int = 0o600, *, is_lasting: bool = True) -> None:
    """Replace a file's content atomically: after a power cut it is the old or the new one.

    Args:
        path: The file.
        data: The file's new content.
        mode: The file's new mode.
        is_lasting: Sync to the disk. False: after a power cut the content is undefined.

    Raises:
        DrayError: The disk is full or broken (retryable). The old content stays.
    """
    with _atomic_replace(path, is_lasting=is_lasting) as partial:
        descriptor = os.open(partial, os.O_CREAT | os.O_WRONLY | os.O_TRUNC | os.O_CLOEXEC, mode)
        with os.fdopen(descriptor, "wb") as file:
            os.fchmod(descriptor, mode)  # regardless of the umask and of a leftover's mode
            file.write(data)
            file.flush()
            if is_lasting:
                os.fsync(descriptor)


def link_file(path: Path, target: Path) -> None:
    """Atomically replace `path` with a symbolic link to `target`.

    Raises:
        DrayError: The disk is full or broken (retryable). The old file stays.
    """
    with _atomic_replace(path, is_lasting=True) as partial:
        partial.unlink(missing_ok=True)
        partial.symlink_to(target.name if target.parent == path.parent else target.absolute())


@contextlib.contextmanager
def _atomic_replace(path: Path, *, is_lasting: bool) -> Iterator[Path]:
    """Yield a temporary path that is renamed to `path` when the block exits."""
    partial = path.with_name(f".{path.name}.new")
    try:
        yield partial
        os.replace(partial, path)
        if is_lasting:
            _sync_directory(path.parent)
    except OSError as error:
        with contextlib.suppress(OSError):  # on a full disk it takes the space that others need
            partial.unlink(missing_ok=True)
        raise DrayError(
            f"cannot write {path}: {error.strerror}",
            code=ErrorCode.UNAVAILABLE,
            retryable=True,
            hint="free some space on its disk",
            context={"path": str(path)},
        ) from error


def _sync_directory(path: Path) -> None:
    """Sync a directory, so that a rename in it survives a power cut."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
