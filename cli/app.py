"""Parses the command line and calls the verb that it names; the exit status says how it went.

Built on argparse, and each verb's module is imported only when it is called: start-up is what a
user feels. A fresh process that imports the parser took, best of 21 interleaved runs on two busy
cores: no parser 14 ms, argparse 37, click 8.5 164, typer 0.29 226, cyclopts 5.4 312. The budget of
`dray --help` is 50 ms; `benchmarks/cli_start.py` measures it.
"""

from __future__ import annotations

import argparse
import errno
import gc
import importlib
import io
import os
import re
import sys
from collections.abc import Mapping, Sequence
from types import ModuleType
from typing import Any, Final, NoReturn

from dray.cli.exit_status import ExitCode, UsageError, exit_code_of
from dray.errors import DrayError

__all__ = ["VERBS", "actions_of", "help_of", "main"]

# New objects before the collector of cycles looks: what a command makes is shown, and goes.
LOOK_AFTER: Final = 100_000
# Flags of `docker compose` that stand before its verb, with a value each.
BEFORE_VERB: Final = frozenset(
    {"-f", "--file", "-p", "--project-name", "--project-directory", "--profile", "--env-file"}
)
# Flags of this program itself, and whether each has a value; they stay where they are.
OWN: Final = {"--host": True, "--context": True, "--insecure": False}
HELP_COLUMNS_MIN: Final = 30
HELP_COLUMNS_DEFAULT: Final = 80  # of what is not a terminal
HELP_COLUMNS_MAX: Final = 100  # longer lines are hard to read

VERBS: Final[Mapping[str, str]] = {
    "up": "start a project, or update it from its Compose file",
    "watch": "run a project, and update it whenever its files change",
    "down": "stop and remove a project, or some of its services",
    "ls": "list projects",
    "ps": "list the tasks of services, and their state",
    "logs": "show the logs of services",
    "exec": "run a command in a running container",
    "cp": "copy files between a container and this machine",
    "port": "show the published ports of a service",
    "port-forward": "forward a port of this machine to a container",
    "jobs": "list jobs, with their last and next runs",
    "scale": "set the number of replicas of services",
    "stop": "stop services without removing them",
    "start": "start stopped services again",
    "restart": "replace all containers of services by new ones",
    "history": "list the kept revisions of a service",
    "diff": "show the differences between two revisions",
    "revert": "roll back a service, or the last up of a project",
    "promote": "continue a canary or blue-green update now",
    "explain": "explain why a service does not run as it should",
    "events": "list what happened in the cluster, and why",
    "status": "show the state of the cluster",
    "ui": "browse and manage the whole cluster on one screen",
    "top": "show CPU and memory use of nodes and tasks, live",
    "images": "list the images on the nodes",
    "volume": "list, copy, back up, restore, move or recover volumes",
    "system": "show disk use on the nodes, and remove what is unused",
    "node": "list and manage nodes, or run the node daemon",
    "dns": "show what a node's DNS answers, and why",
    "rebalance": "spread tasks evenly over nodes, or empty some nodes",
    "failover": "show or set how long a lost node is waited for",
    "cost": "show what projects cost, and which machines can go",
    "config": "check a Compose file, and print it in full",
    "schema": "print the JSON Schema of Compose files, for editors",
    "init": "create a cluster, starting with this machine",
    "join": "add this machine to a cluster",
    "secure": "add certificates to a cluster that has none",
    "backup": "save the state of the cluster to an encrypted file",
    "restore": "restore a cluster from a backup",
    "recover-quorum": "continue with this manager after most are lost",
    "readdress": "tell the cluster the new address of this machine",
    "leave": "remove this machine from its cluster",
    "scheduler": "run a scheduler on this machine",
    "run": "run a job now, or a command in a new container",
    "dev": "run a whole cluster on this machine, for development",
    "docker-api": "serve the Docker API of the whole cluster",
    "import": "move stacks from Docker Swarm to this cluster",
    "login": "log in to a cluster with a token",
    "context": "list clusters, and choose the one that commands use",
    "whoami": "show your user name, and what you may do",
    "token": "create tokens for machines and people to join with",
    "user": "add, change and remove users",
    "authority": "replace the authority that signs certificates",
    "secrets": "replace the key that encrypts the cluster's secrets",
    "ingress": "route host names to services, with HTTPS certificates",
    "completion": "print a completion script for a shell",
    "version": "show versions",
}
"""Every verb with its line in the help; the module of its name in `dray.cli.commands` does it."""


