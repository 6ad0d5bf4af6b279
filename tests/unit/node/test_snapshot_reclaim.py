"""A pool below its reserve gives up the parent of a transfer only for a real gain."""

from __future__ import annotations

import pytest

from dray.node.volumes.pool.pool import Shortage
from dray.node.volumes.pool.reclaim import HeldSpace, choose_snapshot

LARGE, SMALL = HeldSpace("db", "a", 600, 60.0), HeldSpace("db", "b", 200, 60.0)
RELEASE = HeldSpace("db", "release-1", 1, 0.0)


@pytest.mark.parametrize(
    ("held", "available_bytes", "chosen"),
    [
        pytest.param([LARGE, RELEASE], 0, RELEASE, id="a release goes first"),
        pytest.param([SMALL, LARGE], 500, LARGE, id="the largest"),
        pytest.param([HeldSpace("db", "a", 600, 5.0)], 0, None, id="a round may replace it"),
        pytest.param([SMALL, LARGE], 700, None, id="more is still free"),
        pytest.param([SMALL], 0, None, id="not worth a full copy"),
        pytest.param([SMALL, HeldSpace("files", "c", 100, 60.0)], 0, SMALL, id="volumes add up"),
    ],
)
def test_the_snapshot_that_is_dropped_next(held, available_bytes, chosen) -> None:
    """The reserve has 1,000 bytes."""
    assert choose_snapshot(held, Shortage(available_bytes, 1_000)) == chosen
