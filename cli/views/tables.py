"""Defines the `View` protocol for command output, and the `Table` that views produce.

A view has two forms: a table for people, and JSON values for programs. The keys of the JSON form
are stable across versions; the table may change.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol, Self


class Shortened(str):
    """A text with parts left out. The TUI and the dashboard show `whole` on request."""

    __slots__ = ("whole",)
    whole: str

    def __new__(cls, text: str, whole: str) -> Self:
        """Return `text`."""
        shortened = super().__new__(cls, text)
        shortened.whole = whole
        return shortened


def keep_whole(text: str, whole: str) -> str:
    """Return a text that remembers what it was shortened from, if it was."""
    return text if text == whole else Shortened(text, whole)


def get_whole(text: str) -> str:
    """Return a text with the parts that were left out."""
    return text.whole if isinstance(text, Shortened) else text


@dataclass(frozen=True, slots=True)
class Table:
    """Rows for people.

    Attributes:
        columns: Headings, in capitals.
        rows: Texts, one for each column.
        has_notes_column: Whether the last column is prose: on a narrow terminal it stands below its
            row.
        optional_columns: Columns that a narrow terminal goes without, the least important first.
        failing_cells: The cells that a terminal shows in red, by row number and heading.
        empty_text: What a terminal shows instead of headings without rows.
    """

    columns: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]
    has_notes_column: bool = False
    optional_columns: tuple[str, ...] = ()
    failing_cells: frozenset[tuple[int, str]] = frozenset()
    empty_text: str = ""

    def __post_init__(self) -> None:
        """Check that every row has every column."""
        assert all(len(row) == len(self.columns) for row in self.rows), self


class View(Protocol):
    """A command's result, printable as a table, JSON or YAML."""

    def table(self) -> Table:
        """Return the form for people."""
        ...

    def to_json(self) -> object:
        """Return the JSON form: dicts, lists, strings, numbers, booleans and None."""
        ...
