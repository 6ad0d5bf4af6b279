"""Waits for a project's services to converge or fail, by following a watch stream."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from dray.cli.exit_status import ExitCode
from dray.cli.rollout.progress import RolloutTracker, WaitOutcome
from dray.cli.settings import OutputFormat
from dray.cli.views.changes import ChangesView, change_lines, change_summary_lines
from dray.errors import Unavailable
from dray.views import (
    ChangeKind,
    WatchKind,
)

if TYPE_CHECKING:
    from dray.cli.context import Context
    from dray.client import Client

__all__ = ["report_changes_and_wait", "wait_and_report_outcome", "wait_for_outcome"]


async def report_changes_and_wait(
    client: Client,
    context: Context,
    args: argparse.Namespace,
    project: str,
    view: ChangesView,
    *,
    is_promotion: bool = False,
    is_scaling: bool = False,
) -> ExitCode:
    """Print the changes of a write, and wait for them unless `--detach` is given.

    Args:
        client: The cluster.
        context: Where to write.
        args: The flags of `dray.cli.command_line.arguments.add_wait_flags`.
        project: The project whose services are waited for.
        view: The changes.
        is_promotion: The write promoted a canary update.
        is_scaling: The write only set replica counts.
    """
    is_plain = context.settings.output_format not in (None, OutputFormat.TABLE)
    if is_plain:
        context.print_result(view)
    else:
        # On a terminal a block follows with every service.
        is_shown = context.out.isatty() and context.err.isatty() and not args.detach
        lines = change_summary_lines if is_shown else change_lines
        context.out.writelines(f"{line}\n" for line in lines(project, view.changes))
        context.out.flush()
    wanted = {
        change.service: change.revision
        for change in view.changes
        if change.kind not in (ChangeKind.REMOVED, ChangeKind.KEPT)
    }
    if args.detach or not wanted:
        return ExitCode.CONVERGED
    progress = RolloutTracker(wanted, is_promotion=is_promotion, is_scaling=is_scaling)
    return await wait_and_report_outcome(client, context, project, progress, args.timeout)


async def wait_and_report_outcome(
    client: Client, context: Context, project: str, progress: RolloutTracker, timeout_s: float
) -> ExitCode:
    """Show the progress of services until they converge, fail or time out."""
    from dray.cli.console.progress import progress_display
    from dray.cli.wait.log_tails import fetch_log_tails

    outcome = WaitOutcome.PENDING
    try:
        with contextlib.suppress(TimeoutError):
            started_s = asyncio.get_running_loop().time()
            async with asyncio.timeout(timeout_s) as limit:
                with progress_display(context, progress) as show:

                    def on_progress(lines: list[str]) -> None:
                        show(lines)
                        limit.reschedule(started_s + timeout_s + progress.total_canary_pause_s())

                    outcome = await wait_for_outcome(client, project, progress, on_progress)
        if outcome is WaitOutcome.CONVERGED:
            for line in progress.warning_lines():
                context.warn(f"warning: {line}")
            return ExitCode.CONVERGED
        blocked = progress.unconverged_services()
        if not context.err.isatty():  # a terminal's progress block shows them
            is_rollout = outcome in (WaitOutcome.ROLLED_BACK, WaitOutcome.PAUSED)
            for line in (
                progress.rollout_failure_messages() if is_rollout else progress.problem_lines()
            ):
                context.warn(line)
        lines = await fetch_log_tails(client, project, blocked)
        context.err.writelines(f"{line}\n" for line in lines)
    except asyncio.CancelledError:
        context.warn(
            f"stopped waiting; the cluster continues: `dray ps -p {project}` shows the progress"
        )
        raise
    status, text, next_commands = _describe_failure(outcome, f"{project}/{blocked[0]}", timeout_s)
    context.warn(text)
    width = max(map(len, next_commands))
    for command, when in next_commands.items():
        print(f"    {command:<{width}}   {when}", file=context.err)
    return status


async def wait_for_outcome(
    client: Client, project: str, progress: RolloutTracker, show: Callable[[list[str]], None]
) -> WaitOutcome:
    """Watch a project until the awaited services have converged or failed."""
    # Tasks are far more numerous than services, so they are watched only when needed.
    for kinds in ([WatchKind.SERVICE], [WatchKind.SERVICE, WatchKind.TASK]):
        replies = client.watch(kinds, project, is_patient=True, with_environment=False)
        async with contextlib.aclosing(replies):
            async for reply in replies:
                if reply.is_reset:
                    progress.clear_state()
                show(progress.apply_changes(reply.changes, asyncio.get_running_loop().time()))
                if (outcome := progress.outcome()) is not WaitOutcome.PENDING:
                    return outcome
                if WatchKind.TASK not in kinds and progress.needs_task_states():
                    break
            else:
                break
    raise Unavailable("the cluster has stopped reporting on the project")


def _describe_failure(
    outcome: WaitOutcome, service: str, timeout_s: float
) -> tuple[ExitCode, str, Mapping[str, str]]:
    """Return the exit status, a message and next commands for an outcome other than success.

    Args:
        outcome: The outcome.
        service: The first service that did not converge, `PROJECT/SERVICE`.
        timeout_s: The timeout.

    Returns:
        The status, a sentence, and commands with what each is for.
    """
    retry = {"dray up": "once the cause is fixed"}
    match outcome:
        case WaitOutcome.FAILED:
            text = f"{service} has failed and is not restarted"
            return (
                ExitCode.REFUSED,
                text,
                {**retry, f"dray restart {service}": ("starts it again unchanged")},
            )
        case WaitOutcome.CRASH_LOOP:
            text = f"{service} is in a crash loop; the cluster keeps restarting it"
            return ExitCode.REFUSED, text, {f"dray explain {service}": "says why", **retry}
        case WaitOutcome.ROLLED_BACK:
            text = (
                f"rolled back: the new revision of {service} failed, and the previous one runs "
                "again"
            )
            return ExitCode.ROLLED_BACK, text, {**retry, f"dray history {service}": "lists both"}
        case WaitOutcome.PAUSED:
            text = f"the update of {service} has stopped after failures"
            return ExitCode.REFUSED, text, {**retry, f"dray revert {service}": "rolls it back"}
        case _:
            text = f"not done after {timeout_s:g} s; the cluster keeps trying"
            next_commands = {
                f"dray explain {service}": "says what is missing",
                f"dray logs {service}": "shows its output",
            }
            return ExitCode.TIMED_OUT, text, next_commands
