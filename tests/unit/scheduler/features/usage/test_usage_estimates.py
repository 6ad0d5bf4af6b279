"""A service's estimate follows its measurements, with few writes."""

import random
from dataclasses import replace

import pytest

from dray.cluster.memory import GIB, MIB
from dray.model import ContainerSpec, ImageOptions, ResourceLimits, ResourceReservations
from dray.scheduler.features.usage.core.explanation import advise_on_resources
from dray.scheduler.planning.placement.needs import GUESSED_MEMORY_BYTES, estimate_need
from dray.scheduler.store.core.usage_records import DailyPeak, UsageRecord
from tests.support.builders import a_key, a_service
from tests.support.clusters.resource_usage import UsageCluster

HOUR_S, DAY_S = 3_600, 86_400


def _start(size):
    cluster = UsageCluster(8 * GIB)
    cluster.deploy(a_service())
    cluster.used["web"] = size
    return cluster


def _estimate(cluster):
    return estimate_need(a_service(), cluster.snapshot.usage.get(a_key())).memory_bytes


def test_an_estimate_rises_at_once_but_falls_only_after_the_warm_up():
    """A slow start must not look like a small service."""
    small, large = _start(40 * MIB), _start(GIB)
    small.run(40)
    large.run(20)
    assert (_estimate(small), _estimate(large)) == (GUESSED_MEMORY_BYTES, int(1.15 * GIB))
    small.run(20)
    assert _estimate(small) == pytest.approx(46 * MIB)


def test_a_peak_fades_within_nine_days_with_about_one_write_a_day():
    """Noise and new leaders cause no writes."""
    cluster, rng = _start(GIB), random.Random(1)
    cluster.run(60)
    for hour in range(9 * 24):
        cluster.used["web"] = rng.randrange(195, 201) * MIB
        cluster.change_leader()
        cluster.run(HOUR_S, HOUR_S)
        assert hour > 7 * 24 or _estimate(cluster) > 0.8 * GIB
    assert _estimate(cluster) <= 230 * MIB
    assert cluster.write_count <= 12


def test_repeated_oom_kills_raise_the_estimate_only_once():
    """A crash loop must not raise it without end."""
    cluster = _start(GIB)
    cluster.killed = {"web"}
    cluster.run(600)
    assert _estimate(cluster) == pytest.approx(1.25 * 1.15 * GIB)


@pytest.mark.parametrize("size", [-1, 9 * GIB, 2**62])
def test_a_negative_or_larger_than_node_memory_measurement_is_not_stored(size):
    """The node has 8 GiB."""
    cluster = _start(size)
    cluster.run(100)
    assert not cluster.snapshot.usage


@pytest.mark.parametrize("is_removed", [False, True])
def test_the_history_of_a_removed_or_long_silent_service_is_deleted(is_removed):
    """The last report of a node that is down is no measurement."""
    cluster = _start(GIB)
    cluster.run(60)
    cluster.down = {1}
    cluster.run(35 * DAY_S, DAY_S)
    assert cluster.snapshot.usage
    if is_removed:
        cluster.snapshot = replace(cluster.snapshot, services={})
    cluster.run(DAY_S if is_removed else 6 * DAY_S, DAY_S)
    assert not cluster.snapshot.usage


@pytest.mark.parametrize(
    ("reserved", "limit", "need", "advice"),
    [
        (0, 0, 230, ""),
        (210, 400, 210, ""),
        (100, 0, 230, "reserves only 100 MiB"),
        (1024, 0, 1024, "far more than it needs"),
        (0, 210, 210, "too low"),
        (0, 4096, 230, "only late"),
    ],
)
def test_reservations_and_limits_bound_the_need_and_get_advice(reserved, limit, need, advice):
    """All in MiB, for a peak of 200."""
    container = ContainerSpec(
        ImageOptions("a"), limits=ResourceLimits(memory_bytes=limit * MIB or None)
    )
    spec = a_service(container=container, reservations=ResourceReservations(0, reserved * MIB))
    usage = UsageRecord((DailyPeak(0, 10, 200 * MIB),), 60)
    assert estimate_need(spec, usage).memory_bytes == pytest.approx(need * MIB)
    assert [advice in text for text in advise_on_resources(spec, usage)] == [True] * bool(advice)
