"""Run a command in a running container."""

from __future__ import annotations

import argparse
import sys
from typing import TYPE_CHECKING

from dray.cli.command_line.targets import add_project_flags, parse_target
from dray.cli.context import Context
from dray.cli.exit_status import UsageError

if TYPE_CHECKING:
    from dray.views import ExecStart


EXAMPLES = {
    "dray exec shop/web sh": "open a shell in a replica of web",
    "dray exec -T shop/db pg_dump -U postgres shop > shop.sql": "save a command's output",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_project_flags(parser)
    parser.add_argument("-u", "--user", default="", help="user that runs it")
    parser.add_argument("-w", "--workdir", default="", metavar="DIR", help="working directory")
    parser.add_argument(
        "-e",
        "--env",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="set an environment variable",
    )
    parser.add_argument(
        "-T",
        "--no-tty",
        action="store_true",
        help="do not allocate a terminal (default: allocate one if standard input is one)",
    )
    for flags in (("-i", "--interactive"), ("-t", "--tty")):
        parser.add_argument(*flags, action="store_true", help="no effect: this is the default")
    parser.add_argument(
        "--index", type=int, default=0, metavar="N", help="the replica to use, like SERVICE.N"
    )
    parser.add_argument("--privileged", action="store_true", help="run it privileged")
    parser.add_argument(
        "target", metavar="[PROJECT/]SERVICE[.SLOT]", help="the service, or one of its replicas"
    )
    parser.add_argument(
        "command",
        nargs=argparse.REMAINDER,
        metavar="COMMAND …",
        help="the command and its arguments",
    )


def run(args: argparse.Namespace, context: Context) -> int:
    """Run the command attached to this terminal, and return its exit status."""
    if not args.command:
        raise UsageError("no command was given", hint="dray exec SERVICE COMMAND …")
    has_tty = not args.no_tty and sys.stdin.isatty() and sys.stdout.isatty()
    from dray.cli.console.terminal import run_attached

    start = _build_exec_request(args, context, has_tty)
    return context.call(lambda client: run_attached(client, start))


def _build_exec_request(args: argparse.Namespace, context: Context, has_tty: bool) -> ExecStart:
    from dray.cli.console.terminal import terminal_size
    from dray.views import ExecStart, TaskTarget

    slot = f".{args.index}" if args.index else ""
    name = parse_target(f"{args.target}{slot}", args, context)
    return ExecStart(
        TaskTarget(project=name.project, service=name.service, slot=name.slot),
        tuple(args.command),
        user=args.user,
        working_dir=args.workdir,
        environment=tuple(args.env),
        tty=has_tty,
        stdin=True,
        privileged=args.privileged,
        size=terminal_size() if has_tty else None,
    )
