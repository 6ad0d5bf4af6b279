"""Prints a command's result as a table, JSON or YAML."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final, TextIO
lazy import json

from dray.cli.base.settings import OutputFormat
from dray.cli.base.table_layout import PIPED_OUTPUT_WIDTH, format_for_pipe, format_for_terminal
from dray.cli.views.tables import Table, View
from dray.utils.terminal_text import escape_controls, get_raw_stream, has_controls

_DEFAULT_TERMINAL_WIDTH: Final = 80  # for a terminal that reports no size
_UNSTYLED_TERM_NAMES: Final = ("dumb", "unknown")
_EMPTY_ENVIRONMENT: Final[Mapping[str, str]] = {}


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
    width = terminal_width(stream, environment.get("COLUMNS", ""))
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
    """Write a table.

    Args:
        width: The terminal's width; None for a pipe, where each row keeps all its cells.
        is_bold: Whether the terminal gets bold headings and colours.
    """
    columns, *rows = (tuple(map(escape_controls, row)) for row in (table.columns, *table.rows))
    # First, since escapes take space.
    table = replace(
        table, columns=columns, rows=tuple(rows), empty_text=escape_controls(table.empty_text)
    )
    if width is None:
        lines = format_for_pipe(table)
    else:
        lines = format_for_terminal(table, width, is_styled=is_bold)
    get_raw_stream(stream).write("".join(f"{line}\n" for line in lines))


def terminal_width(terminal: TextIO, override: str) -> int:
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
    except OSError, ValueError:  # not a terminal
        return _DEFAULT_TERMINAL_WIDTH
