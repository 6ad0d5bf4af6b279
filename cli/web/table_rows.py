"""Turns the TUI's lists and the commands' tables into the rows that the `table` macro shows."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from dray.cli.dashboard.core.list_pages import Column, ListRow, matches_filter
from dray.cli.dashboard.core.styled_text import Tone
from dray.cli.views.tables import Table, get_whole

ROWS_MAX: Final = 200  # of one list; a filter finds the others
_RANK_BY_TONE: Final = {Tone.BAD: 0, Tone.WARNING: 1}
_CSS_BY_TONE: Final = {tone: "" if tone is Tone.PLAIN else f" {tone.name.lower()}" for tone in Tone}


class Cell(NamedTuple):
    """A cell or a heading: the title of its column, its CSS classes and its text."""

    title: str
    css: str
    text: str = ""


class Row(NamedTuple):
    """An object and its cells."""

    value: Any
    cells: Sequence[Cell]


class Listing(NamedTuple):
    """The first rows of a list, and the number of rows that match the filter."""

    headings: Sequence[Cell]
    rows: Sequence[Row]
    total: int

    @property
    def name_title(self) -> str:
        """The title of the first column, which names the objects."""
        return self.headings[0].title


def rank_tone(tone: Tone) -> int:
    """Return a sort key that puts failures first, then warnings."""
    return _RANK_BY_TONE.get(tone, len(_RANK_BY_TONE))


def _build_heading(title: str, *, is_number: bool = False, is_optional: bool = False) -> Cell:
    css = title.lower().replace(" ", "-") + " number" * is_number + " optional" * is_optional
    return Cell(title, css)


def list_objects(
    columns: Sequence[Column],
    entries: Sequence[ListRow],
    search: str,
    now_s: float,
    rows_max: int = ROWS_MAX,
) -> Listing:
    """Filter and limit a list of the TUI, without its empty columns.

    Unhealthy rows come first, so they are not cut off.
    """

    def rank(entry: ListRow) -> tuple[int, object]:
        return rank_tone(columns[1].cell_tone(entry)), columns[0].sort_key(entry)

    def build_row(entry: ListRow) -> Row:
        cells = [
            Cell(
                title, css + _CSS_BY_TONE[column.cell_tone(entry)], column.format_cell(entry, now_s)
            )
            for column, (title, css, _) in zip(columns, headings, strict=True)
        ]
        return Row(entry.value, cells)

    if search:
        texts = [column.format_cell for column in columns if not column.is_number]
        entries = [e for e in entries if matches_filter(" ".join(t(e, 0) for t in texts), search)]
    shown = sorted(entries, key=rank)[:rows_max]
    columns = [
        *columns[:2],  # the name and the state
        *(item for item in columns[2:] if any(item.format_cell(row, now_s) for row in shown)),
    ]
    headings = [
        _build_heading(
            column.title,
            is_number=column.is_number,
            is_optional=column.drop_priority > 6 and not column.is_kept_if_nonzero,
        )
        for column in columns
    ]
    return Listing(headings, list(map(build_row, shown)), len(entries))


def list_table(
    table: Table,
    values: Sequence[object],
    search: str = "",
    tones: tuple[str, Sequence[Tone]] = ("", ()),
) -> Listing:
    """Filter and limit a command's table, in its order and without its empty columns.

    Args:
        values: The object of each row.
        tones: The title of a column, and its tone in each row unless the table marks a failure.
    """
    assert len(values) == len(table.rows)
    texts = (" ".join(map(get_whole, row)) for row in table.rows)
    matching = [at for at, text in enumerate(texts) if matches_filter(text, search)]
    headings = {
        index: _build_heading(title, is_optional=title in table.optional_columns)
        for index, title in enumerate(table.columns)
        if index == 0 or any(row[index] for row in table.rows)
    }

    def choose_tone(at: int, title: str) -> Tone:
        if (at, title) in table.failing_cells:
            return Tone.BAD
        return tones[1][at] if title == tones[0] else Tone.PLAIN

    def build_row(at: int) -> Row:
        cells = [
            Cell(title, css + _CSS_BY_TONE[choose_tone(at, title)], table.rows[at][index])
            for index, (title, css, _) in headings.items()
        ]
        return Row(values[at], cells)

    return Listing([*headings.values()], list(map(build_row, matching[:ROWS_MAX])), len(matching))
