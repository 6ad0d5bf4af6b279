"""A pool's file follows the space that its disk and its setting allow."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dray.node.volumes.pool import sizing
from dray.node.volumes.pool.sizing import Space, find_size_limit, plan_growth, plan_shrinking

MIB, GIB = 1024**2, 1024**3


def test_space_that_the_file_never_took_is_not_returnable() -> None:
    """ZFS reserves nothing, so shrinking the file would not make its disk any emptier."""
    reserved = Space(20 * GIB, 19 * GIB, 19 * GIB, 10 * GIB)
    sparse = Space(20 * GIB, 19 * GIB, 19 * GIB, 10 * GIB, hole_bytes=19 * GIB)
    assert reserved.returnable_bytes > 16 * GIB
    assert sparse.returnable_bytes == 0
    assert plan_shrinking(sparse) == plan_shrinking(reserved)


def settle(used_bytes: int, total_bytes: int, limit_bytes: int) -> int:
    """Return the size at which a pool without gaps in its data comes to rest."""
    for _ in range(2_000):
        free_bytes = total_bytes - used_bytes
        space = Space(total_bytes, free_bytes, free_bytes, limit_bytes)
        sizes = {plan_growth(space), plan_shrinking(space)} - {total_bytes}
        if not sizes:
            return total_bytes
        (total_bytes,) = sizes
    raise AssertionError("it is resized for ever")


@pytest.mark.parametrize("limit_gib", [20, 60, 900])
@pytest.mark.parametrize("used_percent", [0, 5, 30, 50, 70, 90])
def test_programs_see_about_the_disk(limit_gib: int, used_percent: int) -> None:
    """It has half of the free space, looks at most 10 points fuller, and leaves some to others."""
    limit_bytes = limit_gib * GIB
    used_bytes = limit_bytes * used_percent // 100
    for start_bytes in (used_bytes + MIB, limit_bytes):
        total_bytes = settle(used_bytes, start_bytes, limit_bytes)
        assert total_bytes - used_bytes >= (limit_bytes - used_bytes) // 2
        assert used_bytes / total_bytes <= used_percent / 100 + 0.101
        assert total_bytes < limit_bytes or used_percent == 90


@pytest.mark.parametrize(
    ("space", "data_bytes", "size_bytes"),
    [
        pytest.param(Space(GIB, 0, 0, 1280 * MIB), 0, 1280 * MIB, id="up to the limit"),
        pytest.param(Space(GIB, 0, 0, 512 * MIB), 0, GIB, id="beyond its limit"),
        pytest.param(Space(GIB, GIB, GIB, 5 * GIB), 4 * GIB, 4864 * MIB, id="for new data"),
        pytest.param(Space(3 * GIB, 2 * GIB, 0, 4 * GIB), 0, 3584 * MIB, id="for metadata"),
        pytest.param(Space(GIB, GIB, GIB, 8 * GIB, is_costly=True), 0, GIB, id="in memory"),
    ],
)
def test_growth(space: Space, data_bytes: int, size_bytes: int) -> None:
    """It never passes the limit."""
    assert plan_growth(space, data_bytes) == size_bytes


@pytest.mark.parametrize(
    ("space", "size_bytes"),
    [
        pytest.param(Space(30 * GIB, 20 * GIB, 20 * GIB, 0), 29 * GIB, id="in steps"),
        pytest.param(Space(30 * GIB, 3 * GIB, 3 * GIB, 0), 30208 * MIB, id="above its reserve"),
        pytest.param(Space(30 * GIB, 20 * GIB, 512 * MIB, 0), 30 * GIB, id="no space to move data"),
    ],
)
def test_shrinking_for_a_full_disk(space: Space, size_bytes: int) -> None:
    """Its own volumes keep working."""
    assert plan_shrinking(space) == size_bytes


@pytest.mark.parametrize(
    ("total_gib", "free_gib", "setting_gib", "limit_gib"),
    [(1000, 64, None, 60), (20, 10, None, 8), (1000, 1, None, 0), (99, 9, 50, 7), (99, 9, 3, 3)],
)
def test_the_pool_size_limit_never_fills_the_disk(
    tmp_path, monkeypatch, total_gib, free_gib, setting_gib, limit_gib
) -> None:
    """A large disk that is mostly used still has space for the pool, and is never filled."""
    disk = SimpleNamespace(total=total_gib * GIB, free=free_gib * GIB)
    monkeypatch.setattr(sizing.shutil, "disk_usage", lambda _: disk)
    (file := tmp_path / "pool.img").touch()
    assert find_size_limit(file, setting_gib and setting_gib * GIB) == limit_gib * GIB
