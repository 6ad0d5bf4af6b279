"""A disk without space for etcd's next log file is detected."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from dray.machine.etcd_disk import is_etcd_disk_full


@pytest.mark.parametrize(
    ("blocks", "available", "is_full"),
    [(100_000, 15_624, True), (100_000, 15_625, False), (100_000, 0, True), (0, 0, False)],
)
def test_the_etcd_disk_counts_as_full_below_64_mb_available(
    monkeypatch: pytest.MonkeyPatch, blocks: int, available: int, is_full: bool
) -> None:
    """What is kept for root does not count; a file system without a size has no such limit."""
    disk = SimpleNamespace(f_blocks=blocks, f_bavail=available, f_bfree=50_000, f_frsize=4096)
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    assert is_etcd_disk_full() is is_full


def test_a_missing_etcd_directory_does_not_count_as_a_full_disk(tmp_path: Path) -> None:
    """The folder is not there."""
    assert not is_etcd_disk_full(str(tmp_path / "etcd"))
