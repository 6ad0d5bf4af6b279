"""Draws the TUI's graph page: a bar chart for each metric, above the marks and a time axis."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from itertools import groupby
from typing import TYPE_CHECKING, Final

from dray.cli.dashboard.core.graph_page import GraphPage
from dray.cli.dashboard.core.graphs import Graph
from dray.cli.dashboard.core.styled_text import Line, Span, Tone

if TYPE_CHECKING:
    from dray.views import GetMetricsResponse, Mark, MetricSeries


_BAR_CHARACTERS: Final = " ▁▂▃▄▅▆▇█"
_GAP_CHARACTER: Final = "·"
_AXIS_WIDTH: Final = 12  # columns left of the bars
_GRAPH_HEIGHT_MIN: Final = 3  # with its title
_MARK_LINES: Final = 3
_TICK_COLUMNS: Final = 20  # between two times
_SYMBOL_BY_KIND: Final = {
    "release": "▲",
    "job": "j",
    "backup": "b",
    "node": "✕",
    **dict.fromkeys(("restart", "stop", "start"), "r"),
}


class _Columns:
    """Maps the points of a response to the columns of the screen."""

    def __init__(self, reply: GetMetricsResponse, width: int, cursor_unix_s: float | None) -> None:
        self.count, self._reply = width, reply
        self.cursor = None if cursor_unix_s is None else self.find(cursor_unix_s)

    def find(self, unix_s: float) -> int:
        """Return the column of a time."""
        points = (unix_s - self._reply.start_unix_s) / self._reply.step_s
        return max(0, min(int(points * self.count / self._reply.point_count), self.count - 1))

    def list_points(self, column: int) -> slice:
        """Return the points that a column covers."""
        first, last = (at * self._reply.point_count // self.count for at in (column, column + 1))
        return slice(first, max(first + 1, last))

    def get_time(self, column: int) -> float:
        """Return the start of a column's first point."""
        first: int = self.list_points(column).start
        return self._reply.start_unix_s + first * self._reply.step_s

    def read(self, series: MetricSeries, column: int) -> float:
        """Return the highest minute of a column, so that no spike is hidden; negative: no data."""
        return max(series.peaks[self.list_points(column)])

    def lacks_data(self, column: int) -> bool:
        """Return whether some minutes of a column have no data."""
        return any(self._reply.total.missing_minutes[self.list_points(column)])

    def draw(self, label: str, cells: Sequence[tuple[str, Tone]]) -> Line:
        """Return a line with one character for each column, and the cursor."""
        toned = (
            (text, Tone.CURSOR if at == self.cursor else tone)
            for at, (text, tone) in enumerate(cells)
        )
        runs = groupby(toned, key=lambda cell: cell[1])
        spans = (Span("".join(text for text, _ in run), tone) for tone, run in runs)
        return Line((Span(f"{label:>{_AXIS_WIDTH - 1}} ", Tone.DIM), *spans))


