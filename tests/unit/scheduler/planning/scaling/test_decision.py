"""When a service grows and shrinks."""

from __future__ import annotations

from dray.model import Autoscale
from dray.scheduler.planning.scaling.replicas import (
    SCALE_DOWN_WINDOW_S,
    ScalingState,
    decide_replicas,
)
from dray.views import ScalingWish

BOUNDS = Autoscale(2, 10, 70)


def wish(replicas: int | None) -> ScalingWish:
    """Return what a target asks for."""
    return ScalingWish("cpu_percent", 70, None if replicas is None else 70.0, replicas)


def followed(*looks: tuple[float, int | None], start: int = 3) -> list[int]:
    """Return the decisions on a service that asks for these numbers at these times."""
    course: ScalingState | None = None
    now, found = start, []
    for at_s, replicas in looks:
        course = decide_replicas(BOUNDS, now, [wish(replicas)], course, at_s)
        now = course.replicas
        found.append(now)
    return found


def test_scale_up_is_immediate_and_scale_down_follows_the_recent_maximum() -> None:
    """A wish holds for five minutes, unless a higher one follows."""
    late_s = SCALE_DOWN_WINDOW_S
    assert followed((0, 9), (5, 6), (10, 3), (15, 9), (20, 3)) == [3, 6, 6, 6, 6]
    looks = [(0, 6), (5, 6), (10, 4), (late_s + 6, 4), (late_s + 11, 2), (2 * late_s + 10, 2)]
    assert followed(*looks) == [3, 6, 6, 4, 4, 2]


def test_replicas_stay_within_their_bounds() -> None:
    """Also for a service that is outside of them, as after a change of its file."""
    assert followed((0, 99), (5, 99), (5 + SCALE_DOWN_WINDOW_S, 0)) == [3, 10, 2]
    assert followed((0, 1), start=1) == [2]
    assert followed((0, 99), start=50) == [10]


def test_an_unknown_metric_never_scales_down() -> None:
    """One target is silent: the other one may only ask for more."""
    late_s = 2 * SCALE_DOWN_WINDOW_S
    assert followed((0, 5), (late_s, None), (2 * late_s, None), start=5) == [5, 5, 5]
    course = decide_replicas(BOUNDS, 5, [wish(None), wish(3)], None, 0.0)
    course = decide_replicas(BOUNDS, 5, [wish(None), wish(3)], course, late_s)
    assert course.replicas == 5
    course = decide_replicas(BOUNDS, 5, [wish(None), wish(7)], course, late_s)
    assert decide_replicas(BOUNDS, 5, [wish(None), wish(7)], course, late_s).replicas == 7


def test_a_manually_set_count_holds_for_the_scale_down_window() -> None:
    """A new leader, or one that finds another number than its own, lets it be for five minutes."""
    course = decide_replicas(BOUNDS, 3, [wish(3)], None, 0.0)
    course = decide_replicas(BOUNDS, 7, [wish(3)], course, 5.0)
    assert course.replicas == 7
    assert decide_replicas(BOUNDS, 7, [wish(3)], course, 5.0 + SCALE_DOWN_WINDOW_S).replicas == 3
