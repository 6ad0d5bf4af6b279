"""Run a job now, or run a command in a new container configured like a service.

Without a service name, it is the older spelling of `dray daemon`.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
from typing import TYPE_CHECKING, Final

from dray.cli.command_line.targets import add_project_flags, parse_target
from dray.cli.commands import daemon
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode, UsageError
from dray.errors import DrayError, NotFound

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import RunOptions


EXAMPLES = {
    "dray run shop/backup": "run the job backup now, and print its output",
    "dray run -it shop/web sh": "open a shell in a new container of web",
}

_KEEPALIVE_COMMAND: Final = ("sleep", "86400")  # keeps the container alive for an interactive exec
_SIGTERM_EXIT_STATUS: Final = 128 + 15  # as shells report it


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    daemon.add_arguments(parser)
    add_project_flags(parser)
    parser.add_argument(
        "-d",
        "--detach",
        action="store_true",
        help="print the name of the run, and do not wait for it",
    )
    parser.add_argument(
        "-e",
        "--env",
        action="append",
        default=[],
        metavar="NAME[=VALUE]",
        help="set an environment variable; without a value, copy it from here",
    )
    parser.add_argument("--entrypoint", metavar="COMMAND", help="replace the image's entry point")
    parser.add_argument("-u", "--user", default="", help="user to run it as")
    parser.add_argument("-w", "--workdir", default="", metavar="DIR", help="working directory")
    parser.add_argument("--name", default="", help="DNS name for the container")
    parser.add_argument(
        "--no-deps", action="store_true", help="do not wait for the services that it depends on"
    )
    for flags in (("-i", "--interactive"), ("-t", "--tty")):
        parser.add_argument(
            *flags, action="store_true", help="connect this terminal, or standard input"
        )
    parser.add_argument("-T", "--no-tty", action="store_true", help="no effect without -i or -t")
    parser.add_argument("--rm", action="store_true", help="no effect: this is the default")
    parser.add_argument("target", nargs="?", metavar="[PROJECT/]SERVICE", help="the job or service")
    parser.add_argument(
        "command",
        nargs=argparse.REMAINDER,
        metavar="COMMAND …",
        help="default: the command of the service",
    )


def run(args: argparse.Namespace, context: Context) -> int:
    """Run the job or command and return its exit status; without one, run the daemons."""
    import asyncio

    if not args.target:
        if args.detach or args.interactive or args.tty or args.env or args.entrypoint:
            raise UsageError("no service was given", hint="dray run -it SERVICE sh")
        return daemon.run(args, context)
    if args.command[:1] == ["--"]:
        del args.command[0]
    try:
        return asyncio.run(_run_service(args, context))
    except asyncio.CancelledError:
        return _SIGTERM_EXIT_STATUS


async def _run_service(args: argparse.Namespace, context: Context) -> int:
    import asyncio
    import signal

    from dray.cli.connection import open_client
    from dray.cli.job_output import JobRunFollower

    main = asyncio.current_task()
    assert main is not None
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:  # respect `nohup`
            asyncio.get_running_loop().add_signal_handler(number, main.cancel)
    name = parse_target(args.target, args, context, has_slot=False)
    is_inside = args.interactive or args.tty
    async with open_client(context) as client:
        options = _build_run_options(args, context, is_inside=is_inside)
        creating = asyncio.create_task(client.run_service(name.project, name.service, options))
        try:
            created = await asyncio.shield(creating)
            if args.detach:
                print(created.run, file=context.out)
                return ExitCode.CONVERGED
            followed = JobRunFollower(client, context, name.project, created.run)
            if is_inside and await followed.wait_until_running():
                return await _run_interactive(client, name.project, created.run, args)
            await followed.stream_until_finished()
        except asyncio.CancelledError:
            created = await creating  # or the run would continue with nobody knowing its name
            context.warn(f"stopping {created.run}")
            with contextlib.suppress(DrayError):  # already finished
                await client.stop_run(name.project, created.run)
            raise
        if followed.has_no_output and args.command and sys.stdin.isatty():
            context.warn("it wrote no output; -it connects this terminal")
        return await followed.fetch_exit_code(name.service, created.number)


async def _run_interactive(
    client: Client, project: str, name: str, args: argparse.Namespace
) -> int:
    """Exec the command, attached to this terminal, in a container that is kept alive for it."""
    from dray.cli.console.terminal import run_attached, terminal_size
    from dray.views import ExecStart, TaskTarget

    has_tty = not args.no_tty and sys.stdin.isatty() and sys.stdout.isatty()
    start = ExecStart(
        TaskTarget(project=project, service=name),
        tuple(_parse_entrypoint(args) + args.command),
        tty=has_tty,
        stdin=True,
        size=terminal_size() if has_tty else None,
    )
    try:
        return await run_attached(client, start)
    finally:
        with contextlib.suppress(NotFound):  # already stopped by someone else
            await client.stop_run(project, name)


def _build_run_options(
    args: argparse.Namespace, context: Context, *, is_inside: bool
) -> RunOptions:
    from dray.views import RunOptions

    environment = dict(context.settings.environment)
    command, entrypoint = tuple(args.command), tuple(_parse_entrypoint(args))
    if is_inside and not (command or entrypoint):
        raise UsageError("-i and -t need a command", hint="dray run -it SERVICE sh")
    if is_inside:
        command, entrypoint = ((), _KEEPALIVE_COMMAND) if entrypoint else (_KEEPALIVE_COMMAND, ())
    return RunOptions(
        command,
        entrypoint,
        tuple(
            variable if "=" in variable else f"{variable}={environment[variable]}"
            for variable in args.env
            if "=" in variable or variable in environment
        ),
        args.user,
        args.workdir,
        args.no_deps,
        args.name,
    )


def _parse_entrypoint(args: argparse.Namespace) -> list[str]:
    import shlex

    try:
        return shlex.split(args.entrypoint or "")
    except ValueError as error:
        raise UsageError(f"--entrypoint {args.entrypoint!r}: {error}") from error
