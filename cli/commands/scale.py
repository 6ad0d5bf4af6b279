"""Set the number of replicas of services, and start the stopped ones that they depend on.

Services that run keep their deployed settings. Those that are stopped or new are deployed from the
Compose file, unless you write PROJECT/SERVICE.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING

from dray.cli.base.arguments import (
    add_compose_flags,
    add_format_flag,
    add_wait_flags,
    reports_as_compose,
)
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import parse_target
from dray.errors import UsageError

if TYPE_CHECKING:
    from dray.client import Client
    from dray.model import ProjectSource
    from dray.views import Service

EXAMPLES = {"dray scale shop/web=5 shop/worker=2": "scale two services at once"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "scales", nargs="+", metavar="[PROJECT/]SERVICE=REPLICAS", help="the new replica counts"
    )
    add_compose_flags(parser)
    parser.add_argument(
        "--no-deps",
        action="store_true",
        help="do not start the services that they depend on",
    )
    parser.add_argument(
        "--dry-run", action="store_true", help="show what would change, without changing anything"
    )
    add_wait_flags(parser)
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> int:
    """Scale the services, and wait for them to converge."""
    from dray.cli.workflows.services.scaling import list_services_to_deploy

    project, replicas = _parse_replica_counts(args, context)
    deployed, source = context.call(partial(_fetch_deployed, project=project))
    names = list_services_to_deploy(args, context, replicas, deployed, source)
    others = {name: count for name, count in replicas.items() if name not in names}
    if names:
        from dray.cli.commands import up

        is_second = bool(others) and not context.is_table  # a script reads only one document
        status = up.run_with_defaults(
            args,
            Context(context.settings, context.err, context.err) if is_second else context,
            services=names,
            scales=[(name, replicas[name]) for name in names if name in replicas],
            no_deps=True,
            detach=args.detach or reports_as_compose(args),  # else that would follow the logs
        )
        if status or not others:
            return status
    return context.call(partial(_scale_services, args, context, project, others))


async def _fetch_deployed(
    client: Client, project: str
) -> tuple[dict[str, Service], ProjectSource | None]:
    from dray.cli.workflows.services.selection import fetch_services

    if not (deployed := await fetch_services(client, project)):
        return {}, None
    summary = (await client.get_project(project, with_environment=False)).project
    return deployed, summary.source if summary else None


async def _scale_services(
    args: argparse.Namespace,
    context: Context,
    project: str,
    replicas: Mapping[str, int],
    client: Client,
) -> ExitCode:
    from dray.cli.views.changes import ChangesView
    from dray.cli.workflows.services.selection import (
        fetch_services,
        find_dependencies,
        list_stopped_replicas,
    )
    from dray.cli.workflows.wait.converged import report_changes_and_wait
    from dray.client import Write
    from dray.views import WriteKind

    args.detach |= args.dry_run
    deployed = await fetch_services(client, project)
    for name in sorted(replicas.keys() & deployed.keys()):
        spec = deployed[name].record.spec
        if spec.task.container_name and spec.mode.replicas <= 1 < replicas[name]:
            context.warn(f"warning: the replicas of {name} share its container_name as a DNS name")
    if not args.no_deps:
        running = [name for name, count in replicas.items() if count]
        dependencies = find_dependencies(deployed, running)
        replicas = {**list_stopped_replicas(dependencies.values()), **replicas}
    write = Write(dry_run=args.dry_run)
    reply = await client.scale_services(project, replicas, write, stays_stopped=True)
    view = ChangesView(project, reply.revision, reply.services)
    status = await report_changes_and_wait(client, context, args, view, kind=WriteKind.SCALING)
    if args.dry_run:
        context.warn("this was a dry run; nothing was changed")
    return status


def _parse_replica_counts(args: argparse.Namespace, context: Context) -> tuple[str, dict[str, int]]:
    projects: set[str] = set()
    replicas: dict[str, int] = {}
    for text in args.scales:
        name, equals, number = text.partition("=")
        if not equals or not number.isdecimal() or len(number) > 9:
            raise UsageError(
                f"{text!r} has no valid number of replicas",
                hint="write SERVICE=REPLICAS, for example web=3",
            )
        target = parse_target(name, args, context, has_slot=False)
        projects.add(target.project)
        replicas[target.service] = int(number)
    if len(projects) > 1:
        raise UsageError(
            f"services of {len(projects)} projects at once", hint="scale one project at a time"
        )
    return projects.pop(), replicas
