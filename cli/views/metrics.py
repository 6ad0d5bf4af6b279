"""Names and formats the recorded metrics, and shows their history as tables."""

from __future__ import annotations

import datetime
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from dray.cli.views.tables import Table
from dray.cli.views.text import format_timestamp
from dray.units import format_size
from dray.views.metrics import NO_DATA

if TYPE_CHECKING:
    from dray.views import GetMetricsResponse, MetricGap, MetricHistory, MetricSeries

_GAPS_SHOWN_MAX: Final = 2
_PEAK_RATIO_MIN: Final = 1.25  # a lower peak is not worth its space in a table


class Metric(NamedTuple):
    """One metric: its name in the API, its title, how a value is written, and its shortest axis."""

    name: str
    title: str
    format_value: Callable[[float], str]
    axis_top_min: float

    def choose_axis_top(self, values: Iterable[float]) -> float:
        """Return a round value that none exceeds; it, its half and 0 are written differently."""
        top, highest = self.axis_top_min, max(values, default=0)
        base, steps = (2, (1, 1.5, 2)) if "bytes" in self.name else (10, (1, 2, 3, 4, 6, 8, 10))
        while top * base < highest:
            top *= base
        return next(top * step for step in steps if top * step >= highest)


def _format_bytes(size: float) -> str:
    return format_size(round(size))


def _format_byte_rate(bytes_per_s: float) -> str:
    return f"{_format_bytes(bytes_per_s)}/s"


def _format_rate(per_s: float) -> str:
    """One error in a day must not read as none."""
    if 0 < per_s < 0.005:
        return "<0.01/s"
    return f"{per_s:.{2 if 0 < per_s < 0.1 else 1}f}/s"


def _format_latency(duration_s: float) -> str:
    return f"{duration_s * 1000:.0f} ms" if duration_s < 0.9995 else f"{duration_s:.1f} s"


METRICS: Final = (
    Metric("requests_per_s", "requests", _format_rate, 1),
    Metric("errors_per_s", "errors", _format_rate, 1),
    Metric("p95_s", "p95", _format_latency, 0.01),
    Metric("cpu_millis", "CPU", lambda millis: f"{millis / 10:.1f} %", 10),
    Metric("memory_bytes", "memory", _format_bytes, 2 << 20),
    Metric("disk_bytes", "disk", _format_bytes, 2 << 20),
    Metric("disk_io_bytes_per_s", "disk I/O", _format_byte_rate, 2 << 10),
    Metric("received_bytes_per_s", "received", _format_byte_rate, 2 << 10),
    Metric("sent_bytes_per_s", "sent", _format_byte_rate, 2 << 10),
)
_OPTIONAL_COLUMNS: Final = ("SENT", "RECEIVED", "DISK I/O", "DISK", "REQUESTS")


def name_history(history: MetricHistory) -> str:
    """Return whose history it is, as in events: "node n1", "shop", "shop/web", or a URL."""
    if history.node:
        return f"node {history.node}"
    return history.route or "/".join(filter(None, (history.project, history.service)))


