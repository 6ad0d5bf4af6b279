"""Displays a rollout's progress: a live block on a terminal, plain lines otherwise."""

from __future__ import annotations

import contextlib
import math
import textwrap
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

from dray.cli.terminal.status_line import StatusLine
from dray.utils.terminal_text import can_redraw, escape_controls, escape_line, hides_progress

if TYPE_CHECKING:
    from rich.console import RenderableType

    from dray.cli.base.context import Context
    from dray.views import ServiceProgress, WaitResponse


PROGRESS_BAR_WIDTH: Final = 10
REDRAWS_PER_S: Final = 8
NOTE_LINES_MAX: Final = 2  # per service while live; the final frame shows all
TERMINAL_ROWS_RESERVED: Final = 4  # the footer, the "and N more" line, and two lines for the shell
_MARKS_BY_OUTCOME: Final = {
    "CONVERGED": ("✔", "green"),
    "PENDING": ("…", "cyan"),
    "ROLLED_BACK": ("↩", "red"),
}
_FAILURE_MARK: Final = ("✘", "red")
_INDENT: Final = "    "
_FOOTER: Final = "Ctrl-C stops waiting; the cluster continues"


@contextlib.contextmanager
def progress_display(context: Context) -> Iterator[Callable[[WaitResponse], None]]:
    """Yield the callback that receives every response of a wait.

    On a terminal each service has a line that is redrawn in place, with a failure or the reason for
    a long wait below, and the final frame stays. Otherwise the lines are written one by one.
    """
    rows: dict[str, ServiceProgress] = {}
    with StatusLine(context.err) as status, contextlib.ExitStack() as block:

        def show(response: WaitResponse) -> None:
            if hides_progress(context.err):
                return
            if can_redraw(context.err):
                is_first = bool(response.services) and not rows
                rows.update((row.service, row) for row in response.services)
                if is_first:
                    block.enter_context(_draw_progress_block(context, rows))
            else:
                context.err.writelines(f"{line}\n" for line in response.progress_lines)
            if response.activity:  # it comes when no service is pending
                block.close()
                status.show(response.activity)

        yield show


@contextlib.contextmanager
def _draw_progress_block(context: Context, rows: dict[str, ServiceProgress]) -> Iterator[None]:
    from rich.live import Live
    from rich.spinner import Spinner

    from dray.clock import SystemClock
    from dray.utils.rich_console import EscapingConsole

    console = EscapingConsole(context.err, no_color=not context.settings.is_color)
    clock, spinner = SystemClock(), Spinner("dots")
    started_s, is_final = clock.monotonic_s(), False

    def draw() -> RenderableType:
        elapsed_s = None if is_final else clock.monotonic_s() - started_s
        size = (console.width, console.height)
        statuses = sorted(rows.copy().values(), key=lambda row: row.service)  # on rich's thread
        return _render_progress_block(statuses, spinner, size, clock.unix_s(), elapsed_s)

    with Live(console=console, get_renderable=draw, refresh_per_second=REDRAWS_PER_S) as live:
        live.refresh()
        try:
            yield
        finally:
            is_final = True


def format_progress_cells(status: ServiceProgress, now_unix_s: float) -> tuple[str, str, str, str]:
    """Return a service's name, bar, count and text; `now_unix_s` is the wall clock."""
    share = status.ready_slots / status.desired_slots if status.desired_slots else 0.0
    filled = int(share * PROGRESS_BAR_WIDTH)  # full only when all are
    bar = "█" * filled + "░" * (PROGRESS_BAR_WIDTH - filled)
    text, separator, details = escape_line(status.summary).partition("; ")
    left_s = math.ceil(status.monitored_until_unix_s - now_unix_s)
    text += (f": {left_s} s left" if left_s > 0 else "") + separator + details
    return status.service, bar, f"{status.ready_slots}/{status.desired_slots}", text


def fit_to_screen(
    found: Sequence[ServiceProgress], columns: int, rows_max: int, note_lines_max: int
) -> tuple[list[tuple[ServiceProgress, list[str]]], int]:
    """Return the services that fit, each with its note lines, and how many are omitted.

    Converged services are omitted first.

    Args:
        found: All services, in order.
        rows_max: The available height.
        note_lines_max: The maximum number of note lines per service.
    """
    notes = {status.service: _wrap_problems(status, columns)[:note_lines_max] for status in found}
    shown: set[str] = set()
    rows = 0
    for status in sorted(found, key=lambda status: status.outcome.name == "CONVERGED"):
        rows += 1 + len(notes[status.service])
        if rows > rows_max and shown:
            break
        shown.add(status.service)
    kept = [(status, notes[status.service]) for status in found if status.service in shown]
    return kept, len(found) - len(kept)


def _wrap_problems(status: ServiceProgress, columns: int) -> list[str]:
    """Return a service's problems, wrapped to the width."""
    width = max(columns - 1, 2 * len(_INDENT))
    return [
        line
        for problem in status.problems
        for line in textwrap.wrap(
            escape_controls(problem),
            width,
            initial_indent=_INDENT,
            subsequent_indent=_INDENT + "  ",
        )
    ]


def _render_progress_block(
    statuses: Sequence[ServiceProgress],
    spinner: RenderableType,
    size: tuple[int, int],
    now_unix_s: float,
    elapsed_s: float | None,
) -> RenderableType:
    """Render the progress block; `elapsed_s` is None for the final frame."""
    from rich.table import Table
    from rich.text import Text

    columns, lines = size
    is_final = elapsed_s is None
    limit = len(statuses) + lines if is_final else NOTE_LINES_MAX
    kept, left_out = fit_to_screen(statuses, columns, max(1, lines - TERMINAL_ROWS_RESERVED), limit)
    parts = [format_progress_cells(status, now_unix_s) for status, _ in kept]
    widths = [max((len(part[column]) for part in parts), default=0) for column in range(3)]
    table = Table.grid(padding=(0, 1, 0, 0))
    table.add_column(width=1)
    table.add_column(no_wrap=True, overflow="ellipsis")
    for (status, notes), (service, bar, count, text) in zip(kept, parts, strict=True):
        symbol, style = _MARKS_BY_OUTCOME.get(status.outcome.name, _FAILURE_MARK)
        is_moving = status.outcome.name == "PENDING" and not is_final
        line = Text.assemble(
            (service.ljust(widths[0]), "bold"),
            ("  " + bar, style),
            f"  {count.ljust(widths[2])}  {text}",
        )
        table.add_row(spinner if is_moving else Text(symbol, style), line)
        for note in notes:
            table.add_row("", Text(note[2:], "yellow"))
    if left_out:
        table.add_row("", Text(f"and {left_out} more", "dim"))
    if elapsed_s is not None:
        table.add_row("", Text(f"{elapsed_s:.0f} s   {_FOOTER}", "dim"))
    return table
