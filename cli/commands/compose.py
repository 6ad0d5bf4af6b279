"""Run a command of `docker compose` with Compose's waiting, output and exit codes.

Scripts that were written for Compose keep working with it. The commands also take the flags of
dray's own commands of the same name.
"""

from __future__ import annotations

import argparse
import importlib
import io
from collections.abc import Callable
from dataclasses import replace
from typing import Final, TextIO, cast

from dray.cli.base.arguments import (
    add_compose_flags,
    add_template_flag,
    parse_duration_s,
    parse_past_time,
)
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.settings import OutputFormat
from dray.cli.base.targets import add_service_arguments
from dray.cli.parser.aliases import raise_unknown_arguments
from dray.cli.parser.builder import build_empty_parser, import_command
from dray.cli.parser.compose_syntax import parse_compose_words
from dray.errors import DrayError, UsageError
lazy from dray.cli.terminal.json_progress import JsonProgressStream, PlainProgressStream

EXAMPLES = {
    "dray compose -f prod.yaml up -d": "deploy, and return when the containers have started",
    "dray compose ps --format json": "list the containers with Compose's keys",
}

COMPOSE_VERSION: Final = "5.8.1"  # the release that `tests/differential` compares with
# Compose has no limit. This one outlasts slow starts, and still ends a wait for a missing node.
WAIT_TIMEOUT_S: Final = 1_800.0

