"""Holds the state of the TUI's list and text pages: content, filter, selection and scrolling."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from sys import getsizeof
from typing import TYPE_CHECKING, Final, NamedTuple

from dray.cli.dashboard.core.list_pages import (
    COLUMNS_BY_PAGE,
    ON_DEMAND_PAGES,
    Column,
    ListRow,
    is_healthy,
    matches_filter,
    page_entries,
    table_columns,
)
from dray.cli.dashboard.core.page_locations import PageKind, PageLocation
from dray.cli.dashboard.core.styled_text import Tone, strip_control_characters, wrap_at_width
from dray.cli.dashboard.core.usage import Usage
from dray.cli.views.tables import Table

if TYPE_CHECKING:
    from dray.cli.dashboard.core.cluster_state import ClusterObjects
    from dray.views import Problem


PAGE_LINES_MAX: Final = 20_000  # lines of one page; the oldest go first
PAGE_BYTES_MAX: Final = 8 * 1024**2  # of all lines; a single one may have 64 KiB
_TRIM_TO_FRACTION: Final = 0.9  # trim below the limit, since trimming redoes the layout


class Page:
    """A page of the TUI.

    Attributes:
        location: Its kind and subject.
        filter_text: The filter text; empty shows everything.
        height: The rows available to it.
        first_visible_row: The first visible row.
        is_loading: Its content has not arrived yet.
        reload_count: Incremented to make the app reload its content.
        load_error: Why its content could not be loaded; empty if nothing is wrong.
        notice: A notice about its content, such as missing nodes; may be empty.
        warnings: The warnings of the responses from which its content was loaded.
    """

    def __init__(self, place: PageLocation) -> None:
        """Open a page, scrolled to the top."""
        self.location = place
        self.filter_text = ""
        self.height = 1
        self.first_visible_row = 0
        self.is_loading = place.kind in ON_DEMAND_PAGES or place.kind not in (
            *COLUMNS_BY_PAGE,
            PageKind.HELP,
        )
        self.reload_count = 0
        self.load_error = ""
        self.notice = ""
        self.warnings: Sequence[str] = ()

    def scroll(self, rows: int) -> None:
        """Move down by `rows`, or up if it is negative."""
        raise NotImplementedError

    def set_filter(self, wanted: str) -> None:
        """Set the filter."""
        raise NotImplementedError


class ListPage(Page):
    """A list of entries, one of them selected.

    Attributes:
        columns: Its columns.
        entries: Those that pass the filter, sorted.
        unfiltered_count: How many there are without the filter.
        selected_index: Which one is selected.
        marked_keys: Keys of those that are marked.
        sort_column_index: Which column sorts them.
        is_reversed: From the last to the first.
        column_widths: The widest cell that each column has had, by its number.
    """

    def __init__(self, place: PageLocation) -> None:
        """Start without entries."""
        super().__init__(place)
        self.columns: Sequence[Column] = COLUMNS_BY_PAGE.get(place.kind, ())
        self.entries: list[ListRow] = []
        self.unfiltered_count = 0
        self.selected_index = 0
        self.marked_keys: set[str] = set()
        self.sort_column_index = 3 if place.kind is PageKind.USE else 0
        self.is_reversed = False
        self.column_widths: dict[int, int] = {}
        self._unfiltered_entries: list[ListRow] = []

    @property
    def selected(self) -> ListRow | None:
        """The selected entry; None: the list is empty."""
        return self.entries[self.selected_index] if self.entries else None

    @property
    def marked_or_selected(self) -> list[ListRow]:
        """The targets of a command: the marked entries, or else the selected one."""
        marked = [entry for entry in self._unfiltered_entries if entry.key in self.marked_keys]
        return marked or ([self.selected] if self.selected else [])

    def update_from_cluster(
        self, objects: ClusterObjects, use: dict[str, Usage], problems: Sequence[Problem] = ()
    ) -> None:
        """Update the entries from the cluster state, if this page lists that."""
        if self.location.kind in COLUMNS_BY_PAGE and self.location.kind not in ON_DEMAND_PAGES:
            self.set_entries(page_entries(self.location, objects, use, problems))

    def set_entries(self, entries: list[ListRow]) -> None:
        """Replace the entries; the selected one stays selected."""
        self._unfiltered_entries, self.unfiltered_count = entries, len(entries)
        self.is_loading = False
        if self.marked_keys:
            self.marked_keys &= {entry.key for entry in entries}
        self.filter_and_sort()

    def set_table(self, table: Table, keys: Iterable[str]) -> None:
        """List the rows of a table, each with its key."""
        self.columns = table_columns(table)
        self.set_entries(
            [ListRow(key, row[0], row) for key, row in zip(keys, table.rows, strict=True)]
        )

    def filter_and_sort(self) -> None:
        """Filter and sort again."""
        selected = self.selected
        entries = self._unfiltered_entries
        if self.filter_text:
            texts = [column.format_cell for column in self.columns if not column.is_number]
            entries = [
                entry
                for entry in entries
                if matches_filter(" ".join([text(entry, 0.0) for text in texts]), self.filter_text)
            ]
        if self.columns and (self.sort_column_index or self.location.kind in COLUMNS_BY_PAGE):
            entries = sorted(entries, key=self.columns[self.sort_column_index].sort_key)
        if self.is_reversed:
            entries = entries[::-1]
        if self.location.kind is PageKind.USE:
            entries = sorted(entries, key=lambda entry: is_healthy(entry.value))
        self.entries = entries
        if selected is not None:
            self.select(selected.key)
        self.selected_index = max(0, min(self.selected_index, len(entries) - 1))

    def select(self, key: str) -> None:
        """Select an entry, if it is listed."""
        if self.selected_index < len(self.entries) and self.entries[self.selected_index].key == key:
            return
        for at, entry in enumerate(self.entries):
            if entry.key == key:
                self.selected_index = at
                return

    def set_filter(self, wanted: str) -> None:
        """Show only entries that have these words in a cell."""
        self.filter_text = wanted
        self.filter_and_sort()

    def scroll(self, rows: int) -> None:
        """Select an entry further down, or up."""
        self.selected_index = max(0, min(self.selected_index + rows, len(self.entries) - 1))

    def sort(self, column: int) -> None:
        """Sort by a column; sorting by it again reverses the order."""
        self.is_reversed = column == self.sort_column_index and not self.is_reversed
        self.sort_column_index = column
        self.filter_and_sort()

    def toggle_mark_all(self) -> None:
        """Mark all entries that are listed; once more: none."""
        shown = {entry.key for entry in self.entries}
        self.marked_keys = set() if shown <= self.marked_keys else self.marked_keys | shown

    def toggle_mark(self) -> None:
        """Mark the selected entry, or take its mark away, and go on to the next."""
        if self.selected is not None:
            self.marked_keys ^= {self.selected.key}
            self.scroll(1)


class TextLine(NamedTuple):
    """A line of a text page, with an optional prefix such as its log source.

    Attributes:
        unix_ns: When a log line was written.
        matches: The parts of a log line that the cluster's search has found.
    """

    body: str
    source_prefix: str = ""
    timestamp: str = ""
    tone: Tone = Tone.PLAIN
    unix_ns: int = 0
    matches: tuple[str, ...] = ()


class TextPage(Page):
    """A page of text: logs, an explanation, or the help.

    Attributes:
        lines: The lines; either all have a prefix or none has.
        is_wrapped: Whether long lines are wrapped instead of truncated.
        shows_timestamps: Whether timestamps are shown.
        search_text: The search text.
        is_following: Whether the view stays at the end.
        log_start_text: The time around which logs are read, as typed; empty for the last lines.
        log_side: "before" or "after": only the lines on that side of the time.
        log_search: What the cluster searches all kept lines for: a text, or a /pattern/.
        log_edges_unix_ns: Where the older and the newer page of logs begin; 0: there is none.
    """

    def __init__(self, place: PageLocation) -> None:
        """Start without lines."""
        super().__init__(place)
        self.lines: list[TextLine] = []
        self.is_wrapped = True
        self.shows_timestamps = False
        self.search_text = ""
        self.is_following = place.kind is PageKind.LOGS
        self.log_start_text = self.log_side = self.log_search = ""
        self.log_edges_unix_ns = (0, 0)
        self.source_prefix_width = 0
        self._last_match_row = -1  # the row that was found last
        self._shown_line_number: int | None = None  # until the next layout is known
        self._layout_width = 0
        self._total_bytes = 0  # of all lines
        self._wrapped_rows: list[tuple[int, str]] = []  # line and part of it, as they are laid out

    @property
    def is_log_page(self) -> bool:
        """Whether it shows one page of the kept logs, and gets no new lines."""
        return bool(self.log_start_text or self.log_search)

    @property
    def current_line_number(self) -> int | None:
        """The line that was found last if it is in view, else the first in view; None: no lines."""
        visible = range(self.first_visible_row, self.first_visible_row + self.height)
        row = self._last_match_row if self._last_match_row in visible else self.first_visible_row
        return self._wrapped_rows[row][0] if row < len(self._wrapped_rows) else None

    def show_line(self, number: int) -> None:
        """Make a line the current one, in the middle of the view."""
        self._shown_line_number, self.is_following = number, False

    def append_lines(self, texts: Iterable[TextLine]) -> None:
        """Add lines at the end."""
        self.is_loading = False
        first = len(self.lines)
        self.lines += [text._replace(body=strip_control_characters(text.body)) for text in texts]
        self._total_bytes += sum(getsizeof(text.body) for text in self.lines[first:])
        widest = max((len(text.source_prefix) for text in self.lines[first:]), default=0)
        if excess := self._count_excess_lines():
            rows = bisect_left(self._wrapped_rows, (excess, ""))
            del self.lines[:excess]
            self.first_visible_row = max(0, self.first_visible_row - rows)
            self.lay_out(self._layout_width)
        elif widest > self.source_prefix_width:
            self.source_prefix_width = widest
            self.lay_out(self._layout_width)
        else:
            self._lay_out_from(first)

    def _count_excess_lines(self) -> int:
        """Return how many of the oldest lines have to go, and count the bytes of the others."""
        excess = 0
        if len(self.lines) > PAGE_LINES_MAX:
            excess = len(self.lines) - int(PAGE_LINES_MAX * _TRIM_TO_FRACTION)
            self._total_bytes -= sum(getsizeof(text.body) for text in self.lines[:excess])
        if self._total_bytes > PAGE_BYTES_MAX:
            while self._total_bytes > PAGE_BYTES_MAX * _TRIM_TO_FRACTION:
                self._total_bytes -= getsizeof(self.lines[excess].body)
                excess += 1
        return excess

    def clear(self) -> None:
        """Forget all lines."""
        self.lines, self._wrapped_rows, self.first_visible_row, self._total_bytes = [], [], 0, 0

    def filtered_text(self) -> str:
        """Return all lines that pass the filter, to copy or to save."""
        lines = []
        for number in dict.fromkeys(number for number, _ in self._wrapped_rows):
            text = self.lines[number]
            parts = (text.timestamp if self.shows_timestamps else "", text.source_prefix, text.body)
            lines.append(" ".join(filter(None, parts)))
        return "\n".join(lines) + "\n" * bool(lines)

    def wrapped_rows(self, width: int) -> list[tuple[int, str]]:
        """Return the number of a line and the part of it that is shown, for every row."""
        if width != self._layout_width:
            self.lay_out(width)
        if self._shown_line_number is not None:
            self._last_match_row = bisect_left(self._wrapped_rows, (self._shown_line_number, ""))
            self.first_visible_row = self._last_match_row - self.height // 2
            self._shown_line_number = None
        last = max(0, len(self._wrapped_rows) - self.height)
        self.first_visible_row = (
            last if self.is_following else max(0, min(self.first_visible_row, last))
        )
        return self._wrapped_rows

    def lay_out(self, width: int) -> None:
        """Lay out all lines for a width."""
        self._layout_width, self._wrapped_rows = width, []
        self._lay_out_from(0)

    def _lay_out_from(self, first: int) -> None:
        for number, text in enumerate(self.lines[first:], start=first):
            if not self.filter_text or matches_filter(
                f"{text.source_prefix} {text.body}", self.filter_text
            ):
                width = self._layout_width - self.prefix_width(text)
                parts = wrap_at_width(text.body, width) if self.is_wrapped else [text.body]
                self._wrapped_rows += [(number, part) for part in parts]

    def prefix_width(self, text: TextLine) -> int:
        """Return how many columns stand before a line."""
        times = len(text.timestamp) + 1 if self.shows_timestamps and text.timestamp else 0
        return times + (self.source_prefix_width + 1 if self.source_prefix_width else 0)

    def set_filter(self, wanted: str) -> None:
        """Show only lines that have these words."""
        self.filter_text = wanted
        self.lay_out(self._layout_width)

    def scroll(self, rows: int) -> None:
        """Scroll by `rows`; reaching the end of a log resumes following it."""
        last = max(0, len(self._wrapped_rows) - self.height)
        self.first_visible_row = max(0, min(self.first_visible_row + rows, last))
        self.is_following = self.location.kind is PageKind.LOGS and self.first_visible_row == last

    def jump_to_match(self, step: int) -> bool:
        """Scroll to the next row with a match, or with -1 to the previous one."""
        wanted = self.search_text.lower()
        count = len(self._wrapped_rows)
        for passed in range(1, count + 1):
            row = (self._last_match_row + step * passed) % count
            number, part = self._wrapped_rows[row]
            matches = (wanted,) if wanted else self.lines[number].matches
            if any(match.lower() in part.lower() for match in matches):
                self._last_match_row = self.first_visible_row = row
                self.is_following = False
                return True
        return False
