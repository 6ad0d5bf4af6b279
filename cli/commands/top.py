"""Show live CPU and memory usage of nodes and tasks: unhealthy tasks first, then the busiest."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Final

from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import (
    add_project_flags,
    note_difference_for_scripts,
    select_listed_project,
)

if TYPE_CHECKING:
    from dray.client import Client


EXAMPLES = {"dray top -p shop --once": "print the resource usage of shop once"}

SNAPSHOT_LINES_MAX: Final = 1_000


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_project_flags(parser, default="all projects")
    parser.add_argument("--once", action="store_true", help="print it once and exit")


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Open the TUI on its usage page; print it once if the output is not a terminal."""
    import asyncio

    from dray.cli.commands.ui import is_terminal, run_tui

    project = select_listed_project(args, context)
    if not args.once and is_terminal():
        from dray.cli.dashboard.core.page_locations import PageKind

        return asyncio.run(run_tui(context, project, PageKind.USE))
    context.call(lambda client: _print_usage_snapshot(client, context, project))
    note_difference_for_scripts(context, "this lists no processes; `dray exec SERVICE ps` does")
    return ExitCode.CONVERGED


async def _print_usage_snapshot(client: Client, context: Context, project: str) -> None:
    from dray.cli.terminal.top import render_top_screen
    from dray.cli.views.top_state import TopState
    from dray.utils.rich_console import EscapingConsole
    from dray.views import WatchKind

    state = TopState()
    async for reply in client.watch([WatchKind.NODE, WatchKind.TASK], project, with_usage=True):
        state.apply_changes(reply.changes, is_reset=reply.is_reset)
        if reply.is_complete:
            break
    console = EscapingConsole(context.out, no_color=not context.settings.is_color)
    console.print(render_top_screen(state, SNAPSHOT_LINES_MAX, context.unix_s()))
