"""Renders the screen of `dray top`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dray.cli.views.tables import Table

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.table import Table as RichTable

    from dray.cli.views.top_state import TopState


_HEALTHY_STATES: Final = frozenset({"ready", "running", "completed"})
_TRANSITIONAL_STATES: Final = frozenset({"starting", "pending", "stopping"})


def render_top_screen(state: TopState, lines: int, now_s: float) -> RenderableType:
    """Render nodes and tasks in at most `lines` lines; `now_s` is the wall clock."""
    from rich.console import Group
    from rich.text import Text

    nodes, tasks = state.tables(lines, now_s)
    return Group(
        Text(state.status_summary_line(), style="bold", no_wrap=True, overflow="ellipsis"),
        Text(state.usage_summary_line(), no_wrap=True, overflow="ellipsis"),
        Text(),
        _to_single_line_table(nodes),
        Text(),
        _to_single_line_table(tasks),
    )


def _to_single_line_table(table: Table) -> RichTable:
    """Return a table that truncates cells, so that each row takes one line."""
    from rich.table import Table as RichTable
    from rich.text import Text

    rich_table = RichTable(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="bold cyan")
    for column in table.columns:
        name = f"{column} ▾" if column == "CPU" and table.columns[0] == "REPLICA" else column
        # Rich narrows the columns that may wrap first, which keeps the figures whole.
        may_shrink = column in ("CONDITION", "RESERVED")
        rich_table.add_column(name, no_wrap=not may_shrink, overflow="ellipsis")
    for row in table.rows:
        style = _style_for_state(row[1])
        rich_table.add_row(
            *(Text(cell, style if at == 1 else "", no_wrap=True) for at, cell in enumerate(row))
        )
    return rich_table


def _style_for_state(state: str) -> str:
    if state in _HEALTHY_STATES:
        return "green"
    return (
        "yellow"
        if state.partition(",")[0] in _HEALTHY_STATES | _TRANSITIONAL_STATES
        else "bold red"
    )
