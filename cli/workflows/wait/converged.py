"""Shows the progress of a project's services until they converge or fail."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Collection
from typing import TYPE_CHECKING, Final

from dray.cli.base.arguments import reports_as_compose
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.settings import OutputFormat
from dray.cli.views.changes import ChangesView, change_summary_lines
from dray.deploy.rollout.progress import RolloutTracker, WaitOutcome
from dray.deploy.rollout.starts import StartTracker
from dray.deploy.waiting import (
    describe_failure,
    fetch_log_tails,
    list_failure_reasons,
    select_awaited_revisions,
    wait_with_timeout,
)
from dray.utils.terminal_text import can_redraw, hides_progress
from dray.views import ChangeKind
from dray.views.text import change_lines

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client


_STATUS_BY_OUTCOME: Final = {
    WaitOutcome.ROLLED_BACK: ExitCode.ROLLED_BACK,
    WaitOutcome.PENDING: ExitCode.TIMED_OUT,
}


async def report_changes_and_wait(
    client: Client,
    context: Context,
    args: argparse.Namespace,
    project: str,
    view: ChangesView,
    *,
    is_promotion: bool = False,
    is_scaling: bool = False,
    is_release: bool = False,
    action: str = "",
) -> ExitCode:
    """Print the changes of a write, and wait for them unless `--detach` is given.

    Args:
        args: The flags of `dray.cli.base.arguments.add_wait_flags`.
        project: The project whose services are waited for.
        is_promotion: The write promoted a canary update.
        is_scaling: The write only set replica counts.
        is_release: The write deployed a file, so `dray revert -p` undoes it.
        action: What the write does to each service, such as "stopping"; printed for its changes.
    """
    is_plain = context.settings.output_format not in (None, OutputFormat.TABLE)
    # On a terminal a block follows with every service.
    is_shown = context.out.isatty() and can_redraw(context.err) and not args.detach
    if is_plain:
        context.print_result(view)
    elif action:
        names = [] if is_shown else [change.service for change in view.changes]
        context.out.writelines(f"{project}/{name} {action}\n" for name in names)
    else:
        lines = change_summary_lines if is_shown else change_lines
        texts = lines(project, view.changes, show_values=getattr(args, "show_values", False))
        context.out.writelines(f"{line}\n" for line in texts)
    context.out.flush()
    wanted = select_awaited_revisions(view.changes)
    if args.detach or not wanted:
        return ExitCode.CONVERGED
    replaced = {change.service for change in view.changes if change.kind is ChangeKind.REPLACED}
    progress = RolloutTracker(
        wanted,
        is_promotion=is_promotion,
        is_scaling=is_scaling,
        starts=track_starts(args, replaced),
    )
    status = await wait_and_report_outcome(client, context, project, progress, args.timeout)
    if is_release and status is not ExitCode.CONVERGED:
        from dray.deploy.rollout.releases import describe_releases

        for line in describe_releases(project, view.changes, progress.services):
            print(line, file=context.err)
    return status


def track_starts(args: argparse.Namespace, replaced: Collection[str] = ()) -> StartTracker | None:
    """Return what ends the wait of `dray compose` once the containers have started."""
    if not reports_as_compose(args):
        return None
    return StartTracker(replaced, needs_health=getattr(args, "wait", False))


async def wait_and_report_outcome(
    client: Client, context: Context, project: str, progress: RolloutTracker, timeout_s: float
) -> ExitCode:
    """Show the progress of services until they converge, fail or time out."""
    from dray.cli.terminal.progress import progress_display

    try:
        with progress_display(context, progress) as show:
            outcome = await wait_with_timeout(client, project, progress, show, timeout_s)
        if outcome is WaitOutcome.CONVERGED:
            for line in progress.warning_lines():
                context.warn(f"warning: {line}")
            return ExitCode.CONVERGED
        from dray.cli.workflows.diagnostics.output import fetch_failures, print_failures

        blocked = progress.unconverged_services()
        problems = await fetch_failures(client, project, blocked)
        if not can_redraw(context.err):  # a terminal's progress block shows them
            diagnosed = {f"{problem.service}: {problem.cause}" for problem in problems}
            may_skip = bool(problems) and not hides_progress(context.err)
            for line in list_failure_reasons(progress, outcome):
                if line not in diagnosed and not (may_skip and progress.has_logged(line)):
                    context.warn(line)
        lines = [] if problems else await fetch_log_tails(client, project, blocked)
        context.err.writelines(f"{line}\n" for line in lines)
    except asyncio.CancelledError:
        context.warn(
            f"stopped waiting; the cluster continues: `dray ps -p {project}` shows the progress"
        )
        raise
    text, next_commands = describe_failure(outcome, f"{project}/{blocked[0]}", timeout_s)
    context.warn(text)
    if problems:
        is_named = outcome is not WaitOutcome.PENDING and problems[0].service == blocked[0]
        print_failures(context, problems, next_commands, is_first_named=is_named)
    else:
        width = max(map(len, next_commands))
        for command, when in next_commands.items():
            print(f"    {command:<{width}}   {when}", file=context.err)
    return _STATUS_BY_OUTCOME.get(outcome, ExitCode.REFUSED)
