"""Run a job now, or run a command in a new container configured like a service.

SERVICE is read from the Compose file, and its dependencies are started. PROJECT/SERVICE runs the
deployed service.
"""

from __future__ import annotations

import argparse
from typing import Any, Final

from dray.cli.base.arguments import add_compose_flags, reports_as_compose
from dray.cli.base.context import Context
from dray.errors import InvalidRequest, UsageError

EXAMPLES = {
    "dray run shop/backup": "run the job backup now, and print its output",
    "dray run web ./manage.py migrate": "start the dependencies of web, then run a command",
    "dray run shop/web sh": "open a shell in a new container of the deployed web",
}

_SIGTERM_EXIT_STATUS: Final = 128 + 15  # as shells report it
_REPEATED_FLAGS: Final = (
    ("--env-from-file", "env_from_files", "FILE", "set the environment variables of a file"),
    ("-v --volume", "volumes", "SOURCE:TARGET[:ro]", "mount a volume, or a path of this host"),
    ("--publish", "publish", "PORT:TARGET", "publish a port"),
    ("-l --label", "labels", "NAME=VALUE", "label the container"),
    ("--cap-add", "cap_add", "NAME", "add a Linux capability"),
    ("--cap-drop", "cap_drop", "NAME", "drop a Linux capability"),
)
_SWITCHES: Final = {
    "-P --service-ports": "publish the ports of the service",
    "--use-aliases": "give it the DNS names of the service",
    "--no-deps": "neither start nor wait for the services that it depends on",
    "--no-recreate": "keep all deployed dependencies as they are, also stopped ones",
    "--build": "build the images first (default: those that the project lacks)",
    "--remove-orphans": "remove services that are not in the file",
    "-i --interactive": "connect standard input (default, except for a scheduled job)",
    "-t --tty": "allocate a terminal (default: if input and output are one)",
    "-T --no-tty": "do not allocate a terminal",
    "-q --quiet": "print neither builds nor the dependencies that are started",
    "--quiet-build": "print the output of a build only if it fails",
    "--quiet-pull": "no effect: this is the default",
    "--rm": "no effect: this is the default",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_compose_flags(parser, has_short_project=False)
    parser.add_argument(
        "-p",
        dest="may_be_port",
        action=_ProjectOrPort,
        metavar="NAME|PORTS",
        help="--project-name; with a colon, --publish",
    )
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
    for flags, dest, metavar, text in _REPEATED_FLAGS:
        parser.add_argument(
            *flags.split(), dest=dest, action="append", default=[], metavar=metavar, help=text
        )
    for flags, text in _SWITCHES.items():
        parser.add_argument(*flags.split(), action="store_true", help=text)
    parser.add_argument(
        "--interactive=false",
        dest="no_stdin",
        action="store_true",
        help="leave standard input unread",
    )
    for flag, dest in (("-i=false", "no_stdin"), ("--tty=false", "no_tty"), ("--no-TTY", "no_tty")):
        parser.add_argument(flag, dest=dest, action="store_true", help=argparse.SUPPRESS)
    parser.add_argument(
        "--pull",
        choices=("always", "missing", "never", "policy"),
        default="policy",
        metavar="always|missing|never",
        help="when to pull the image (default: as `pull_policy` says)",
    )
    parser.add_argument("target", nargs="?", metavar="[PROJECT/]SERVICE", help="the job or service")
    parser.add_argument(
        "command",
        nargs=argparse.REMAINDER,
        metavar="COMMAND …",
        help="default: the command of the service",
    )


def run(args: argparse.Namespace, context: Context) -> int:
    """Run the job or command and return its exit status."""
    import asyncio

    if not args.target:
        raise UsageError(
            "no service was given",
            hint="dray run -it SERVICE sh; `dray daemon` runs this node's daemons",
        )
    if args.command[:1] == ["--"]:
        del args.command[0]
    from dray.cli.workflows.compose.connection import Connection
    from dray.cli.workflows.run.options import build_run_options, parse_entrypoint
    from dray.cli.workflows.run.preparation import prepare_run
    from dray.cli.workflows.run.session import execute_run

    parse_entrypoint(args.entrypoint)  # before anything is deployed
    if args.publish and args.service_ports:
        raise InvalidRequest("--publish cannot be combined with --service-ports")
    if not all(label.find("=") > 0 for label in args.labels):
        raise InvalidRequest("a label has no name or no value", hint="write --label NAME=VALUE")
    if args.may_be_port:
        context.warn(f"warning: -p {args.project_name} names the project; a port needs --publish")
    try:
        with Connection(context) as connection:
            prepared = prepare_run(args, context, connection)
            options = build_run_options(args, context, prepared)
            return connection.call(
                lambda client: execute_run(
                    client,
                    context,
                    prepared,
                    options,
                    is_detached=args.detach,
                    is_compose=reports_as_compose(args),
                )
            )
    except asyncio.CancelledError:
        return _SIGTERM_EXIT_STATUS


class _ProjectOrPort(argparse.Action):
    """`-p`: a port as in Compose if it cannot be the project's name."""

    def __call__(
        self, _parser: object, args: argparse.Namespace, value: Any, _flag: object = None
    ) -> None:
        is_number = value.replace("-", "").isdecimal()
        if ":" in value or "/" in value or (is_number and args.project_name):
            args.publish = [*args.publish, value]
        else:
            args.project_name, args.may_be_port = value, is_number
