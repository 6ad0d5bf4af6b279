"""Holds the state of the TUI's list and text pages: content, filter, selection and scrolling."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from sys import getsizeof
from typing import TYPE_CHECKING, Final, NamedTuple

from dray.cli.ui.core.lists import (
    COLUMNS,
    ON_DEMAND_PAGES,
    Column,
    Entry,
    is_healthy,
    matches,
    page_entries,
    table_columns,
)
from dray.cli.ui.core.locations import PageKind, PageLocation
from dray.cli.ui.core.spans import Tone, sanitize, wrap_columns

if TYPE_CHECKING:
    from dray.cli.ui.core.cluster import ClusterObjects
    from dray.cli.ui.core.usage import Usage
    from dray.cli.views.tables import Table

__all__ = ["ListPage", "Page", "TextLine", "TextPage"]

LINES_MAX: Final = 20_000  # lines of one page; the oldest go first
BYTES_MAX: Final = 8 * 1024**2  # of all lines; a single one may have 64 KiB
_TRIM_TO_FRACTION: Final = 0.9  # trim below the limit, since trimming redoes the layout


class Page:
    """A page of the TUI.

    Attributes:
        place: Its kind and subject.
        wanted: The filter text; empty shows everything.
        height: The rows available to it.
        top: The first visible row.
        is_loading: Its content has not arrived yet.
        reload_count: Incremented to make the app reload its content.
        problem: Why its content could not be loaded; empty if nothing is wrong.
        remark: A notice about its content, such as missing nodes; may be empty.
    """

    def __init__(self, place: PageLocation) -> None:
        """Open a page, scrolled to the top."""
        self.place = place
        self.wanted = ""
        self.height = 1
        self.top = 0
        self.is_loading = place.kind in ON_DEMAND_PAGES or place.kind not in (
            *COLUMNS,
            PageKind.HELP,
        )
        self.reload_count = 0
        self.problem = ""
        self.remark = ""

    def move(self, rows: int) -> None:
        """Move down by `rows`, or up if it is negative."""
        raise NotImplementedError

    def narrow(self, wanted: str) -> None:
        """Set the filter."""
        raise NotImplementedError


class ListPage(Page):
    """A list of entries, one of them selected.

    Attributes:
        columns: Its columns.
        entries: Those that pass the filter, sorted.
        total: How many there are without the filter.
        at: Which one is selected.
        marked: Keys of those that are marked.
        sorted_by: Which column sorts them.
        is_reversed: From the last to the first.
        sizes: The widest cell that each column has had, by its number.
    """

    def __init__(self, place: PageLocation) -> None:
        """Start without entries."""
        super().__init__(place)
        self.columns: Sequence[Column] = COLUMNS.get(place.kind, ())
        self.entries: list[Entry] = []
        self.total = 0
        self.at = 0
        self.marked: set[str] = set()
        self.sorted_by = 3 if place.kind is PageKind.USE else 0
        self.is_reversed = False
        self.sizes: dict[int, int] = {}
        self._unfiltered_entries: list[Entry] = []

    @property
    def selected(self) -> Entry | None:
        """The selected entry; None: the list is empty."""
        return self.entries[self.at] if self.entries else None

    @property
    def chosen(self) -> list[Entry]:
        """The targets of a command: the marked entries, or else the selected one."""
        marked = [entry for entry in self._unfiltered_entries if entry.key in self.marked]
        return marked or ([self.selected] if self.selected else [])

    def learn(self, objects: ClusterObjects, use: dict[str, Usage]) -> None:
        """Update the entries from the cluster state, if this page lists that."""
        if self.place.kind in COLUMNS and self.place.kind not in ON_DEMAND_PAGES:
            self.show(page_entries(self.place, objects, use))

    def show(self, entries: list[Entry]) -> None:
        """Replace the entries; the selected one stays selected."""
        self._unfiltered_entries, self.total = entries, len(entries)
        self.is_loading = False
        if self.marked:
            self.marked &= {entry.key for entry in entries}
        self.arrange()

    def show_table(self, table: Table, keys: Iterable[str]) -> None:
        """List the rows of a table, each with its key."""
        self.columns = table_columns(table)
        self.show([Entry(key, row[0], row) for key, row in zip(keys, table.rows, strict=True)])

    def arrange(self) -> None:
        """Filter and sort again."""
        selected = self.selected
        entries = self._unfiltered_entries
        if self.wanted:
            texts = [column.text for column in self.columns if not column.is_number]
            entries = [
                entry
                for entry in entries
                if matches(" ".join([text(entry, 0.0) for text in texts]), self.wanted)
            ]
        if self.columns and (self.sorted_by or self.place.kind in COLUMNS):
            entries = sorted(entries, key=self.columns[self.sorted_by].order)
        if self.is_reversed:
            entries = entries[::-1]
        if self.place.kind is PageKind.USE:
            entries = sorted(entries, key=lambda entry: is_healthy(entry.value))
        self.entries = entries
        if selected is not None:
            self.select(selected.key)
        self.at = max(0, min(self.at, len(entries) - 1))

    def select(self, key: str) -> None:
        """Select an entry, if it is listed."""
        if self.at < len(self.entries) and self.entries[self.at].key == key:
            return
        for at, entry in enumerate(self.entries):
            if entry.key == key:
                self.at = at
                return

    def narrow(self, wanted: str) -> None:
        """Show only entries that have these words in a cell."""
        self.wanted = wanted
        self.arrange()

    def move(self, rows: int) -> None:
        """Select an entry further down, or up."""
        self.at = max(0, min(self.at + rows, len(self.entries) - 1))

    def sort(self, column: int) -> None:
        """Sort by a column; sorting by it again reverses the order."""
        self.is_reversed = column == self.sorted_by and not self.is_reversed
        self.sorted_by = column
        self.arrange()

    def mark_all(self) -> None:
        """Mark all entries that are listed; once more: none."""
        shown = {entry.key for entry in self.entries}
        self.marked = set() if shown <= self.marked else self.marked | shown

    def mark(self) -> None:
        """Mark the selected entry, or take its mark away, and go on to the next."""
        if self.selected is not None:
            self.marked ^= {self.selected.key}
            self.move(1)


class TextLine(NamedTuple):
    """A line of a text page, with an optional prefix such as its log source."""

    body: str
    head: str = ""
    time: str = ""
    tone: Tone = Tone.PLAIN


class TextPage(Page):
    """A page of text: logs, an explanation, or the help.

    Attributes:
        texts: The lines; either all have a prefix or none has.
        is_wrapped: Whether long lines are wrapped instead of truncated.
        has_times: Whether timestamps are shown.
        searched: The search text.
        is_following: Whether the view stays at the end.
        since: The log start time as typed; empty for the last lines.
    """

    def __init__(self, place: PageLocation) -> None:
        """Start without lines."""
        super().__init__(place)
        self.texts: list[TextLine] = []
        self.is_wrapped = True
        self.has_times = False
        self.searched = ""
        self.is_following = place.kind is PageKind.LOGS
        self.since = ""
        self.head_width = 0
        self._last_match_row = -1  # the row that was found last
        self._layout_width = 0
        self._total_bytes = 0  # of all lines
        self._wrapped_rows: list[tuple[int, str]] = []  # line and part of it, as they are laid out

    def add(self, texts: Iterable[TextLine]) -> None:
        """Add lines at the end."""
        self.is_loading = False
        first = len(self.texts)
        self.texts += [text._replace(body=sanitize(text.body)) for text in texts]
        self._total_bytes += sum(getsizeof(text.body) for text in self.texts[first:])
        widest = max((len(text.head) for text in self.texts[first:]), default=0)
        if excess := self._count_excess_lines():
            rows = bisect_left(self._wrapped_rows, (excess, ""))
            del self.texts[:excess]
            self.top = max(0, self.top - rows)
            self.lay_out(self._layout_width)
        elif widest > self.head_width:
            self.head_width = widest
            self.lay_out(self._layout_width)
        else:
            self._lay_out_from(first)

    def _count_excess_lines(self) -> int:
        """Return how many of the oldest lines have to go, and count the bytes of the others."""
        excess = 0
        if len(self.texts) > LINES_MAX:
            excess = len(self.texts) - int(LINES_MAX * _TRIM_TO_FRACTION)
            self._total_bytes -= sum(getsizeof(text.body) for text in self.texts[:excess])
        if self._total_bytes > BYTES_MAX:
            while self._total_bytes > BYTES_MAX * _TRIM_TO_FRACTION:
                self._total_bytes -= getsizeof(self.texts[excess].body)
                excess += 1
        return excess

    def clear(self) -> None:
        """Forget all lines."""
        self.texts, self._wrapped_rows, self.top, self._total_bytes = [], [], 0, 0

    def whole(self) -> str:
        """Return all lines that pass the filter, to copy or to save."""
        lines = []
        for number in dict.fromkeys(number for number, _ in self._wrapped_rows):
            text = self.texts[number]
            parts = (text.time if self.has_times else "", text.head, text.body)
            lines.append(" ".join(filter(None, parts)))
        return "\n".join(lines) + "\n" * bool(lines)

    def rows(self, width: int) -> list[tuple[int, str]]:
        """Return the number of a line and the part of it that is shown, for every row."""
        if width != self._layout_width:
            self.lay_out(width)
        last = max(0, len(self._wrapped_rows) - self.height)
        self.top = last if self.is_following else max(0, min(self.top, last))
        return self._wrapped_rows

    def lay_out(self, width: int) -> None:
        """Lay out all lines for a width."""
        self._layout_width, self._wrapped_rows = width, []
        self._lay_out_from(0)

    def _lay_out_from(self, first: int) -> None:
        for number, text in enumerate(self.texts[first:], start=first):
            if not self.wanted or matches(f"{text.head} {text.body}", self.wanted):
                width = self._layout_width - self.head_columns(text)
                parts = wrap_columns(text.body, width) if self.is_wrapped else [text.body]
                self._wrapped_rows += [(number, part) for part in parts]

    def head_columns(self, text: TextLine) -> int:
        """Return how many columns stand before a line."""
        times = len(text.time) + 1 if self.has_times and text.time else 0
        return times + (self.head_width + 1 if self.head_width else 0)

    def narrow(self, wanted: str) -> None:
        """Show only lines that have these words."""
        self.wanted = wanted
        self.lay_out(self._layout_width)

    def move(self, rows: int) -> None:
        """Scroll by `rows`; reaching the end of a log resumes following it."""
        last = max(0, len(self._wrapped_rows) - self.height)
        self.top = max(0, min(self.top + rows, last))
        self.is_following = self.place.kind is PageKind.LOGS and self.top == last

    def find(self, step: int) -> bool:
        """Scroll to the next row that has the search text, or with -1 to the previous one."""
        wanted = self.searched.lower()
        count = len(self._wrapped_rows)
        for passed in range(1, count + 1):
            row = (self._last_match_row + step * passed) % count
            if wanted in self._wrapped_rows[row][1].lower():
                self._last_match_row = self.top = row
                self.is_following = False
                return True
        return False
