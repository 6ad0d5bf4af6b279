"""Chooses what the graphs of the TUI and the web dashboard show of a subject's history."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from dray.cli.views.metrics import METRICS, Metric

if TYPE_CHECKING:
    from dray.views import GetMetricsResponse, MetricHistory, MetricSeries


DEFAULT_RANGE_S: Final = 3_600.0
RANGE_S_MIN: Final = 600.0  # of zooming in
RANGE_S_MAX: Final = 8 * 86_400.0  # of zooming out
POINTS_MAX: Final = 240
PARTS_MAX: Final = 5  # of one graph
_CHANGED_PARTS_MAX: Final = 3


class TimeRange(NamedTuple):
    """A span of time that ends at `until_unix_s`; 0: it ends now, and moves with the clock."""

    duration_s: float = DEFAULT_RANGE_S
    until_unix_s: float = 0.0

    @property
    def refresh_interval_s(self) -> int:
        """How often to reload; a long range changes slowly, and costs the cluster more."""
        return round(min(max(self.duration_s / POINTS_MAX, 30), 300))

    def resolve(self, now_s: float) -> tuple[float, float]:
        """Return the start and the end."""
        end_s = self.until_unix_s or now_s
        return max(1.0, end_s - self.duration_s), end_s

    def zoom(self, factor: float, now_s: float, center_s: float | None = None) -> TimeRange:
        """Return a range `factor` times as long, around a time or the middle of this one."""
        duration_s = min(max(self.duration_s * factor, RANGE_S_MIN), RANGE_S_MAX)
        center_s = sum(self.resolve(now_s)) / 2 if center_s is None else center_s
        return end_at(duration_s, center_s + duration_s / 2, now_s)

    def shift(self, fraction: float, now_s: float) -> TimeRange:
        """Return the range that is later by a fraction of its length, or earlier."""
        return end_at(self.duration_s, self.resolve(now_s)[1] + self.duration_s * fraction, now_s)


def end_at(duration_s: float, until_unix_s: float, now_s: float) -> TimeRange:
    """Return a range with this end, which follows the clock if that is not in the past."""
    return TimeRange(duration_s, until_unix_s if until_unix_s < now_s else 0.0)


class Part(NamedTuple):
    """A service or a route, with its series of one metric."""

    history: MetricHistory
    series: MetricSeries

    @property
    def name(self) -> str:
        """The part's name within the subject."""
        return self.history.route or self.history.service


class Graph(NamedTuple):
    """One metric of a subject.

    Attributes:
        parts: The parts that most likely explain the total; the one that changed most comes first.
        part_count: How many parts have this metric.
    """

    metric: Metric
    total: MetricSeries
    parts: Sequence[Part]
    part_count: int

    @property
    def axis_top(self) -> float:
        """The value at the top of the graph."""
        series = (self.total, *(part.series for part in self.parts))
        return self.metric.choose_axis_top(max(item.peaks) for item in series)


def list_graphs(reply: GetMetricsResponse) -> list[Graph]:
    """Return a graph for each metric that has data."""
    totals = {series.name: series for series in reply.total.series}
    graphs = []
    for metric in METRICS:
        if metric.name in totals:
            parts = [Part(p, s) for p in reply.parts for s in p.series if s.name == metric.name]
            graphs.append(Graph(metric, totals[metric.name], _choose_parts(parts), len(parts)))
    return graphs


def _choose_parts(parts: Sequence[Part]) -> list[Part]:
    """Return the parts that changed most, then the largest: a leak may be in a small service."""

    def measure_change(part: Part) -> float:
        lowest = min((value for value in part.series.values if value >= 0), default=0)
        return max(part.series.peaks) - lowest

    changed = sorted(parts, key=measure_change, reverse=True)
    others = sorted(changed[_CHANGED_PARTS_MAX:], key=lambda part: -max(part.series.peaks))
    return [*changed[:_CHANGED_PARTS_MAX], *others][:PARTS_MAX]
