"""A pool's file grows ahead of its writers, as far as its disk and its setting allow."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dray.node.volumes.pool import grower
from dray.node.volumes.pool.grower import Space, find_size_limit, plan_size

MIB, GIB = 1024**2, 1024**3


@pytest.mark.parametrize(
    ("space", "data_bytes", "size_bytes"),
    [
        pytest.param(Space(GIB, GIB, GIB, 60 * GIB), 0, 7680 * MIB, id="a tenth of the disk"),
        pytest.param(Space(7 * GIB, 7 * GIB, GIB, 60 * GIB), 0, 7 * GIB, id="enough"),
        pytest.param(Space(GIB, GIB, GIB, 900 * GIB), 0, 10 * GIB, id="large disk"),
        pytest.param(Space(GIB, 500 * MIB, GIB, 4 * GIB), 0, 1536 * MIB, id="small disk"),
        pytest.param(Space(16 * GIB, 2 * GIB, GIB, 30 * GIB), 0, 19 * GIB, id="a quarter"),
        pytest.param(Space(90 * GIB, 3 * GIB, GIB, 93 * GIB), 0, 90 * GIB, id="half is left"),
        pytest.param(Space(GIB, 0, 0, 1280 * MIB), 0, 1280 * MIB, id="up to the limit"),
        pytest.param(Space(GIB, 0, 0, 512 * MIB), 0, GIB, id="it never shrinks"),
        pytest.param(Space(GIB, GIB, GIB, 5 * GIB), 2 * GIB, 3 * GIB, id="for new data"),
        pytest.param(Space(2 * GIB, GIB, 0, 4 * GIB), 0, 2816 * MIB, id="for metadata"),
    ],
)
def test_pool_headroom_follows_free_disk_and_pool_size(
    space: Space, data_bytes: int, size_bytes: int
) -> None:
    """The headroom follows the free disk and the pool's size."""
    assert plan_size(space, data_bytes) == size_bytes


@pytest.mark.parametrize(
    ("total_gib", "free_gib", "setting_gib", "limit_gib"),
    [(1000, 64, None, 60), (20, 10, None, 8), (1000, 1, None, 0), (99, 9, 50, 7), (99, 9, 3, 3)],
)
def test_the_pool_size_limit_never_fills_the_disk(
    tmp_path, monkeypatch, total_gib, free_gib, setting_gib, limit_gib
) -> None:
    """A large disk that is mostly used still has space for the pool, and is never filled."""
    disk = SimpleNamespace(total=total_gib * GIB, free=free_gib * GIB)
    monkeypatch.setattr(grower.shutil, "disk_usage", lambda _: disk)
    (file := tmp_path / "pool.img").touch()
    assert find_size_limit(file, setting_gib and setting_gib * GIB) == limit_gib * GIB
