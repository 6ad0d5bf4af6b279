"""The busy volumes of a node share its rounds."""

from __future__ import annotations

import pytest

from dray.node.volumes.pacing import choose_round_interval_s


@pytest.mark.parametrize(
    ("round_s", "neighbour_count", "interval_s"),
    [
        pytest.param(0.1, 0, 4.0, id="alone"),
        pytest.param(0.1, 2, 4.0, id="a site with three volumes"),
        pytest.param(0.1, 5, 10.0, id="many"),
        pytest.param(0.1, 50, 13.0, id="before the leader's round"),
        pytest.param(2.0, 0, 8.0, id="a slow link"),
        pytest.param(60.0, 0, 15.0, id="never beyond the volume's interval"),
    ],
)
def test_the_interval_follows_the_cost(round_s, neighbour_count, interval_s) -> None:
    """The volume's own interval is 15 s."""
    assert choose_round_interval_s(round_s, 0.0, neighbour_count, 15.0) == interval_s
