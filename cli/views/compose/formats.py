"""Lays out rows, sizes and times as Docker's commands do, and applies their `--format`."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from dray.errors import UsageError

if TYPE_CHECKING:
    from dray.templates.functions import Value

Row: TypeAlias = Mapping[str, Any]

_FIELD: Final = re.compile(r"\{\{\.(\w+)\}\}")
_LABEL_CALL: Final = re.compile(r'\.Label(?=\s+["`])')  # the templates have no methods
_PAD_COLUMNS_MAX: Final = 1_000
# Up to how many seconds a duration is written in a unit, and the seconds of that unit.
_DURATION_UNITS: Final = (
    (60, 1, "seconds"),
    (3_600, 60, "minutes"),
    (48 * 3_600, 3_600, "hours"),
    (14 * 86_400, 86_400, "days"),
    (60 * 86_400, 7 * 86_400, "weeks"),
    (730 * 86_400, 30 * 86_400, "months"),
    (float("inf"), 365 * 86_400, "years"),
)
_SINGLE_UNITS: Final = {
    "0 seconds": "Less than a second",
    "1 seconds": "1 second",
    "1 minutes": "About a minute",
    "1 hours": "About an hour",
}


def format_duration(seconds: float) -> str:
    """Return a duration in Docker's words, such as "About an hour"."""
    unit_s, unit = next(entry[1:] for entry in _DURATION_UNITS if seconds < entry[0])
    text = f"{int(max(0.0, seconds) // unit_s)} {unit}"
    return _SINGLE_UNITS.get(text, text)


def format_size(size_bytes: float, *, is_binary: bool = False) -> str:
    """Return a size such as "4.26MB", or "1.125MiB" for memory."""
    base, digits = (1024, 4) if is_binary else (1000, 3)
    units = ["B", "KiB", "MiB", "GiB", "TiB"] if is_binary else ["B", "kB", "MB", "GB", "TB"]
    while size_bytes >= base and len(units) > 1:
        size_bytes, units = size_bytes / base, units[1:]
    return f"{size_bytes:.{digits}g}{units[0]}"


def align_columns(rows: Sequence[Sequence[str]], *, width_min: int, gap: int = 3) -> list[str]:
    """Return lines in which every cell but the last is padded to the width of its column."""
    widths: dict[int, int] = {}
    for row in rows:
        for index, cell in enumerate(row[:-1]):
            widths[index] = max(widths.get(index, width_min), len(cell) + gap)
    return [
        "".join(cell.ljust(widths[index]) for index, cell in enumerate(row[:-1])) + row[-1]
        for row in rows
    ]


def dump_json(value: object) -> str:
    """Return JSON on one line, without spaces."""
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False)


def format_rows(rows: Sequence[Row], form: str, table: str, headings: Row) -> list[str]:
    """Return the lines for Docker's `--format`: table, json, TEMPLATE or table TEMPLATE.

    Args:
        table: The template of the default table, with tabs between its columns.
        headings: The heading of each field.

    Raises:
        UsageError: The template is invalid.
    """
    if form == "json":
        return [dump_json(dict(sorted(row.items()))) for row in rows]
    if form in ("", "table"):  # without the template engine, which takes 20 ms to import
        keys = _FIELD.findall(table)
        cells = [[str(row[key]) for key in keys] for row in (headings, *rows)]
        return align_columns(cells, width_min=10)
    template = form.removeprefix("table").strip(" ").replace(r"\t", "\t").replace(r"\n", "\n")
    if not form.startswith("table"):
        return _render(template, rows)
    lines = _render(template, [headings, *rows])
    return align_columns([line.split("\t") for line in lines], width_min=10)


class _StructList(dict[Any, Any]):
    """A list for `range` and `json`; the templates iterate only over maps."""

    def __init__(self, rows: Sequence[Row], structs: Sequence[Value]) -> None:
        super().__init__(enumerate(structs))
        self.rows = rows


def _render(text: str, rows: Sequence[Row]) -> list[str]:
    from dray.templates.errors import TemplateError
    from dray.templates.execute import render_template
    from dray.templates.functions import BUILTIN_FUNCTIONS, StructValue, format_value
    from dray.templates.syntax import parse

    def to_json(*values: Value) -> str:
        (value,) = _check_count(values, 1)
        if isinstance(value, _StructList):
            return dump_json(value.rows)
        return dump_json(dict(sorted(row.items())) if isinstance(value, StructValue) else value)

    def find_label(*values: Value) -> str:
        (name,) = _check_count(values, 1)
        pairs = (pair.partition("=") for pair in row.get("Labels", "").split(","))
        return next((value for key, _, value in pairs if key == name), "")

    def convert(value: Any) -> Value:
        if isinstance(value, list):
            return _StructList(value, [StructValue(**item) for item in value])
        return value if isinstance(value, str | int) else dump_json(value)

    def truncate(*values: Value) -> str:
        value, length = _check_count(values, 2)
        return format_value(value)[: _check_number(length)]

    def pad(*values: Value) -> str:
        value, before, after = _check_count(values, 3)
        shown = format_value(value)
        return shown and f"{' ' * _check_number(before)}{shown}{' ' * _check_number(after)}"

    def _check_count(values: Sequence[Value], count: int) -> Sequence[Value]:
        if len(values) != count:
            raise TemplateError(f"needs {count} arguments, not {len(values)}")
        return values

    def _check_number(value: Value) -> int:
        if not isinstance(value, int) or not 0 <= value <= _PAD_COLUMNS_MAX:
            raise TemplateError(f"needs a number from 0 to {_PAD_COLUMNS_MAX}")
        return value

    functions: dict[str, Any] = {"json": to_json, "truncate": truncate, "pad": pad}
    functions["label"] = find_label
    functions["lower"] = lambda *values: format_value(_check_count(values, 1)[0]).lower()
    functions["upper"] = lambda *values: format_value(_check_count(values, 1)[0]).upper()
    lines = []
    try:
        template = parse(_LABEL_CALL.sub("label", text), {*BUILTIN_FUNCTIONS, *functions})
        for row in rows:
            fields = {key: convert(value) for key, value in row.items()}
            lines.append(render_template(template, StructValue(**fields), functions))
    except TemplateError as error:
        raise UsageError(f"--format: {error.message}", hint=error.hint) from error
    return lines