# The commands that are dray's own, with the flags that `_adapt_flags` changes.
_SHARED_COMMANDS: Final = (
    *("build", "config", "cp", "create", "down", "exec", "kill", "logs", "port", "pull", "push"),
    *("restart", "rm", "run", "scale", "start", "stats", "stop", "up", "volumes", "wait", "watch"),
    *("pause", "unpause"),
)
# The functions in `dray.cli.workflows.listings` that print Compose's lists.
_LISTINGS: Final = {
    "events": ("events", "print_events"),
    "images": ("resources", "print_images"),
    "ls": ("resources", "print_projects"),
    "ps": ("containers", "print_containers"),
    "top": ("resources", "print_processes"),
}
_COMMANDS: Final = sorted((*_SHARED_COMMANDS, *_LISTINGS, "version"))
# Compose accepts these flags, which have no effect on BuildKit or on a cluster.
_IGNORED_SWITCHES: Final = {
    "build": ("--parallel", "--compress", "--force-rm", "--no-rm"),
    "up": ("--menu",),
    "watch": ("--prune",),
}
# These print only progress, which Compose writes to standard error.
_PROGRESS_COMMANDS: Final = frozenset(
    {"create", "down", "kill", "pause", "restart", "rm", "start", "stop", "unpause"}
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the flags that Compose takes before its command."""
    add_compose_flags(parser)
    for flag, metavar in (("--ansi", "WHEN"), ("--progress", "MODE")):
        text = "as before any command of dray" + ", or json" * (flag == "--progress")
        parser.add_argument(flag, metavar=metavar, default=argparse.SUPPRESS, help=text)
    parser.add_argument(
        "--dry-run",
        dest="is_dry_run",
        action="store_true",
        help="preview `up`, `create`, `scale` or `pull`; other commands refuse it",
    )
    parser.add_argument(
        "--all-resources", action="store_true", help="with `config`, keep unused resources"
    )
    parser.add_argument("--compatibility", action="store_true", help="no effect")
    parser.add_argument("--parallel", type=int, metavar="N", help="no effect")
    hidden = argparse.SUPPRESS  # Compose has deprecated these
    parser.add_argument("--verbose", action="store_true", help=hidden)
    parser.add_argument("-v", "--version", dest="asks_version", action="store_true", help=hidden)
    parser.add_argument("--workdir", dest="project_directory", default=hidden, help=hidden)
    parser.add_argument(
        "--no-ansi", dest="ansi", action="store_const", const="never", default=hidden, help=hidden
    )
    parser.add_argument("compose_verb", nargs="?", metavar="COMMAND", help=", ".join(_COMMANDS))
    parser.add_argument(
        "words", nargs=argparse.REMAINDER, metavar="ARGUMENT …", help="as for Compose"
    )


def run(args: argparse.Namespace, context: Context) -> int:
    """Run the command."""
    has_events = args.compose_verb not in ("exec", "logs", "run")
    if has_events and getattr(args, "progress", None) == "plain":
        context = replace(context, err=cast("TextIO", PlainProgressStream(context.err)))
    if not has_events or context.settings.progress != "json":
        return _run_with_exit_code(args, context)
    stream = JsonProgressStream(context.err)
    status = _run_with_exit_code(args, replace(context, err=cast("TextIO", stream)))
    stream.finish(status)
    return status


def _run_with_exit_code(args: argparse.Namespace, context: Context) -> int:
    """Run the command. As in Compose, every failure of its own has the exit code 1."""
    try:
        status = _run_command(args, context)
    except DrayError as error:
        context.warn(str(error))
        is_absent = error.context.get("missing") == "project"
        verbs = ("kill", "pause", "restart", "rm", "stop", "unpause")
        is_done = is_absent and args.compose_verb in verbs
        return ExitCode.CONVERGED if is_done else ExitCode.REFUSED
    is_own = isinstance(status, ExitCode)  # otherwise it is a container's
    return (
        ExitCode.REFUSED if is_own and ExitCode.REFUSED < status < ExitCode.INTERRUPTED else status
    )


def _run_command(args: argparse.Namespace, context: Context) -> int:
    default = "version" if args.asks_version else "help"
    verb = {"convert": "config", None: default}.get(args.compose_verb, args.compose_verb)
    if verb == "help":
        from dray.cli.parser.builder import build_parser

        build_parser().parse_args(["compose", "--help"])
    if verb not in _COMMANDS:
        from dray.cli.parser.foreign_command_hints import suggest_equivalent

        hint = suggest_equivalent(verb, ())[1] or "see `dray compose --help`"
        raise UsageError(f"there is no command {verb!r}", hint=hint)
    words = ["--dry-run", *args.words] if args.is_dry_run else args.words
    if unknown := parse_compose_words(build_command_parser(verb), words, args):
        raise_unknown_arguments(verb, unknown)
    args.is_compose = True
    form = getattr(args, "format", None)  # DRAY_FORMAT is for dray's own commands
    settings = replace(
        context.settings,
        output_format=OutputFormat(form) if form else None,
        progress=getattr(args, "progress", None) or context.settings.progress,
        is_color=context.is_color and not getattr(args, "no_color", False),
    )
    is_background = verb == "up" and (args.detach or args.wait or args.no_start)
    is_progress = not form and (is_background or verb in (*_PROGRESS_COMMANDS, "scale"))
    progress = io.StringIO() if settings.progress == "quiet" else context.err
    context = Context(settings, progress if is_progress else context.out, context.err)
    if verb in ("exec", "logs", "ps"):
        from dray.cli.workflows.takeover.local_commands import run_locally

        if (status := run_locally(verb, args, context)) is not None:
            return status
    return _find_function(verb)(args, context)


type _Command = Callable[[argparse.Namespace, Context], int]


def _find_function(verb: str) -> _Command:
    if verb in _LISTINGS:
        module, name = _LISTINGS[verb]
        listings = importlib.import_module(f"dray.cli.workflows.listings.{module}")
        return cast("_Command", getattr(listings, name))
    own = {
        "build": _build,
        "run": _run_service,
        "version": _print_version,
    }
    return own.get(verb) or cast("_Command", import_command(verb).run)


def build_command_parser(verb: str) -> argparse.ArgumentParser:
    """Return the parser of one of Compose's commands."""
    parser = build_empty_parser(f"dray compose {verb}")
    if verb == "version":
        parser.add_argument("-f", "--format", dest="template", choices=("pretty", "json"))
        parser.add_argument("--short", action="store_true", help="print only the number")
    elif verb in ("events", "images", "top"):  # dray's own commands are about the whole cluster
        add_service_arguments(parser)
        _adapt_flags(verb, parser)
    else:
        import_command(verb).add_arguments(parser)
        _adapt_flags(verb, parser)
    return parser


def _adapt_flags(verb: str, parser: argparse.ArgumentParser) -> None:
    """Give Compose's meaning to the flags that have another one in dray's own command."""
    if "--stop-timeout" in parser._option_string_actions:
        parser.add_argument(
            "--timeout",
            dest="stop_timeout",
            type=parse_duration_s,
            metavar="SECONDS",
            help="as -t",
        )
    parser.set_defaults(timeout=WAIT_TIMEOUT_S)
    for flag in _IGNORED_SWITCHES.get(verb, ()):
        parser.add_argument(flag, dest="is_ignored", action="store_true", help="no effect")
    match verb:
        case "build":
            parser.add_argument("--builder", metavar="NAME", help="as $BUILDX_BUILDER")
            parser.add_argument("-m", "--memory", metavar="BYTES", help="no effect")
            text = "as before the command"
            parser.add_argument("--progress", metavar="MODE", default=argparse.SUPPRESS, help=text)
        case "down":
            parser.add_argument("--volume", dest="volumes", action="store_true", help="as -v")
        case "run":
            for flag, name in (("-p", "publish"), ("--volumes", "volumes"), ("--labels", "labels")):
                text = f"as --{name.removesuffix('s')}"
                parser.add_argument(flag, dest=name, action="append", default=[], help=text)
            parser.set_defaults(may_be_port=False)
        case "events":
            parser.add_argument("--json", action="store_true", help="print JSON objects")
            for flag in ("--since", "--until"):
                text = f"{flag[2:]} this time: 10m (ago), 2026-01-31T15:04, or a Unix time"
                parser.add_argument(flag, type=parse_past_time, metavar="TIME", help=text)
        case "images" | "ls":
            parser.add_argument("--format", dest="template", choices=("table", "json"))
            parser.add_argument("-q", "--quiet", action="store_true", help="only ids or names")
        case "logs":
            parser.set_defaults(tail="all")
        case "ps":
            add_template_flag(parser)
            parser.add_argument("--no-trunc", action="store_true", help="abbreviate nothing")
            for flag, action, text in (
                ("--orphans", "store_true", "also list services that the file lacks (default)"),
                ("--orphans=false", "store_false", "leave those out"),
            ):
                parser.add_argument(flag, dest="with_orphans", action=action, help=text)
            parser.set_defaults(with_orphans=True)
            parser.epilog = None


def _build(args: argparse.Namespace, context: Context) -> int:
    args.quiet |= context.settings.progress == "quiet"
    if args.builder:
        environment = {**dict(context.settings.environment), "BUILDX_BUILDER": args.builder}
        settings = replace(context.settings, environment=tuple(environment.items()))
        context = Context(settings, context.out, context.err)
    status: int = import_command("build").run(args, context)
    return status


def _run_service(args: argparse.Namespace, context: Context) -> int:
    if not args.target:  # `dray run` would start the daemons
        raise UsageError("no service was given", hint="dray compose run SERVICE COMMAND …")
    status: int = import_command("run").run(args, context)
    return status


def _print_version(args: argparse.Namespace, context: Context) -> int:
    """Print the release whose meaning the commands have, where scripts look for it."""
    version = f"{COMPOSE_VERSION}-dray"
    text = f'{{"version":"v{version}"}}' if args.template == "json" else ""
    print(version if args.short else text or f"Docker Compose version v{version}", file=context.out)
    return ExitCode.CONVERGED
