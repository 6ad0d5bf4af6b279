"""Prints a command's result as a table, JSON or YAML."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, TextIO

from dray.cli.base.settings import OutputFormat
from dray.cli.views.tables import Table, View
from dray.utils.terminal_text import escape_controls, get_raw_stream, has_controls

if TYPE_CHECKING:
    from rich.table import Table as RichTable


# The width used for pipes, so that nothing is wrapped or cut for a program.
PIPED_OUTPUT_WIDTH: Final = 10_000
_DEFAULT_TERMINAL_WIDTH: Final = 80  # for a terminal that reports no size
_UNSTYLED_TERM_NAMES: Final = ("dumb", "unknown")
_EMPTY_ENVIRONMENT: Final[Mapping[str, str]] = {}
_INDENT: Final = "    "


def write_view(
    view: View,
    output_format: OutputFormat,
    stream: TextIO,
    *,
    is_color: bool = True,
    environment: Mapping[str, str] = _EMPTY_ENVIRONMENT,
) -> None:
    """Write a view.

    Args:
        environment: Its `TERM` and `COLUMNS` tell of a terminal.
    """
    if output_format is not OutputFormat.TABLE:
        write_json_or_yaml(view.to_json(), output_format, stream)
        return
    if not stream.isatty():
        write_table(view.table(), stream, None)
        return
    is_bold = is_color and environment.get("TERM") not in _UNSTYLED_TERM_NAMES
    width = _terminal_width(stream, environment.get("COLUMNS", ""))
    write_table(view.table(), stream, width, is_bold=is_bold)


def write_json_or_yaml(value: object, output_format: OutputFormat, stream: TextIO) -> None:
    """Write plain values as JSON or YAML, in the order they have."""
    if output_format is OutputFormat.JSON:
        stream.write(json.dumps(value, indent=2, ensure_ascii=False) + "\n")
        return
    import yaml

    dumper = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
    options: dict[str, Any] = {"Dumper": dumper, "sort_keys": False, "width": PIPED_OUTPUT_WIDTH}
    text = yaml.dump(value, allow_unicode=True, **options)
    # YAML reads escapes only in double quotes, which the dumper omits for some control characters.
    stream.write(yaml.dump(value, **options) if has_controls(text) else text)


def write_table(table: Table, stream: TextIO, width: int | None, *, is_bold: bool = False) -> None:
    """Write a table, wrapping cells that are too long instead of truncating them.

    rich is used only for wrapping: it takes as long to import as gRPC, and 1 s for 2,000 rows.

    Args:
        width: The terminal's width; None for a pipe, where each row keeps all its cells.
    """
    columns, *rows = (tuple(map(escape_controls, row)) for row in (table.columns, *table.rows))
    table = replace(table, columns=columns, rows=tuple(rows))  # first, since escapes take space
    lines = _format_table_lines(table) if width is None else _fit_table_to_width(table, width)
    if lines is None or _line_width(lines) > PIPED_OUTPUT_WIDTH:
        from dray.utils.rich_console import EscapingConsole

        colors = "auto" if is_bold else None
        console = EscapingConsole(stream, width=width or PIPED_OUTPUT_WIDTH, color_system=colors)
        console.print(to_rich_table(table))
        return
    if is_bold:
        lines[0] = f"\x1b[1m{lines[0]}\x1b[0m"
    get_raw_stream(stream).write("".join(f"{line}\n" for line in lines))


def _terminal_width(terminal: TextIO, override: str) -> int:
    """Return the terminal's width, unless a valid `COLUMNS` value overrides it."""
    if (
        override.isascii()
        and override.isdigit()
        and len(override) < len(str(PIPED_OUTPUT_WIDTH))
        and int(override)
    ):
        return int(override)
    try:
        return os.get_terminal_size(terminal.fileno()).columns or _DEFAULT_TERMINAL_WIDTH
    except (OSError, ValueError):  # not a terminal
        return _DEFAULT_TERMINAL_WIDTH


def _fit_table_to_width(table: Table, width: int) -> list[str] | None:
    """Return a table's lines for a terminal; None if cells have to be wrapped.

    A table that is too wide first moves its notes column below the rows, then drops optional
    columns one by one.
    """
    lines = _format_table_lines(table)
    if lines is not None and _line_width(lines) <= width:
        return lines
    if not table.has_notes_column:
        return None
    columns = list(range(len(table.columns) - 1))
    for name in ("", *table.optional_columns):
        columns = [index for index in columns if table.columns[index] != name]
        names = tuple(table.columns[index] for index in columns)
        lines = _format_table_lines(
            Table(names, tuple(tuple(row[index] for index in columns) for row in table.rows))
        )
        if lines is not None and _line_width(lines) <= width:
            break
    else:
        return None
    import textwrap

    output = [lines[0]]
    for line, row in zip(lines[1:], table.rows, strict=True):
        note = " ".join(row[-1].split())
        below = textwrap.wrap(note, width, initial_indent=_INDENT, subsequent_indent=_INDENT)
        output += [line, *below]
    return output


def _format_table_lines(table: Table) -> list[str] | None:
    """Lay a table out as `to_rich_table` would without wrapping; None if cells need rich."""
    rows = (table.columns, *table.rows)
    everything = "".join(map("".join, rows))
    if "\n" in everything or "\t" in everything:
        return None
    measure = len if everything.isascii() else _display_width
    widths = [max(map(measure, column)) for column in zip(*rows, strict=True)]
    if measure is len:
        return ["  ".join(map(str.ljust, row, widths)) for row in rows]
    return [
        "  ".join(
            [cell + " " * (width - measure(cell)) for cell, width in zip(row, widths, strict=True)]
        )
        for row in rows
    ]


def _line_width(lines: list[str]) -> int:
    """Return how many columns lines take; all of them have the same width."""
    return _display_width(lines[0])


def _display_width(text: str) -> int:
    """Return how many columns of a terminal a text takes."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def to_rich_table(table: Table) -> RichTable:
    """Return a table as rich draws it."""
    from rich.table import Table as RichTable
    from rich.text import Text

    drawn = RichTable(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="bold")
    for column in table.columns:
        drawn.add_column(column, overflow="fold")
    for row in table.rows:
        drawn.add_row(*(Text(cell) for cell in row))
    return drawn