def draw_graph_page(page: GraphPage, width: int, height: int) -> list[Line]:
    """Draw the page within `width` and `height`; a short terminal shows some of the graphs."""
    reply = page.reply
    if reply is None or not reply.point_count:
        return []
    page.column_count = max(1, width - _AXIS_WIDTH - 1)
    columns = _Columns(reply, page.column_count, page.cursor_unix_s)
    below = [*_draw_axis(reply.marks, columns), *_describe_marks(reply.marks, columns)]
    available = max(2, height - len(below) - 1)
    count = max(1, min(len(page.graphs), available // _GRAPH_HEIGHT_MIN))
    page.first_visible_row = first = max(0, min(page.first_visible_row, len(page.graphs) - count))
    start_s, end_s = page.time_range.resolve(page.loaded_unix_s)
    end = _format_time(end_s) if page.time_range.until_unix_s else "now"
    heading = [Span(f" {_format_time(start_s)} to {end}", Tone.STRONG)]
    if columns.cursor is not None:
        heading.append(Span(f"  cursor: {_format_time(columns.get_time(columns.cursor))}"))
    if count < len(page.graphs):
        heading.append(Span(f"  {count} of {len(page.graphs)} graphs: ↑ ↓", Tone.DIM))
    lines = [Line(tuple(heading))]
    for number, graph in enumerate(page.graphs[first : first + count]):
        bar_height = available // count - 1 + (number < available % count)
        lines += (_describe_graph(graph, columns), *_draw_bars(graph, columns, bar_height))
    if not page.graphs:
        lines += (Line(), Line((Span("   nothing was recorded in this range", Tone.DIM),)), Line())
    return [*lines, *below]


def _format_time(unix_s: float) -> str:
    return f"{datetime.fromtimestamp(unix_s, UTC).astimezone():%a %d %H:%M}"


def _describe_graph(graph: Graph, columns: _Columns) -> Line:
    """Return the title, with the values at the cursor, or else at the highest point."""

    def describe(series: MetricSeries) -> str:
        value = columns.read(series, column)
        return graph.metric.format_value(value) if value >= 0 else "no data"

    highest = max(range(columns.count), key=lambda at: columns.read(graph.total, at))
    column = highest if columns.cursor is None else columns.cursor
    text = describe(graph.total)
    if columns.cursor is None:
        text = f"at most {text}, {_format_time(columns.get_time(column))}"
    parts = sorted(graph.parts, key=lambda part: -columns.read(part.series, column))
    shares = ", ".join(f"{part.name} {describe(part.series)}" for part in parts)
    shares = shares if graph.part_count > 1 else ""
    title = Span(f" {graph.metric.title}  ", Tone.STRONG)
    return Line((title, Span(text), Span(f"  {shares}", Tone.DIM)))


def _draw_bars(graph: Graph, columns: _Columns, height: int) -> list[Line]:
    eighths, top = len(_BAR_CHARACTERS) - 1, graph.axis_top
    values = [columns.read(graph.total, column) for column in range(columns.count)]
    lines = []
    for row in reversed(range(height)):
        cells = []
        for column, value in enumerate(values):
            filled = max(1, round(value / top * height * eighths)) - row * eighths
            tone = Tone.DIM if columns.lacks_data(column) else Tone.SERIES_1
            bar = (_BAR_CHARACTERS[max(0, min(filled, eighths))], tone)
            cells.append(bar if value >= 0 else (" " if row else _GAP_CHARACTER, Tone.DIM))
        lines.append(columns.draw(graph.metric.format_value(top) * (row == height - 1), cells))
    return lines


def _choose_tone(mark: Mark) -> Tone:
    return Tone.BAD if mark.is_failure else Tone.HEADING if mark.kind == "release" else Tone.DIM


def _rank(mark: Mark) -> tuple[bool, bool]:
    return mark.kind in ("release", "node"), mark.is_failure


def _draw_axis(marks: Sequence[Mark], columns: _Columns) -> tuple[Line, Line]:
    cells = [("─", Tone.DIM)] * columns.count
    for mark in sorted(marks, key=_rank):
        cells[columns.find(mark.unix_s)] = (_SYMBOL_BY_KIND.get(mark.kind, "*"), _choose_tone(mark))
    ticks = range(0, columns.count - _AXIS_WIDTH, _TICK_COLUMNS)
    times = "".join(f"╵{_format_time(columns.get_time(at))}".ljust(_TICK_COLUMNS) for at in ticks)
    return columns.draw("", cells), Line((Span(" " * _AXIS_WIDTH + times, Tone.DIM),))


def _describe_marks(marks: Sequence[Mark], columns: _Columns) -> list[Line]:
    """Return the most notable marks at the cursor, or else of the range."""
    if (at := columns.cursor) is not None:
        find = columns.find
        marks = [m for m in marks if find(m.unix_s) <= at <= find(m.end_unix_s or m.unix_s)]
    shown = sorted(sorted(marks, key=_rank)[-_MARK_LINES:], key=lambda mark: mark.unix_s)
    lines = []
    for mark in shown:
        symbol = Span(f" {_SYMBOL_BY_KIND.get(mark.kind, '*')} ", _choose_tone(mark))
        when = " to ".join(_format_time(at) for at in (mark.unix_s, mark.end_unix_s) if at)
        lines.append(Line((symbol, Span(f"{when}  ", Tone.DIM), Span(mark.message))))
    return lines + [Line()] * (_MARK_LINES - len(lines))
