"""How many replicas a target asks for."""

from __future__ import annotations

import pytest

from dray.scheduler.planning.scaling.replicas import recommend_by_average, recommend_by_total


@pytest.mark.parametrize(
    ("used", "now", "replicas"),
    [
        ([140, 140], 2, 4),
        ([35, 35, 35, 35], 4, 2),
        ([76, 76], 2, 2),
        ([64, 64], 2, 2),
        ([78] * 20, 20, 23),
        ([140, 140], 4, 4),
        ([140, 140, 140], 4, 6),
        ([35, 35], 4, 3),
        ([10], 8, 8),
        ([0, 0], 2, 0),
    ],
    ids=[
        *("twice as much", "half as much", "a little more", "a little less", "more than a little"),
        *("new ones will carry their part", "they carry it, and it is too much"),
        *("what the others use is unknown", "nearly nothing is known", "idle"),
    ],
)
def test_recommended_replicas_bring_the_average_to_the_target(
    used: list[float], now: int, replicas: int
) -> None:
    """At a goal of 70; replicas whose use is unknown make a step smaller, never larger."""
    assert recommend_by_average("cpu_percent", 70, used, now).replicas == replicas


def test_no_measurement_gives_no_recommendation() -> None:
    """Unknown use is no zero."""
    wish = recommend_by_average("cpu_percent", 70, [], 3)
    assert (wish.replicas, wish.measured) == (None, None)


@pytest.mark.parametrize(
    ("total", "now", "replicas"),
    [(400, 1, 8), (400, 8, 8), (430, 8, 8), (450, 8, 9), (0, 3, 0), (1, 0, 1), (1e300, 1, 10**6)],
)
def test_a_total_is_divided_by_the_per_replica_target(
    total: float, now: int, replicas: int
) -> None:
    """Each replica gets 50 at the most, within the tolerance."""
    assert recommend_by_total("queue", 50, total, now).replicas == replicas
