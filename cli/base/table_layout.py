"""Lays a table out as lines: whole for a pipe, or fitted to a terminal's width.

rich is used only for the tables that fit in no other way: it takes as long to import as gRPC, and
1 s for 2,000 rows.
"""

from __future__ import annotations

import io
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from dray.cli.views.tables import Table

# The width used for pipes, so that nothing is wrapped or cut for a program.
PIPED_OUTPUT_WIDTH: Final = 10_000
SHORT_NOTE_WIDTH_MAX: Final = 24  # such notes stay in their column, at the cost of optional ones
WRAPPED_COLUMN_WIDTH_MIN: Final = 24
_GAP: Final = "  "
_INDENT: Final = "    "
_BOLD, _RED, _RESET = "\x1b[1m", "\x1b[31m", "\x1b[0m"


@dataclass(frozen=True, slots=True)
class _Layout:
    """A table with the width of each of its columns; methods take columns by their index."""

    table: Table
    widths: Sequence[int]
    is_styled: bool

    def measure(self, columns: Sequence[int]) -> int:
        """Return the width of columns side by side."""
        return sum(self.widths[index] + len(_GAP) for index in columns) - len(_GAP)

    def drop_optional(self, columns: Sequence[int], width: int) -> list[int]:
        """Return the required columns, and the most important optional ones that fit."""
        by_name = {self.table.columns[index]: index for index in columns}
        optional = [by_name[name] for name in self.table.optional_columns if name in by_name]
        kept = [index for index in columns if index not in optional]
        for index in reversed(optional):
            if self.measure([*kept, index]) <= width:
                kept.append(index)
        return sorted(kept)

    def draw(self, columns: Sequence[int], width: int, notes: int | None = None) -> list[str]:
        """Return the lines, with the last column wrapped, and the column `notes` below each row."""
        *padded, last = columns
        offset = self.measure(padded) + len(_GAP)
        lines: list[str] = []
        for number, row in enumerate((self.table.columns, *self.table.rows), start=-1):
            first, *rest = _wrap(row[last], width - offset)
            cells = [
                self._style(row[index], number, index)
                + " " * (self.widths[index] - _display_width(row[index]))
                for index in padded
            ]
            lines.append(_GAP.join((*cells, self._style(first, number, last))).rstrip(" "))
            lines += [" " * offset + part for part in rest]
            if notes is not None and number >= 0 and row[notes]:
                note = f"{self.table.columns[notes].lower()}: {row[notes]}"
                lines += [_INDENT + part for part in _wrap(note, width - len(_INDENT))]
        return lines

    def _style(self, text: str, row: int, column: int) -> str:
        is_red = self.is_styled and (row, self.table.columns[column]) in self.table.failing_cells
        return f"{_RED}{text}{_RESET}" if is_red and text else text


def format_for_pipe(table: Table) -> list[str]:
    """Return a table's lines with all columns, so that a script finds each one in its place."""
    columns = range(len(table.columns))
    layout = _Layout(table, _measure_columns(table), is_styled=False)
    if _has_line_breaks(table, columns) or layout.measure(columns) > PIPED_OUTPUT_WIDTH:
        return _draw_with_rich(table, columns, PIPED_OUTPUT_WIDTH)
    return layout.draw(columns, PIPED_OUTPUT_WIDTH)


def format_for_terminal(table: Table, width: int, *, is_styled: bool = False) -> list[str]:
    """Return a table's lines for a terminal; no text is truncated.

    Empty columns are left out. A table that is still too wide moves long notes below their rows,
    drops optional columns, and then wraps its cells.
    """
    if not table.rows and table.empty_text:
        return _wrap(table.empty_text, width)
    lines = _fit_to_width(_Layout(table, _measure_columns(table), is_styled), width)
    return [f"{_BOLD}{lines[0]}{_RESET}", *lines[1:]] if is_styled else lines


def _fit_to_width(layout: _Layout, width: int) -> list[str]:
    table = layout.table
    everything = range(len(table.columns))
    filled = [index for index in everything if any(row[index] for row in table.rows)]
    filled = filled or list(everything)
    last = everything[-1]
    has_notes = table.has_notes_column and bool(table.rows) and last in filled[1:]
    is_short = layout.widths[last] <= SHORT_NOTE_WIDTH_MAX
    columns = layout.drop_optional(filled, width) if is_short or not has_notes else filled
    notes = None
    if has_notes and (layout.measure(columns) > width or _has_line_breaks(table, [last])):
        columns, notes = layout.drop_optional(filled[:-1], width), last
    last_width_min = min(layout.widths[columns[-1]], WRAPPED_COLUMN_WIDTH_MIN)
    is_too_wide = layout.measure(columns[:-1]) + len(_GAP) + last_width_min > width
    if is_too_wide or _has_line_breaks(table, columns):
        return _draw_with_rich(table, columns if notes is None else [*columns, notes], width)
    return layout.draw(columns, width, notes)


def _measure_columns(table: Table) -> list[int]:
    columns = zip(table.columns, *table.rows, strict=True)
    return [max(map(_display_width, cells)) for cells in columns]


def _has_line_breaks(table: Table, columns: Sequence[int]) -> bool:
    text = "".join(row[index] for row in table.rows for index in columns)
    return "\n" in text or "\t" in text


def _wrap(text: str, width: int) -> list[str]:
    """Break a text between words; a word is broken only if it is wider than a line."""
    if _display_width(text) <= width and "\n" not in text and "\t" not in text:
        return [text]
    import textwrap

    # `textwrap` counts characters, some of which take two columns.
    length = max(1, width if _display_width(text) <= len(text) else width // 2)
    return textwrap.wrap(" ".join(text.split()), length, break_on_hyphens=False) or [""]


def _display_width(text: str) -> int:
    """Return how many columns of a terminal a text takes."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def _draw_with_rich(table: Table, columns: Sequence[int], width: int) -> list[str]:
    """Return the lines of a table in which any cell may wrap."""
    from rich.table import Table as RichTable
    from rich.text import Text

    from dray.utils.rich_console import EscapingConsole

    drawn = RichTable(box=None, pad_edge=False, padding=(0, 2, 0, 0))
    for index in columns:
        drawn.add_column(table.columns[index], overflow="fold")
    for row in table.rows:
        drawn.add_row(*(Text(row[index]) for index in columns))
    output = io.StringIO()
    EscapingConsole(output, width=width, color_system=None).print(drawn)
    return [line.rstrip(" ") for line in output.getvalue().removesuffix("\n").split("\n")]
