"""Stops services and their runs, and waits until their containers have exited."""

from __future__ import annotations

import argparse
import contextlib
from dataclasses import replace
from typing import TYPE_CHECKING

from dray.cli.base.arguments import read_stop_grace_s
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import DrayError

if TYPE_CHECKING:
    from dray.client import Client


async def stop_services(
    args: argparse.Namespace,
    context: Context,
    project: str,
    names: list[str],
    *,
    is_command: bool = False,
    kills: bool = False,
) -> ExitCode:
    """Stop some services of a project, or all, and wait as `args` says.

    Args:
        is_command: It is `dray stop` itself, which may ask, and compares with the Compose file.
        kills: Send SIGKILL first, so that no hook runs.
    """
    from dray.cli.base.connection import open_client
    from dray.cli.workflows.compose.deployed_comparison import read_selection
    from dray.cli.workflows.compose.other_repository import confirm_repository
    from dray.cli.workflows.services.control import ServiceControl
    from dray.client import Write
    from dray.views import ServiceAction

    write = Write(stop_grace_s=read_stop_grace_s(args, context.warn))
    async with open_client(context) as client:
        control = ServiceControl(client, context, args, project, ServiceAction.STOP, names)
        control.accepts_data_loss = not is_command
        if is_command:
            await confirm_repository(client, args, context, project)
            control.selection, control.includes_orphans = await read_selection(
                args, context, project
            )
        if kills:
            preview = await control.send(replace(write, dry_run=True))
            changes = (*preview.services, *preview.awaited)
            await _kill_containers(client, project, [c.service for c in changes if c.revision])
        return await control.report_and_wait(await control.send(write))


async def _kill_containers(client: Client, project: str, names: list[str]) -> None:
    """Send SIGKILL to those containers that their nodes then leave stopped."""
    from dray.cli.workflows.services.containers import fetch_containers
    from dray.cli.workflows.services.main_process import ask_container
    from dray.views import ExecStart, TaskTarget

    for container in await fetch_containers(client, project, names) if names else ():
        spec, is_up = container.record.spec, container.state in ("running", "paused")
        is_kept = spec.keeps_containers and not (spec.dray.singleton or container.is_one_off)
        if container.task and is_up and is_kept:
            with contextlib.suppress(DrayError):  # the stop that follows reaches it too
                target = TaskTarget(container.task.task_id, project)
                await ask_container(client, ExecStart(target, signal="SIGKILL"))
