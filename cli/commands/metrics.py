"""Show the recorded CPU, memory, disk and requests of the last eight days, and what happened.

Without a subject, it summarizes each node and project. A value in parentheses is the highest
minute, and `-` means that nothing was recorded.
"""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import add_format_flag, parse_past_time
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import (
    NoProjectError,
    ServiceTarget,
    add_project_flags,
    are_declared,
    is_named_by_file,
    parse_target,
    resolve_project,
    select_listed_project,
)
from dray.errors import UsageError

EXAMPLES = {
    "dray metrics --since 24h": "compare all nodes and projects over the last day",
    "dray metrics shop/web --since 12h": "show a service over time, with releases and restarts",
    "dray metrics --node host2 --since 2026-01-31T02:00 --until 2026-01-31T04:00": (
        "show two hours of a node"
    ),
}

POINTS_DEFAULT = 30


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "service",
        nargs="?",
        default="",
        metavar="[PROJECT/]SERVICE",
        help="show this service, or the project of this name",
    )
    add_project_flags(parser, default="all projects")
    parser.add_argument("-n", "--node", default="", help="show this node")
    parser.add_argument("--route", default="", metavar="URL", help="show this route of the project")
    parser.add_argument(
        "--since",
        type=parse_past_time,
        metavar="TIME",
        help="since this time: 10m (ago), 02:30, 2026-01-31T15:04, or a Unix time (default: 1h)",
    )
    parser.add_argument(
        "--until",
        type=parse_past_time,
        metavar="TIME",
        help="until this time, written as for --since (default: now)",
    )
    parser.add_argument(
        "--points",
        type=int,
        default=POINTS_DEFAULT,
        metavar="N",
        help=f"divide the range into at most N rows, 2 to 1500 (default: {POINTS_DEFAULT})",
    )
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Print the subject's series, a summary of each of its parts, and the marks."""
    from dray.cli.views.metrics import MetricsView

    if args.node and (args.service or args.route or args.project_name):
        raise UsageError("--node does not go with a project, service or route")
    if not 2 <= args.points <= 1_500:
        raise UsageError(f"--points takes 2 to 1500, not {args.points}")
    project = service = ""
    if args.service:
        target = _parse_subject(args.service, args, context)
        project, service = target.project, target.service
    elif not args.node:
        project = (resolve_project if args.route else select_listed_project)(args, context)
    response = context.call(
        lambda client: client.get_metrics(
            project,
            service,
            route=args.route if "://" in args.route or not args.route else f"https://{args.route}",
            node=args.node,
            since_unix_s=0.0 if args.since is None else max(1.0, args.since),
            until_unix_s=args.until or 0.0,
            points_max=args.points,
            with_parts=True,
        )
    )
    view = MetricsView(response)
    for number, section in enumerate(view.list_sections() if context.is_table else [view]):
        context.out.write("\n" if number else "")
        context.print_result(section)
    return ExitCode.CONVERGED


def _parse_subject(name: str, args: argparse.Namespace, context: Context) -> ServiceTarget:
    """A bare name is a project, unless one is selected or the Compose file has such a service."""
    try:
        target = parse_target(name, args, context, has_slot=False)
    except NoProjectError:
        return ServiceTarget(name)
    is_project = is_named_by_file(args) and not are_declared([name], args)
    return ServiceTarget(name) if is_project else target
