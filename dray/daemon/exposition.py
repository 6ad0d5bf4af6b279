"""Converts samples to Prometheus' text format. Imported at the first scrape."""

from __future__ import annotations

import gzip
from collections.abc import Iterable, Iterator

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from dray.cluster.metrics import MetricSpec, Sample


def build_families(metrics: Iterable[MetricSpec], samples: Iterable[Sample]) -> Iterator[Metric]:
    """Yield each metric with its samples. Of two with the same labels, the last one counts."""
    series: dict[str, dict[tuple[str, ...], float]] = {}
    for sample in samples:
        series.setdefault(sample.metric.name, {})[sample.labels] = sample.value
    for metric in metrics:
        kind = CounterMetricFamily if metric.name.endswith("_total") else GaugeMetricFamily
        family = kind(metric.name, metric.help_text, labels=metric.label_names)
        for labels, value in series.get(metric.name, {}).items():
            family.add_metric(labels, value)
        yield family


def render_compressed(collector: Collector) -> bytes:
    """Return a collector's metrics as text, compressed with gzip. Blocks."""
    return gzip.compress(generate_latest(collector), compresslevel=1)
