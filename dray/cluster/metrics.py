"""Defines Prometheus metrics and their samples as plain values."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

METRICS_BYTES_MAX: Final = 32 * 2**20  # of one compressed response; 500 containers take 150 kB


@dataclass(frozen=True, slots=True)
class MetricSpec:
    """A metric: a counter if its name ends in `_total`, otherwise a gauge."""

    name: str
    help_text: str
    label_names: tuple[str, ...] = ()


class Sample(NamedTuple):
    """The value of one series; `labels` are in the order of the metric's label names."""

    metric: MetricSpec
    labels: tuple[str, ...]
    value: float


@dataclass(frozen=True, slots=True)
class MetricsDocument:
    """A response to Prometheus: metrics or scrape targets, compressed with gzip."""

    content_type: str
    compressed: bytes
