"""Prints the changes of a write, the progress of the manager's wait for them, and its result."""

from __future__ import annotations

import argparse
import asyncio
from typing import TYPE_CHECKING

from dray.cli.base.arguments import reports_as_compose
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.settings import OutputFormat
from dray.cli.terminal.json_progress import report_service_steps
from dray.cli.terminal.progress import progress_display
from dray.cli.views.changes import ChangesView, change_summary_lines
from dray.deploy.waiting import find_error_type, select_timeout_s, wait_for_result
from dray.errors import DeployRolledBack, DeployTimedOut
from dray.utils.terminal_text import can_redraw, hides_progress
from dray.views import WaitGoal, WaitOutcome, WaitQuery, WaitResult, WriteKind
from dray.views.text import change_lines
lazy from dray.cli.workflows.diagnostics.output import print_failures

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client


async def report_changes_and_wait(
    client: Client,
    context: Context,
    args: argparse.Namespace,
    view: ChangesView,
    *,
    kind: WriteKind | None = None,
) -> ExitCode:
    """Print the changes of a write, and wait for them unless `--detach` is given.

    Args:
        args: The flags of `dray.cli.base.arguments.add_wait_flags`.
    """
    report_changes(context, args, view)
    return await wait_for_changes(client, context, args, view, select_goal(args), kind)


async def wait_for_changes(
    client: Client,
    context: Context,
    args: argparse.Namespace,
    view: ChangesView,
    goal: WaitGoal,
    kind: WriteKind | None,
) -> ExitCode:
    """Wait for the changes of a write, unless `--detach` is given."""
    if args.detach or not view.changes:
        return ExitCode.CONVERGED
    timeout_s = select_timeout_s(args.timeout)
    query = WaitQuery(view.project, tuple(view.changes), view.revision, goal, kind, timeout_s)
    return find_exit_code(await wait_and_report(client, context, query))


def report_changes(
    context: Context, args: argparse.Namespace, view: ChangesView, action: str = ""
) -> None:
    """Print the changes of a write, or for each service an action such as "stopping"."""
    report_service_steps(context.err, view.changes, action.capitalize())
    # On a terminal a block follows with every service.
    is_shown = context.out.isatty() and can_redraw(context.err) and not args.detach
    if context.settings.output_format not in (None, OutputFormat.TABLE):
        context.print_result(view)
    elif action:
        names = [] if is_shown else [change.service for change in view.changes]
        context.out.writelines(f"{view.project}/{name} {action}\n" for name in names)
    else:
        lines = change_summary_lines if is_shown else change_lines
        texts = lines(view.project, view.changes, show_values=getattr(args, "show_values", False))
        context.out.writelines(f"{line}\n" for line in texts)
    context.out.flush()


def select_goal(args: argparse.Namespace) -> WaitGoal:
    """Return what a command waits for; `dray compose` returns once containers have started."""
    if not reports_as_compose(args):
        return WaitGoal.CONVERGED
    return WaitGoal.HEALTHY if getattr(args, "wait", False) else WaitGoal.STARTED


def find_exit_code(result: WaitResult) -> ExitCode:
    """Return the exit status for a result."""
    codes: dict[object, ExitCode] = {
        None: ExitCode.CONVERGED,
        DeployRolledBack: ExitCode.ROLLED_BACK,
        DeployTimedOut: ExitCode.TIMED_OUT,
    }
    return codes.get(find_error_type(result), ExitCode.REFUSED)


async def wait_and_report(client: Client, context: Context, query: WaitQuery) -> WaitResult:
    """Show the progress of a wait, and print its result except for the addresses."""
    try:
        with progress_display(context) as show:
            result = await wait_for_result(client, query, show)
    except asyncio.CancelledError:
        command = f"dray ps -p {query.project}"
        context.warn(f"stopped waiting; the cluster continues: `{command}` shows the progress")
        raise
    for line in result.warnings:
        context.warn(f"warning: {line}")
    for line in (line for line in result.failed_hooks if line != result.message):
        context.warn(line)
    if result.outcome is not WaitOutcome.CONVERGED:
        _print_failure(context, result)
    return result


def _print_failure(context: Context, result: WaitResult) -> None:
    problems, commands = result.problems, {item.command: item.purpose for item in result.actions}
    known = {f"{problem.service}: {problem.cause}" for problem in problems}
    if problems and not hides_progress(context.err):
        known.update(result.logged_reasons)
    if not (problems and can_redraw(context.err)):  # a terminal's progress block shows them
        for line in (line for line in result.reasons if line not in known):
            context.warn(line)
    context.err.writelines(f"{line}\n" for line in (() if problems else result.log_tail))
    context.warn(result.message)
    if problems:
        is_named = result.outcome is not WaitOutcome.TIMED_OUT
        is_named &= problems[0].service == result.service
        print_failures(context, problems, commands, is_first_named=is_named)
    else:
        width = max(map(len, commands), default=0)
        for command, purpose in commands.items():
            print(f"    {command:<{width}}   {purpose}", file=context.err)
    context.err.writelines(f"{line}\n" for line in result.releases)
