"""Prints the containers of a project for `dray compose ps`."""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from typing import TYPE_CHECKING

from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import get_declared_services, parse_services
from dray.cli.views.compose.containers import (
    PS_HEADINGS,
    PS_TABLE,
    build_ps_row,
)
from dray.cli.views.compose.formats import format_rows
from dray.cli.workflows.services.containers import fetch_containers, select_active, warn_if_unknown
from dray.errors import NotFound

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.cli.views.compose.containers import Container
    from dray.client import Client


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

    async def fetch(client: Client) -> list[Container]:
        client.with_values = True  # Compose lists commands and labels
        return await fetch_containers(client, project, names)

    containers = context.call(fetch)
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
