"""Exports the scheduler's metrics to Prometheus; imported lazily at the first scrape."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from dray.cluster.metrics import Sample
from dray.daemon.exposition import build_families
from dray.scheduler.features.monitoring.core import cluster_metrics
from dray.scheduler.metrics import BUCKET_BOUNDS_S, DurationHistogram, Metrics, ScalarMetric


class MetricsCollector(Collector):
    """A Prometheus collector for one scheduler. Called from the metrics server's thread."""

    def __init__(
        self,
        metrics: Metrics,
        since_unix_s: float,
        list_samples: Callable[[], Iterable[Sample]] = tuple,
    ) -> None:
        """Export `metrics`, counted since `since_unix_s`, and the samples of the cluster."""
        self._list_samples = list_samples
        self._metrics = metrics
        self._created_unix_s = since_unix_s

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics."""
        for name, metric in self._metrics.families.items():
            full = f"dray_scheduler_{name}"
            if isinstance(metric, DurationHistogram):
                yield self._export_histogram(full, metric)
            else:
                yield self._export_scalar(full, metric)
        yield from build_families(cluster_metrics.METRICS, self._list_samples())

    def _export_scalar(self, name: str, metric: ScalarMetric) -> Metric:
        values = metric.values.copy()
        if metric.is_counter:
            counter = CounterMetricFamily(name, metric.help_text, labels=metric.label_names)
            for labels, value in values.items():
                counter.add_metric(labels, value, created=self._created_unix_s)
            return counter
        gauge = GaugeMetricFamily(name, metric.help_text, labels=metric.label_names)
        for labels, value in values.items():
            gauge.add_metric(labels, value)
        return gauge

    def _export_histogram(self, name: str, metric: DurationHistogram) -> Metric:
        totals = itertools.accumulate(metric.bucket_counts.copy())
        bounds = (*map(str, BUCKET_BOUNDS_S), "+Inf")
        histogram = HistogramMetricFamily(name, metric.help_text)
        buckets = [(bound, float(total)) for bound, total in zip(bounds, totals, strict=True)]
        histogram.add_metric([], buckets, metric.sum_s)
        histogram.add_sample(f"{name}_created", {}, self._created_unix_s)
        return histogram
