"""Holds the state of the TUI's graph page: its time range, its data and the cursor."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from dray.cli.dashboard.core.graphs import Graph, TimeRange, list_graphs
from dray.cli.dashboard.core.page_locations import PageLocation
from dray.cli.dashboard.core.page_state import Page

if TYPE_CHECKING:
    from dray.views import GetMetricsResponse, Mark


class GraphPage(Page):
    """The history of a node, project, service or route.

    Attributes:
        reply: The data; None: it has not arrived yet.
        loaded_unix_s: When the data was requested.
        cursor_unix_s: The time whose values are shown; None: the newest.
        column_count: The width of the graphs when they were last drawn.
    """

    def __init__(self, place: PageLocation) -> None:
        """Start without data."""
        super().__init__(place)
        self.time_range = TimeRange()
        self.reply: GetMetricsResponse | None = None
        self.graphs: Sequence[Graph] = ()
        self.loaded_unix_s = 0.0
        self.cursor_unix_s: float | None = None
        self.column_count = 1

    def set_reply(self, reply: GetMetricsResponse, now_s: float) -> None:
        """Show new data."""
        self.is_loading, self.loaded_unix_s = False, now_s
        self.reply, self.graphs = reply, list_graphs(reply)
        start_s, end_s = self.time_range.resolve(now_s)
        if self.cursor_unix_s is not None and not start_s <= self.cursor_unix_s <= end_s:
            self.cursor_unix_s = None

    def set_range(self, time_range: TimeRange) -> None:
        """Load another range."""
        self.time_range = time_range
        self.reload_count += 1

    def scroll(self, rows: int) -> None:
        """Scroll by graphs, of which a short terminal shows only some."""
        self.first_visible_row = max(0, min(self.first_visible_row + rows, len(self.graphs) - 1))

    def move_cursor(self, columns: int) -> None:
        """Move the cursor to the right, or to the left; it starts at the end."""
        if self.reply is None:
            return
        start_s, end_s = self.time_range.resolve(self.loaded_unix_s)
        step_s = max(self.reply.step_s, (end_s - start_s) / self.column_count)
        moved_s = (end_s if self.cursor_unix_s is None else self.cursor_unix_s) + columns * step_s
        self.cursor_unix_s = max(start_s, min(moved_s, end_s))

    def find_mark(self, direction: int) -> Mark | None:
        """Return the next mark after the cursor, or with -1 the one before it."""
        marks, cursor_s = self.reply.marks if self.reply else (), self.cursor_unix_s
        ahead = (
            m for m in marks[::direction] if not cursor_s or (m.unix_s - cursor_s) * direction > 0
        )
        return next(ahead, None)
