"""Run a command in a running container.

It waits up to a minute for a container that is about to start or be replaced.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dray.cli.base.context import Context
from dray.cli.base.targets import (
    add_index_flag,
    add_project_flags,
    parse_replica,
    resolve_environment,
)
from dray.errors import FailedPrecondition, NotFound, UsageError

if TYPE_CHECKING:
    from dray.cli.base.targets import ServiceTarget
    from dray.client import Client
    from dray.views import ExecStart, TaskTarget


EXAMPLES = {
    "dray exec shop/web sh": "open a shell in a replica of web",
    "dray exec -T shop/db pg_dump -U postgres shop > shop.sql": "save a command's output",
}

DETACH_DELAY_S: Final = 1.0  # the engine reports a missing program only after the start
_NOT_EXECUTED_EXIT_CODES: Final = (126, 127)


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
        metavar="NAME[=VALUE]",
        help="set an environment variable; without a value, to the one it has here",
    )
    parser.add_argument(
        "-T",
        "--no-tty",
        "--no-TTY",
        action="store_true",
        help="do not allocate a terminal (default: allocate one if standard input is one)",
    )
    for flags in (("-i", "--interactive"), ("-t", "--tty")):
        parser.add_argument(*flags, action="store_true", help="no effect: this is the default")
    parser.add_argument(
        "--interactive=false",
        dest="has_stdin",
        action="store_false",
        help="do not read standard input",
    )
    parser.add_argument(
        "-d", "--detach", action="store_true", help="start it in the background, without its output"
    )
    add_index_flag(parser)
    parser.add_argument("--privileged", action="store_true", help="run it privileged")
    parser.add_argument(
        "target", metavar="[PROJECT/]SERVICE[.N]", help="the service, or one of its replicas"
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
    has_tty = not (args.no_tty or args.detach) and sys.stdin.isatty() and sys.stdout.isatty()
    from dray.cli.terminal.attach import run_attached

    name = parse_replica(args.target, args, context)
    start = _build_exec_request(args, context, has_tty and args.has_stdin)

    async def execute(client: Client) -> int:
        target = await _choose_container(client, context, name)
        pinned = replace(start, target=target)
        return await (_run_detached if args.detach else run_attached)(client, pinned)

    return context.call(execute)


async def _choose_container(client: Client, context: Context, name: ServiceTarget) -> TaskTarget:
    """Return a replica; if none runs, a one-off run of the service, as Compose does."""
    from dray.cli.workflows.services.one_offs import find_running_one_off
    from dray.cli.workflows.wait.started import wait_for_containers
    from dray.views import TaskTarget

    try:
        (target,) = await wait_for_containers(client, context, name)
    except NotFound:  # the scheduler reports it again, unless there is a run
        target = TaskTarget(None, name.project, name.service, name.slot)
    if target.task_id or name.slot:
        return target
    task = await find_running_one_off(client, name.project, name.service)
    return TaskTarget(task.task_id, name.project) if task else target


async def _run_detached(client: Client, start: ExecStart) -> int:
    """Start a command and disconnect; the engine lets it run on."""
    import asyncio

    async with client.exec(start) as session:
        last_output = b""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                async for output in session.output():
                    if output.started:
                        timeout.reschedule(asyncio.get_running_loop().time() + DETACH_DELAY_S)
                    last_output = output.stdout or output.stderr or last_output
                    if output.exit_code in _NOT_EXECUTED_EXIT_CODES:
                        reason = last_output.decode(errors="replace").strip()
                        raise FailedPrecondition(f"cannot run {start.command[0]}: {reason}")
    return 0


def _build_exec_request(args: argparse.Namespace, context: Context, has_tty: bool) -> ExecStart:
    from dray.cli.terminal.attach import terminal_size
    from dray.views import ExecStart, TaskTarget

    name = parse_replica(args.target, args, context)
    return ExecStart(
        TaskTarget(project=name.project, service=name.service, slot=name.slot),
        tuple(args.command),
        user=args.user,
        working_dir=args.workdir,
        environment=resolve_environment(args, context),
        tty=has_tty,
        stdin=args.has_stdin and not args.detach,
        privileged=args.privileged,
        size=terminal_size() if has_tty else None,
    )
