"""List the releases of a project, or the revisions of a service."""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import add_project_flags, parse_target, resolve_project

EXAMPLES = {
    "dray history -p shop": "see who deployed each release, from which commit, and which failed",
    "dray history shop/web": "see the revisions of one service",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "service", nargs="?", metavar="[PROJECT/]SERVICE", help="default: the whole project"
    )
    add_project_flags(parser)
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Show the releases or the revisions, newest first."""
    return _show_releases(args, context) if args.service is None else _show_revisions(args, context)


def _show_releases(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.views.releases import ReleasesView

    project = resolve_project(args, context)
    reply = context.call(lambda client: client.list_releases(project))
    if reply.header.is_observed is False:
        context.warn("there is no leader, so the state of the newest release may be out of date")
    context.print_result(ReleasesView(project, reply.releases, context.unix_s()))
    return ExitCode.CONVERGED


def _show_revisions(args: argparse.Namespace, context: Context) -> ExitCode:
    import asyncio

    from dray.cli.views.lists import HistoryView

    name = parse_target(args.service, args, context, has_slot=False)
    listed, running, current = context.call(
        lambda client: asyncio.gather(
            client.list_revisions(name.project, name.service, with_image_check=True),
            client.list_tasks(name.project, [name.service]),
            client.get_service(name.project, name.service),
        )
    )
    rollout = current.service.rollout if current.service else None
    context.print_result(
        HistoryView(
            listed.revisions, context.unix_s(), running.tasks, rollout, listed.without_image
        )
    )
    return ExitCode.CONVERGED
