"""Renders the TUI's graph page: the last hour of resource usage of nodes, services or tasks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import zip_longest
from typing import TYPE_CHECKING, Final, NamedTuple

from dray.cli.dashboard.core.page_locations import PageLocation
from dray.cli.dashboard.core.page_state import Page
from dray.cli.dashboard.core.styled_text import Line, Span, Tone
from dray.units import format_size

if TYPE_CHECKING:
    from dray.views import UsageHistory, UsageSeries


HISTORY_MINUTES: Final = 60
_BAR_CHARACTERS: Final = " ▁▂▃▄▅▆▇█"


class GraphedMetric(NamedTuple):
    """One graph: its title, what it shows, how a value is written, and its shortest axis."""

    title: str
    select_values: Callable[[UsageSeries], tuple[int, ...]]
    format_value: Callable[[int], str]
    axis_top_min: int

    def choose_axis_top(self, values: Iterable[int]) -> int:
        """Return a round value that none exceeds; it, its half and 0 are written differently."""
        top, highest = self.axis_top_min, max(values, default=0)
        while top < highest:
            top *= 2
        return top


def _format_byte_rate(bytes_per_s: int) -> str:
    return f"{format_size(bytes_per_s)}/s"


def _format_rate(millis_per_s: int) -> str:
    """One event a minute must not read as none."""
    return f"{millis_per_s / 1000:.{2 if 0 < millis_per_s < 100 else 1}f}/s"


METRICS: Final = (
    GraphedMetric("CPU", lambda used: used.cpu_millis, lambda value: f"{value / 10:.1f} %", 10),
    GraphedMetric("memory", lambda used: used.memory_bytes, format_size, 2 << 20),
    GraphedMetric("received", lambda used: used.received_bytes, _format_byte_rate, 2 << 10),
    GraphedMetric("sent", lambda used: used.sent_bytes, _format_byte_rate, 2 << 10),
    GraphedMetric("connections", lambda used: used.connections_millis, _format_rate, 1_000),
)


class GraphPage(Page):
    """The usage of a node, or of the tasks of services, in the last hour.

    Attributes:
        usage: The usage per minute, oldest first.
    """

    def __init__(self, place: PageLocation) -> None:
        """Start without data."""
        super().__init__(place)
        self.usage = total_usage(place, {})

    def set_usage_histories(self, histories: Mapping[str, UsageHistory]) -> None:
        """Show the usage histories that nodes returned, by node name."""
        self.is_loading = False
        self.usage = total_usage(self.location, histories)

    def scroll(self, rows: int) -> None:
        """Do nothing: the page never scrolls."""


def total_usage(place: PageLocation, histories: Mapping[str, UsageHistory]) -> UsageSeries:
    """Return the usage of a page's subject, summed over all nodes."""
    if place.node:
        return _sum_series(history.machine for history in histories.values())
    return _sum_series(
        slot_usage.used
        for history in histories.values()
        for slot_usage in history.slots
        if not place.services or slot_usage.slot.service in place.services
        if not place.slots or slot_usage.slot.slot in place.slots
    )


def _sum_series(series: Iterable[UsageSeries]) -> UsageSeries:
    """Return the sums, minute by minute; all of them end now."""
    from dray.views import UsageSeries  # not needed at startup

    all_series = list(series)
    columns = []
    for measure in METRICS:
        newest_first = (reversed(measure.select_values(usage)) for usage in all_series)
        sums = [sum(values) for values in zip_longest(*newest_first, fillvalue=0)]
        columns.append(tuple(reversed(sums)))
    return UsageSeries(*columns)


def draw_bar_chart(values: Sequence[int], height: int, top: int) -> list[str]:
    """Draw values as bars `height` lines tall, top line first; the value `top` fills a bar."""
    full = height * (len(_BAR_CHARACTERS) - 1)
    parts = [max(1, min(full, round(value / top * full))) if top else 1 for value in values]
    lines = []
    for line in range(height - 1, -1, -1):
        below = line * (len(_BAR_CHARACTERS) - 1)
        lines.append("".join(_BAR_CHARACTERS[max(0, min(8, part - below))] for part in parts))
    return lines


def graph_lines(used: UsageSeries, width: int, height: int) -> list[Line]:
    """Draw the graphs within `width` and `height`; short terminals get fewer of them."""
    if not used.cpu_millis:
        return [Line(), Line((Span("  there is no data for this hour", Tone.DIM),))]
    measures = METRICS[: max(1, (height - 1) // 2)]
    graph_height, rest = divmod(
        max(height - 1, 0), len(measures)
    )  # lines of a graph with its title
    columns = max(1, width // HISTORY_MINUTES)  # of one minute
    minutes = min(HISTORY_MINUTES, width)
    lines = []
    for number, measure in enumerate(measures):
        values = measure.select_values(used)[-minutes:]
        highest = max(values)
        summary = f"{measure.format_value(values[-1])} now, at most {measure.format_value(highest)}"
        lines.append(Line((Span(f"{measure.title}  ", Tone.STRONG), Span(summary))))
        drawn = [value for value in values for _ in range(columns)]
        lines += [
            Line((Span(bar.rjust(minutes * columns), Tone.SERIES_1),))
            for bar in draw_bar_chart(drawn, max(1, graph_height - 1 + (number < rest)), highest)
        ]
    begin, end = f"{minutes} min ago", "now"
    axis = begin + end.rjust(minutes * columns - len(begin))
    return [*lines, Line((Span(axis, Tone.DIM),))]
