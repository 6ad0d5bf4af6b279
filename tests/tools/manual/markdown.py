"""Writes Markdown tables."""

from __future__ import annotations

from collections.abc import Iterable, Sequence


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table; bars in cells are escaped."""
    lines = [head, ["---"] * len(head), *rows]
    return "".join(f"| {' | '.join(_cell(each) for each in line)} |\n" for line in lines)


def merge_rows(rows: Iterable[Sequence[str]]) -> list[tuple[str, ...]]:
    """Return one row for all rows that differ only in their first cell."""
    names: dict[tuple[str, ...], list[str]] = {}
    for name, *rest in rows:
        names.setdefault(tuple(rest), []).append(name)
    return [(", ".join(group), *rest) for rest, group in names.items()]


def _cell(text: str) -> str:
    return " ".join(text.replace("|", "\\|").split())
