"""Implements `dray volume fork` and `dray revert --with-data`."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import math
from collections.abc import Callable, Iterable
from functools import partial

from dray.cli.base.connection import open_client
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.storage.cancel_operation import note_if_interrupted
from dray.client import Client, Write
from dray.errors import DrayError, FailedPrecondition, PeerMisbehaved, UsageError
from dray.units import format_duration
from dray.views import RevertProjectDataResponse


async def fork_volume(
    args: argparse.Namespace, context: Context, confirm: Callable[[str], None]
) -> ExitCode:
    """Fork a volume; `confirm` raises unless the user agrees that present data is replaced."""
    source_project, _, source_volume = args.volume.partition("/")
    project, _, volume = args.target.partition("/")
    if not (source_project and source_volume and project):
        raise UsageError(
            "name the source as PROJECT/VOLUME, and the destination as PROJECT[/VOLUME]",
            hint="see `dray volume ls`",
        )
    volume, source = volume or source_volume, (source_project, source_volume)
    name = f"{project}/{volume}"
    async with open_client(context) as client:
        planning = client.fork_volume(project, volume, Write(dry_run=True), source=source)
        [plan] = [reply async for reply in planning]
        if plan.previous_node:
            confirm(
                f"Replace {name} by a copy of {args.volume}? Its present data is kept on "
                f"{plan.previous_node}."
            )
        with note_if_interrupted(context, name):
            [result] = [reply async for reply in client.fork_volume(project, volume, source=source)]
    print(f"{name} on {result.node} is a copy of {args.volume} now", file=context.out)
    _print_kept(context, result.kept_volumes)
    if result.previous_node not in ("", result.node):
        print(f"its earlier data stays on {result.previous_node}", file=context.out)
    return ExitCode.CONVERGED


async def revert_with_data(
    client: Client,
    context: Context,
    project: str,
    confirm: Callable[[str], None],
    *,
    to_release: int | None = None,
    is_dry_run: bool = False,
) -> RevertProjectDataResponse:
    """Show what is reverted, ask, and return once the data is in place."""
    revert = partial(client.revert_project_data, project, to_release=to_release)
    [plan] = [reply async for reply in revert(Write(dry_run=True))]
    if to_release and plan.to_release != to_release:
        raise FailedPrecondition("the leader does not know releases yet", hint="see `dray upgrade`")
    names, age = ", ".join(plan.volumes), format_duration(math.ceil(plan.age_s))
    context.warn(f"the snapshot of {names} was taken {age} ago, before a `dray up`")
    if plan.unchanged_volumes:
        context.warn(f"not replicated, and so not reverted: {', '.join(plan.unchanged_volumes)}")
    if is_dry_run:
        return plan
    confirm(f"Stop the services of {names}, and set aside all that they have written since?")
    result, replies = None, revert(snapshot_id=plan.snapshot_id)
    next_step = (
        f"if `dray history` shows the revert, the cluster finishes it with its data (see `dray "
        f"volume ls -p {project}`); otherwise nothing was changed, and you can run it again"
    )
    try:
        async with contextlib.aclosing(replies):
            async for result in replies:
                if not result.is_finished:
                    context.warn("the revert is stored; waiting for tasks to stop")
    except asyncio.CancelledError:
        context.warn(f"stopped waiting; {next_step}")
        raise
    except DrayError as error:
        if error.retryable or not error.hint:
            error.hint = next_step
        raise
    if result is None or not result.is_finished:
        raise PeerMisbehaved("the leader sent no result", hint=next_step)
    context.warn(f"reverted the data of {names}")
    _print_kept(context, result.kept_volumes)
    return result


def _print_kept(context: Context, names: Iterable[str]) -> None:
    for name in names:
        context.warn(f"the replaced data is kept until `dray volume rm {name}`")
