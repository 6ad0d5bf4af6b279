"""Remove the services whose containers are stopped or have exited. Named volumes stay."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from dray.cli.base.arguments import add_timeout_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_project_flags, parse_services

if TYPE_CHECKING:
    from dray.client import Client

EXAMPLES = {"dray rm -sf shop/worker": "stop worker and remove it, without asking"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "services",
        nargs="*",
        metavar="[PROJECT/]SERVICE",
        help="only these services (default: all)",
    )
    add_project_flags(parser, has_short_file=False)
    parser.add_argument("-f", "--force", action="store_true", help="do not ask")
    parser.add_argument("-s", "--stop", action="store_true", help="include services that run")
    parser.add_argument(
        "-v", "--volumes", action="store_true", help="also delete their anonymous volumes"
    )
    parser.add_argument("-a", "--all", action="store_true", help=argparse.SUPPRESS)  # no effect
    add_timeout_flag(parser, "how long to wait for the containers to stop")


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Ask, then remove the services, and wait until their containers are gone."""
    from dray.cli.terminal.confirm import ask_yes_no
    from dray.cli.workflows.compose.other_repository import confirm_repository

    project, names = parse_services(args.services, args, context)
    context.call(
        lambda client: confirm_repository(
            client, args, context, project, deletes_volumes=args.volumes
        )
    )
    names = context.call(lambda client: _select_removable(client, args, context, project, names))
    if not names:
        context.warn("no stopped containers")
        return ExitCode.CONVERGED
    if not (args.force or ask_yes_no(context, f"Remove {', '.join(names)}?")):
        context.warn("nothing was removed; -f removes without asking")
        return ExitCode.CONVERGED
    return context.call(lambda client: _remove(client, args, context, project, names))


async def _select_removable(
    client: Client, args: argparse.Namespace, context: Context, project: str, names: list[str]
) -> list[str]:
    from dray.cli.workflows.logs.stream import has_exited
    from dray.cli.workflows.services.selection import fetch_selected, fetch_services
    from dray.model import JOB_KINDS

    services = await fetch_selected(client, args, context, project, names)
    removable = {
        name: service.record.spec
        for name, service in services.items()
        if not (service.record.spec.dray.schedule or service.record.spec.dray.run)
        and (args.stop or has_exited(service))
    }
    jobs = {name for name, spec in removable.items() if spec.mode.kind in JOB_KINDS}
    # A job stays while a service that stays needs its result, also through another job.
    deployed = await fetch_services(client, project) if jobs else {}
    staying = [service.record.spec for name, service in deployed.items() if name not in removable]
    for spec in staying:  # it grows
        needed = jobs.intersection(removable, (other.service for other in spec.depends_on))
        staying += map(removable.pop, needed)
    return list(removable)


async def _remove(
    client: Client, args: argparse.Namespace, context: Context, project: str, names: list[str]
) -> ExitCode:
    from dray.cli.workflows.services.remove import finish_removal, wait_for_local_removal
    from dray.cli.workflows.storage.service_data import find_owner, find_volumes
    from dray.views import ServiceAction

    volumes = []
    if args.volumes:
        volumes = await find_volumes(client, project, lambda volume: find_owner(volume) in names)
    reply = await client.control_services(project, ServiceAction.REMOVE, names)
    if not (status := await finish_removal(client, context, project, reply, volumes, args.timeout)):
        await wait_for_local_removal(context, project, names)
    return status