def main(
    arguments: Sequence[str] | None = None, environment: Mapping[str, str] | None = None
) -> int:
    """Run one command and return its exit status.

    Args:
        arguments: The command line after the program's name; None: that of the process.
        environment: The environment; None: that of the process.
    """
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            # A terminal without UTF-8 is no reason to fail; a file or another program gets all.
            encoding = None if stream.isatty() else "utf-8"
            stream.reconfigure(encoding=encoding, errors="replace")
    try:
        status = _run(sys.argv[1:] if arguments is None else arguments, environment)
        sys.stdout.flush()
    except DrayError as error:
        return _end(str(error), exit_code_of(error))
    except KeyboardInterrupt:
        return _end("interrupted", ExitCode.INTERRUPTED)
    except BrokenPipeError:
        return _discard_output(ExitCode.OUTPUT_CLOSED)
    except OSError as error:
        place = f"{error.filename}: " if error.filename else ""
        if error.errno == errno.ENOSPC and not place:
            place = "cannot write the output: "
        return _discard_output(_end(f"{place}{error.strerror}", ExitCode.REFUSED))
    return status


def _run(arguments: Sequence[str], environment: Mapping[str, str] | None) -> int:
    parser = _parser()
    parser.words = _meant(arguments)
    given, rest = parser.parse_known_args(parser.words)
    verb: str | None = given.verb
    if rest:
        _refuse_flags(verb or "", rest)
    if verb is None:
        parser.print_help()
        return ExitCode.USAGE
    module = _module(verb)
    from dray.cli.context import Context
    from dray.cli.settings import CliSettings

    if not hasattr(given, "settings"):  # a daemon knows best itself
        gc.set_threshold(LOOK_AFTER)
    settings = CliSettings.load(vars(given), environment)
    status: int = module.run(given, Context(settings, sys.stdout, sys.stderr))
    return status


def _meant(arguments: Sequence[str]) -> list[str]:
    """Return the arguments with what other programs take at the beginning: help and --version."""
    match list(arguments):
        case ["help", *rest]:
            return [*rest, "--help"]
        case ["--version" | "-v", *rest]:
            return ["version", *rest]
        case same:
            return _behind_verb(same)


def _behind_verb(arguments: list[str]) -> list[str]:
    """Return the arguments with flags that `docker compose` has before its verb put behind it."""
    at = 0
    own: list[str] = []
    moved: list[str] = []
    while at < len(arguments):
        name, equals, _ = arguments[at].partition("=")
        if name not in BEFORE_VERB and name not in OWN:
            break
        count = 2 if OWN.get(name, True) and not equals else 1
        first, *value = arguments[at : at + count]
        if name in OWN:
            own += [first, *value]
        else:  # behind some verbs -f is another
            moved += [f"--file{first[2:]}" if name == "-f" else first, *value]
        at += count
    if moved and at >= len(arguments):
        raise UsageError(f"no command after {' '.join(arguments)}", hint="see `dray --help`")
    verb, rest = arguments[at : at + 1], arguments[at + 1 :]
    if verb and verb[0].startswith("-") and verb[0] not in {"-h", "--help"}:
        _refuse_flags("", verb)
    if verb == ["convert"]:  # as Compose called it
        verb = ["config"]
    if verb in (["ls"], ["version"]):  # of no project: as for Compose the flags say nothing
        moved = []
    return [*own, *verb, *moved, *rest]


def _refuse_flags(verb: str, unknown: Sequence[str]) -> NoReturn:
    from dray.cli.command_line.compose_flags import hint_for

    raise UsageError(f"unrecognized arguments: {' '.join(unknown)}", hint=hint_for(verb, unknown))


def _end(text: str, status: ExitCode) -> ExitCode:
    """Say on standard error why the command ends, in one line and without a traceback."""
    try:
        from dray.cli.context import tell

        tell(text, sys.stderr)
    except BrokenPipeError:
        return ExitCode.OUTPUT_CLOSED
    return status


