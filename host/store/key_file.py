"""Reads the keys that encrypt backups instead of a passphrase; on managers, the secrets keys."""

from __future__ import annotations

from pathlib import Path

from dray.scheduler.store.core import sealing

__all__ = ["read_key_file"]


def read_key_file(path: Path) -> dict[int, bytes]:
    """Return a file's keys by number, the current encryption key first.

    Raises:
        FailedPrecondition: It cannot be read, or holds something else.
    """
    return {sealing.key_number(key): key for key in sealing.split_keys(sealing.read_keys(path))}