@dataclass(frozen=True, slots=True)
class MetricsView:
    """A subject's metrics over time; times are local."""

    response: GetMetricsResponse
    section: Literal["points", "parts", "marks"] = "points"

    def list_sections(self) -> list[MetricsView]:
        """Return a view for each table that has rows, or that says why there are none."""
        response = self.response
        return [
            *[replace(self, section="points")] * bool(response.total.series or not response.parts),
            *[replace(self, section="parts")] * bool(response.parts),
            *[replace(self, section="marks")] * bool(response.marks),
        ]

    def table(self) -> Table:
        """Return one row for each point, part or mark."""
        if self.section == "points":
            return self._build_points_table()
        return self._build_parts_table() if self.section == "parts" else self._build_marks_table()

    def _build_points_table(self) -> Table:
        total, count = self.response.total, self.response.point_count
        metrics, by_name = _list_present([total]), _index_series(total)
        rows = tuple(
            (
                _format_time(self._get_time(number)),
                *(_format_points(m, by_name[m.name], slice(number, number + 1)) for m in metrics),
                f"{missing} min" if (missing := total.missing_minutes[number]) else "",
            )
            for number in (range(_find_first_point(total), count) if metrics else ())
        )
        columns = ("TIME", *(metric.title.upper() for metric in metrics), "NO DATA")
        return Table(columns, rows, True, _OPTIONAL_COLUMNS, empty_text="no metrics in this range")

    def to_json(self) -> dict[str, object]:
        """Return the series, with null for a point without data."""
        response = self.response
        return {
            "step_s": response.step_s,
            "times": [format_timestamp(self._get_time(n)) for n in range(response.point_count)],
            **_history_to_json(response.total),
            "parts": [_history_to_json(part) for part in response.parts],
            "marks": [
                {
                    "time": format_timestamp(mark.unix_s),
                    "end_time": format_timestamp(mark.end_unix_s),
                    "kind": mark.kind,
                    "subject": mark.subject,
                    "message": mark.message,
                    "is_failure": mark.is_failure,
                }
                for mark in response.marks
            ],
        }

    def _build_parts_table(self) -> Table:
        metrics, rows = _list_present(self.response.parts), []
        for part in self.response.parts:
            by_name = _index_series(part)
            cells = (_format_points(m, by_name.get(m.name), slice(None)) for m in metrics)
            rows.append((name_history(part), *cells, _describe_gaps(part.gaps)))
        columns = ("NAME", *(metric.title.upper() for metric in metrics), "NO DATA")
        return Table(columns, tuple(rows), True, _OPTIONAL_COLUMNS)

    def _build_marks_table(self) -> Table:
        marks = self.response.marks
        rows = tuple(
            (_format_range(mark.unix_s, mark.end_unix_s), mark.kind, mark.subject, mark.message)
            for mark in marks
        )
        failing = frozenset((number, "KIND") for number, m in enumerate(marks) if m.is_failure)
        return Table(("TIME", "KIND", "SUBJECT", "WHAT"), rows, failing_cells=failing)

    def _get_time(self, point: int) -> float:
        return self.response.start_unix_s + point * self.response.step_s


def _describe_gaps(gaps: Sequence[MetricGap]) -> str:
    """Return the times of the longest gaps."""
    longest = sorted(gaps, key=lambda gap: gap.start_unix_s - gap.end_unix_s)[:_GAPS_SHOWN_MAX]
    times = (_format_range(gap.start_unix_s, gap.end_unix_s) for gap in gaps if gap in longest)
    return ", ".join(times) + " and more" * (len(gaps) > len(longest))


def _index_series(history: MetricHistory) -> dict[str, MetricSeries]:
    return {series.name: series for series in history.series}


def _find_first_point(history: MetricHistory) -> int:
    points = zip(*(series.values for series in history.series), strict=True)
    return next(number for number, values in enumerate(points) if max(values) != NO_DATA)


def _list_present(histories: Sequence[MetricHistory]) -> list[Metric]:
    names = {series.name for history in histories for series in history.series}
    return [metric for metric in METRICS if metric.name in names]


def _format_points(metric: Metric, series: MetricSeries | None, points: slice) -> str:
    """Return the typical value of some points, and their highest minute if that stands out."""
    values = sorted(value for value in series.values[points] if value != NO_DATA) if series else ()
    if series is None or not values:
        return "-"
    median, peak = values[(len(values) - 1) // 2], max(series.peaks[points])
    text, peak_text = metric.format_value(median), metric.format_value(peak)
    return (
        f"{text} ({peak_text})" if peak > median * _PEAK_RATIO_MIN and peak_text != text else text
    )


def _format_time(unix_s: float) -> str:
    return datetime.datetime.fromtimestamp(unix_s).astimezone().strftime("%Y-%m-%dT%H:%M")


def _format_range(start_unix_s: float, end_unix_s: float) -> str:
    start, end = _format_time(start_unix_s), _format_time(end_unix_s or start_unix_s)
    same_day = start[: start.index("T") + 1]
    return start if end == start else f"{start} to {end.removeprefix(same_day)}"


def _history_to_json(history: MetricHistory) -> dict[str, object]:
    return {
        "project": history.project,
        "service": history.service,
        "route": history.route,
        "node": history.node,
        "series": {
            series.name: {
                "values": _replace_gaps(series.values),
                "peaks": _replace_gaps(series.peaks),
            }
            for series in history.series
        },
        "missing_minutes": list(history.missing_minutes),
        "gaps": [
            {
                "time": format_timestamp(gap.start_unix_s),
                "end_time": format_timestamp(gap.end_unix_s),
            }
            for gap in history.gaps
        ],
    }


def _replace_gaps(values: Iterable[float]) -> list[float | None]:
    return [None if value == NO_DATA else value for value in values]
