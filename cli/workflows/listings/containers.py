"""Fetches the containers of a project, and prints them for `dray compose ps`."""

from __future__ import annotations

import argparse
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Final

from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import get_declared_services, parse_services
from dray.cli.views.compose.containers import (
    PS_HEADINGS,
    PS_TABLE,
    Container,
    build_ps_row,
    list_containers,
)
from dray.cli.views.compose.formats import format_rows
from dray.cli.workflows.services.selection import list_pre_start_steps
from dray.errors import NotFound

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client

_NODE_NAMES_SHOWN_MAX: Final = 5
_ACTIVE_STATES: Final = ("running", "paused", "restarting", "unknown")


def select_project(args: argparse.Namespace, context: Context) -> tuple[str, list[str]]:
    """Return the project and the named services.

    Raises:
        NotFound: The Compose file has named the project, and lacks one of the services.
    """
    project, names = parse_services(args.services, args, context)
    declared = get_declared_services(args)
    if declared and (unknown := [name for name in names if name not in declared]):
        raise NotFound(f"no such service: {unknown[0]}")
    return project, names


async def fetch_containers(
    client: Client, project: str, services: Collection[str] = (), *, with_usage: bool = False
) -> list[Container]:
    """Return the containers of some services, or of all; none if the project is not deployed."""
    from dray.utils.concurrency import run_both

    try:
        listed, tasks = await run_both(
            client.list_services(project),
            client.list_tasks(project, with_history=True, with_usage=with_usage),
        )
    except NotFound:
        return []
    steps = list_pre_start_steps(service.record.spec for service in listed.services)
    records = [item.record for item in listed.services if item.record.spec.name not in steps]
    containers = list_containers(records, tasks.tasks)
    return [item for item in containers if not services or item.service in services]


def select_active(containers: Iterable[Container]) -> list[Container]:
    """Return the replicas that Compose lists without `--all`."""
    return [item for item in containers if item.state in _ACTIVE_STATES and not item.is_one_off]


def warn_if_unknown(context: Context, containers: Iterable[Container]) -> None:
    """Name the nodes that do not report their containers."""
    if nodes := {
        item.task.node_name for item in containers if item.task and item.state == "unknown"
    }:
        from dray.views.text import join_truncated

        names = join_truncated(sorted(nodes), _NODE_NAMES_SHOWN_MAX)
        context.warn(f"warning: the state of containers on {names} is unknown; see `dray node ls`")


def print_lines(context: Context, lines: Iterable[str]) -> ExitCode:
    """Print a result."""
    context.out.writelines(f"{line}\n" for line in lines)
    context.out.flush()
    return ExitCode.CONVERGED


def print_containers(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run `dray compose ps`."""
    project, names = select_project(args, context)
    if not (names or args.with_orphans):
        from dray.cli.workflows.compose.deployed_comparison import load_local_project

        local = load_local_project(args, context, project)
        names = [spec.name for spec in local.project.services] if local else []
    containers = context.call(lambda client: fetch_containers(client, project, names))
    warn_if_unknown(context, containers)
    if args.status:
        containers = [item for item in containers if item.state in args.status]
    elif not args.all:
        containers = select_active(containers)
    if args.quiet:
        return print_lines(context, filter(None, (item.container_id for item in containers)))
    if args.lists_services:
        return print_lines(context, dict.fromkeys(item.service for item in containers) or [""])
    now_s = context.unix_s()
    rows = [build_ps_row(item, now_s, is_truncated=not args.no_trunc) for item in containers]
    return print_lines(context, format_rows(rows, args.template, PS_TABLE, PS_HEADINGS))