def _discard_output(status: ExitCode) -> ExitCode:
    """Let what is still unwritten go nowhere: the interpreter would fail on it at its end."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return status


def _module(verb: str) -> ModuleType:
    return importlib.import_module(f"dray.cli.commands.{verb.replace('-', '_')}")


def _help(prog: str) -> argparse.HelpFormatter:
    """Return a formatter as wide as the terminal; argparse's own way imports three archivers."""
    try:
        columns = os.get_terminal_size(sys.stdout.fileno()).columns
    except (OSError, ValueError):
        columns = HELP_COLUMNS_DEFAULT
    columns = min(max(columns, HELP_COLUMNS_MIN), HELP_COLUMNS_MAX)
    return argparse.HelpFormatter(prog, width=columns - 2, max_help_position=columns // 3)


class _Parser(argparse.ArgumentParser):
    """A parser whose mistakes are `UsageError`s, and which never guesses abbreviations.

    Attributes:
        takes_rest: Whether all arguments are handed on as they are, as `settings`: a daemon has a
            parser of its own.
        actions: Where its further words are added; None: it has none.
        words: The command line, for what is said of a command that is not there.
    """

    takes_rest = False
    words: Sequence[str] = ()
    actions: Any = None

    def __init__(self, **options: Any) -> None:
        super().__init__(allow_abbrev=False, formatter_class=_help, **options)

    def add_subparsers(self, **options: Any) -> Any:
        """Add the place of a further word, and keep which there are."""
        self.actions = super().add_subparsers(**options)
        return self.actions

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Parse, or hand everything on."""
        if self.takes_rest:
            return argparse.Namespace(settings=list(args)), []
        return super().parse_known_args(args, namespace)

    def error(self, message: str) -> NoReturn:
        """Raise what is wrong with the command line."""
        before, _, wrong = message.partition("argument COMMAND: invalid choice: ")
        if wrong and not before:
            self._refuse_command(
                re.split(r", maybe you meant | \(choose from ", wrong)[0].strip("'")
            )
        raise UsageError(message, hint=f"see `{self.prog} --help`")

    def _refuse_command(self, wrong: str) -> NoReturn:
        import difflib  # only here: it costs 5 ms

        from dray.cli.command_line.elsewhere import instead_of

        behind = self.words[self.words.index(wrong) + 1 :] if wrong in self.words else ()
        named, hint = instead_of(wrong, behind)
        if hint:
            raise UsageError(f"there is no command {named!r}", hint=hint)

        alike = difflib.get_close_matches(wrong, VERBS, n=2)
        meant = f"did you mean {' or '.join(alike)}? " if alike else ""
        raise UsageError(f"there is no command {wrong!r}", hint=f"{meant}see `{self.prog} --help`")


class _VerbParser(_Parser):
    """The parser of one verb, which gets its arguments when it is first used."""

    verb = ""

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Import the verb's module, let it add its arguments, and parse."""
        if self.verb:
            module, self.verb = _module(self.verb), ""
            self.description = module.__doc__
            _add_common(self)
            module.add_arguments(self)
        return super().parse_known_args(args, namespace)


class _ProgramParser(_Parser):
    """The parser of `dray`. It makes parsers only for the verbs named: all of them take 20 ms."""

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Add a parser for each argument that may be the verb, and parse."""
        for word in args:
            if word in VERBS and word not in self.actions.choices:
                self.actions.add_parser(word).verb = word
        return super().parse_known_args(args, namespace)

    def format_help(self) -> str:
        """Return the help, with a line for each verb."""
        shown = _Parser(
            usage=self.format_usage().removeprefix("usage: "),
            description="Run Compose projects on a cluster of machines.",
            epilog="`dray COMMAND --help` shows a command's own options.",
        )
        _add_common(shown)
        verbs = shown.add_argument_group("commands")
        for verb, text in VERBS.items():
            verbs.add_argument(verb, help=text)
        return shown.format_help()


def _parser() -> _Parser:
    parser = _ProgramParser(prog="dray")
    _add_common(parser)
    parser.set_defaults(verb=None)
    parser.add_subparsers(metavar="COMMAND", dest="verb", parser_class=_VerbParser)
    return parser


def help_of(verb: str) -> str:
    """Return the help of a verb."""
    return _whole(verb).format_help()


def actions_of(verb: str) -> dict[str, str]:
    """Return the actions of a verb such as `node`, each with its help; none of most verbs."""
    actions = _whole(verb).actions
    return {} if actions is None else {k: each.format_help() for k, each in actions.choices.items()}


def _whole(verb: str) -> _VerbParser:
    """Return the parser of a verb with all of its arguments."""
    parser = _VerbParser(prog=f"dray {verb}")
    module = _module(verb)
    _add_common(parser)
    module.add_arguments(parser)
    return parser


def _add_common(parser: argparse.ArgumentParser) -> None:
    """Add what every command takes, before the verb and after it."""
    parser.add_argument(
        "--host",
        metavar="HOST:PORT[,…]",
        default=argparse.SUPPRESS,
        help="schedulers to talk to; any of them will do (default: $DRAY_HOST, those of the "
        "context, or this machine's)",
    )
    parser.add_argument(
        "--context",
        metavar="NAME",
        default=argparse.SUPPRESS,
        help="cluster to use, one of `dray context ls` (default: $DRAY_CONTEXT, or the one in use)",
    )
    parser.add_argument(
        "--insecure",
        action="store_true",
        default=argparse.SUPPRESS,
        help="connect to other machines without TLS; whoever listens in can take over the cluster",
    )
