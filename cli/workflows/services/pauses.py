"""Has nodes pause or unpause the containers of services."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Final

from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import parse_services
from dray.cli.workflows.services.containers import fetch_containers, select_active, warn_if_unknown
from dray.cli.workflows.services.main_process import ask_container
from dray.cli.workflows.services.selection import fetch_selected
from dray.clock import SystemClock
from dray.errors import DrayError
from dray.utils.polling import poll
from dray.views import ExecStart, TaskTarget

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client

_REPORT_TIMEOUT_S: Final = 5.0
_POLL_INTERVAL_S: Final = 0.1


def set_paused(args: argparse.Namespace, context: Context, *, is_paused: bool) -> ExitCode:
    """Pause or unpause the selected containers; a failure of one does not hold up the others."""
    project, names = parse_services(args.services, args, context)
    return context.call(
        lambda client: _set_paused(client, args, context, project, names, is_paused=is_paused)
    )


async def _set_paused(
    client: Client,
    args: argparse.Namespace,
    context: Context,
    project: str,
    names: list[str],
    *,
    is_paused: bool,
) -> ExitCode:
    selected = await fetch_selected(client, args, context, project, names)
    active = select_active(await fetch_containers(client, project, selected)) if selected else []
    warn_if_unknown(context, active)
    if not active:
        context.warn("no container is running")
    changed = set()
    for container in (item for item in active if item.state != "unknown"):
        assert container.task is not None
        target = TaskTarget(container.task.task_id, project)
        try:
            if is_paused or container.state != "restarting":
                start = ExecStart(target, pauses=is_paused, unpauses=not is_paused)
                await ask_container(client, start)
        except DrayError as error:
            context.warn(f"{container.name}: {error.message}")
        else:
            changed.add(container.name)
            print(f"{container.name}: {'paused' if is_paused else 'unpaused'}", file=context.out)
    # The nodes have confirmed it. This only lets a `ps` that follows show it too.
    outdated = "running" if is_paused else "paused"
    async for _ in poll(SystemClock(), _POLL_INTERVAL_S, _REPORT_TIMEOUT_S):
        containers = await fetch_containers(client, project, selected)
        if not any(item.name in changed and item.state == outdated for item in containers):
            break
    return ExitCode.CONVERGED if len(changed) == len(active) else ExitCode.REFUSED
