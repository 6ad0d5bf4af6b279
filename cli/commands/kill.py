"""Kill the containers of services, or send a signal to their main processes.

SIGTERM stops the services, as `dray stop` does. So does SIGKILL, but at once. After
any other signal, a container that exits is restarted by its policy. The command fails if a
container has an outdated copy of a file, which it would reload.
"""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Final

from dray.cli.base.arguments import add_timeout_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_service_arguments, parse_services

if TYPE_CHECKING:
    from dray.client import Client

EXAMPLES = {"dray kill -s HUP shop/nginx": "have nginx reload its configuration"}

# The numbers are those of Linux, whichever system runs the command.
_GRACE_S_BY_STOP_SIGNAL: Final = {"KILL": 0.0, "9": 0.0, "TERM": None, "15": None}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_service_arguments(parser)
    parser.add_argument(
        "-s", "--signal", default="SIGKILL", help="its name or number (default: SIGKILL)"
    )
    parser.add_argument(
        "--remove-orphans", action="store_true", help="include services that are not in the file"
    )
    parser.add_argument(
        "-y", "--yes", action="store_true", help="do not ask before a container's database is lost"
    )
    add_timeout_flag(parser, "how long to wait for the containers to stop")


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Send the signal; wait only if it stops the services."""
    import asyncio

    from dray.cli.workflows.services.stop import stop_services

    project, names = parse_services(args.services, args, context)
    if not args.signal:
        args.signal = "SIGKILL"
    if (signal := args.signal.upper().removeprefix("SIG")) not in _GRACE_S_BY_STOP_SIGNAL:
        return context.call(lambda client: _send_signal(client, args, context, project, names))
    args.detach, args.stop_timeout = False, _GRACE_S_BY_STOP_SIGNAL[signal]
    kills = args.stop_timeout == 0
    return asyncio.run(stop_services(args, context, project, names, is_command=True, kills=kills))


async def _send_signal(
    client: Client, args: argparse.Namespace, context: Context, project: str, names: list[str]
) -> ExitCode:
    from dray.cli.workflows.compose.edited_copies import warn_of_edited_copies
    from dray.cli.workflows.services.containers import fetch_containers, warn_if_unknown
    from dray.cli.workflows.services.main_process import ask_container
    from dray.cli.workflows.services.selection import fetch_selected
    from dray.views import ExecStart, TaskTarget

    selected = await fetch_selected(client, args, context, project, names)
    containers = await fetch_containers(client, project, selected) if selected else []
    warn_if_unknown(context, containers)
    running = [item for item in containers if item.state == "running"]
    specs = {item.record.spec.name: item.record.spec for item in running}.values()
    has_old_copies = await warn_of_edited_copies(client, context, args, project, specs)
    for container in running:
        assert container.task is not None
        target = TaskTarget(container.task.task_id, project)
        await ask_container(client, ExecStart(target, signal=args.signal))
        print(f"{container.name}: sent {args.signal}", file=context.out)
    if not running:
        context.warn("no container is running")
    is_missed = any(container.state == "unknown" for container in containers)
    return ExitCode.REFUSED if is_missed or has_old_copies else ExitCode.CONVERGED
