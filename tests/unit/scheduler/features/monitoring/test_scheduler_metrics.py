"""The scheduler's metrics in Prometheus' format."""

from __future__ import annotations

from prometheus_client import CollectorRegistry, generate_latest

from dray.model import NodeCondition, ServiceKey, StoreRevision
from dray.scheduler.features.monitoring.exposition import MetricsCollector
from dray.scheduler.metrics import Metrics
from dray.scheduler.store.interface import StoreMember, StoreStatus
from dray.views import ServiceScaling


def told(metrics: Metrics) -> dict[str, float]:
    """Return the samples as Prometheus reads them."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(MetricsCollector(metrics, 5.0))
    lines = generate_latest(registry).decode().splitlines()
    pairs = (line.rpartition(" ") for line in lines if not line.startswith("#"))
    return {name: float(value) for name, _, value in pairs}


def test_histogram_buckets_are_cumulative() -> None:
    """A bound counts what is as long, and the last bucket everything."""
    metrics = Metrics()
    for duration_s in (0.025, 0.026, 99.0):
        metrics.observe_commit(duration_s)
    found = told(metrics)
    name = "dray_scheduler_commit_seconds"
    bounds = {bound: found[f'{name}_bucket{{le="{bound}"}}'] for bound in ("0.01", "0.025", "+Inf")}
    assert bounds == {"0.01": 0.0, "0.025": 1.0, "+Inf": 3.0}
    assert (found[f"{name}_count"], found[f"{name}_sum"]) == (3.0, 99.051)
    assert found[f"{name}_created"] == 5.0


def test_counters_grow_and_gauges_are_replaced() -> None:
    """A service that is no longer scaled is told of no more."""
    metrics = Metrics()
    metrics.set_leading(True)
    metrics.observe_tasks(created=2, stopped=0, moved=1)
    metrics.observe_tasks(created=3, stopped=0, moved=0)
    metrics.observe_nodes({NodeCondition.READY: 3})
    member = StoreMember("a:1", healthy=True, size_bytes=9)
    metrics.observe_store(StoreStatus((member,), StoreRevision(1)))
    found = told(metrics)
    assert found["dray_scheduler_leading"] == 1.0
    assert found['dray_scheduler_tasks_total{action="created"}'] == 5.0
    assert found['dray_scheduler_nodes{condition="ready"}'] == 3.0
    assert found['dray_scheduler_store_bytes{part="file",server="a:1"}'] == 9.0
    metrics.observe_scaling({ServiceKey("shop", "web"): ServiceScaling(1, 5, 2)})
    assert sum("scaled_replicas" in name for name in told(metrics)) == 3
    metrics.observe_scaling({})
    assert not any("scaled_replicas" in name for name in told(metrics))


def test_a_removed_etcd_member_is_no_longer_exported() -> None:
    """Its last value would keep an alert firing."""
    metrics = Metrics()
    stays, lost = StoreMember("a:1", healthy=True), StoreMember("b:1", healthy=False)
    metrics.observe_store(StoreStatus((stays, lost), StoreRevision(1)))
    assert told(metrics)['dray_scheduler_store_healthy{server="b:1"}'] == 0.0
    metrics.observe_store(StoreStatus((stays,), StoreRevision(2)))
    assert told(metrics)['dray_scheduler_store_healthy{server="a:1"}'] == 1.0
    assert not [name for name in told(metrics) if "b:1" in name]
