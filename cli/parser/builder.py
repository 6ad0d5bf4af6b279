"""Builds the argument parsers and help texts; a command's module is imported on first use."""

from __future__ import annotations

import argparse
import importlib
import os
import re
import sys
from collections.abc import Mapping, Sequence
from types import ModuleType
from typing import Any, Final, NoReturn

from dray.cli.parser.aliases import join_verb_words
from dray.cli.parser.tree import (
    PREFIXES,
    SHORT_HELP_GROUPS,
    VERB_HELP_GROUPS,
    VERBS,
    list_verbs_after,
)
from dray.errors import UsageError

EXAMPLES_HEADING: Final = "examples:"
HELP_COLUMNS_MIN: Final = 30
HELP_COLUMNS_DEFAULT: Final = 80  # when the output is not a terminal
HELP_COLUMNS_MAX: Final = 100  # longer lines are hard to read


def import_command(verb: str) -> ModuleType:
    """Import the module that implements a verb."""
    return importlib.import_module(f"dray.cli.commands.{verb.replace('-', '_').replace(' ', '.')}")


class _ParagraphHelpFormatter(argparse.HelpFormatter):
    """Keeps the paragraphs of a description, which argparse would join."""

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        fill = super()._fill_text
        return "\n\n".join(fill(paragraph, width, indent) for paragraph in text.split("\n\n"))


def _make_help_formatter(prog: str) -> argparse.HelpFormatter:
    """Return a formatter as wide as the terminal; argparse's default imports `shutil`."""
    try:
        columns = os.get_terminal_size(sys.stdout.fileno()).columns
    except OSError, ValueError:  # not a terminal
        columns = HELP_COLUMNS_DEFAULT
    columns = min(max(columns, HELP_COLUMNS_MIN), HELP_COLUMNS_MAX)
    return _ParagraphHelpFormatter(prog, width=columns - 2, max_help_position=columns // 3)


class _Parser(argparse.ArgumentParser):
    """A parser that raises `UsageError` and accepts no abbreviated flags.

    Attributes:
        passes_arguments_through: Whether all arguments are passed through as `settings`, for a
            daemon's own parser.
        actions: Its subparsers; None if it has none.
        command_line: The command line, for the hint about an unknown command.
    """

    passes_arguments_through = False
    command_line: Sequence[str] = ()
    actions: Any = None

    def __init__(self, **options: Any) -> None:
        options["color"] = False  # as in the parts of the help that argparse does not format
        super().__init__(allow_abbrev=False, formatter_class=_make_help_formatter, **options)

    def add_subparsers(self, **options: Any) -> Any:
        """Add subparsers, and remember them in `actions`."""
        self.actions = super().add_subparsers(prog=self.prog, **options)
        return self.actions

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Parse the arguments, or pass them all through."""
        if self.passes_arguments_through:
            return argparse.Namespace(settings=list(args)), []
        return super().parse_known_args(args, namespace)

    def error(self, message: str) -> NoReturn:
        """Raise a `UsageError` instead of exiting."""
        before, _, unknown_verb = message.partition("argument COMMAND: invalid choice: ")
        if unknown_verb and not before:
            self._raise_unknown_command(
                re.split(r", maybe you meant | \(choose from ", unknown_verb)[0].strip("'")
            )
        if self.prog == "dray export":  # Compose has that command with another meaning
            from dray.cli.parser.foreign_command_hints import suggest_equivalent

            raise UsageError(message, hint=suggest_equivalent("export", ())[1])
        raise UsageError(message, hint=f"see `{self.prog} --help`")

    def _raise_unknown_command(self, unknown_verb: str) -> NoReturn:
        import difflib  # only here: it costs 5 ms

        from dray.cli.parser.foreign_command_hints import suggest_equivalent

        following = (
            self.command_line[self.command_line.index(unknown_verb) + 1 :]
            if unknown_verb in self.command_line
            else ()
        )
        named, hint = suggest_equivalent(unknown_verb, following)
        if hint:
            raise UsageError(f"there is no command {named!r}", hint=hint)

        known = {name.split()[-1]: name for name in (*VERBS, *PREFIXES)}
        similar = [known[word] for word in difflib.get_close_matches(unknown_verb, known, n=2)]
        suggestion = f"did you mean {' or '.join(similar)}? " if similar else ""
        raise UsageError(
            f"there is no command {unknown_verb!r}", hint=f"{suggestion}see `{self.prog} --help`"
        )


class _VerbParser(_Parser):
    """The parser of one verb, which gets its arguments when it is first used."""

    verb = ""

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Import the verb's module, let it add its arguments, and parse."""
        if self.verb in PREFIXES:  # no verb follows, so this parser only prints help or an error
            _add_global_flags(self)
            actions = self.add_subparsers(metavar="ACTION")
            for word in list_verbs_after(self.verb):
                actions.add_parser(word).verb = f"{self.verb} {word}"
        elif self.verb:
            module, self.verb = import_command(self.verb), ""
            self.description = module.__doc__
            _add_global_flags(self)
            module.add_arguments(self)
        return super().parse_known_args(args, namespace)

    def format_help(self, formatter: argparse.HelpFormatter | None = None) -> str:
        """Return the help of a verb or of one of its actions, followed by its examples."""
        if self.verb in PREFIXES:
            return _format_command_list(
                self.prog,
                {self.verb: list_verbs_after(self.verb)},
                f"{PREFIXES[self.verb].capitalize()}.",
            )
        examples = format_examples(self.prog.removeprefix("dray "), indent="  ")
        return f"{super().format_help(formatter)}\n{EXAMPLES_HEADING}\n{examples}"


class _TopLevelParser(_Parser):
    """The parser of `dray`. It makes parsers only for the verbs named: all of them take 20 ms."""

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Add a parser for each argument that may be the verb, and parse."""
        args = join_verb_words(args)
        for word in args:
            if (word in VERBS or word in PREFIXES) and word not in self.actions.choices:
                self.actions.add_parser(word).verb = word
        return super().parse_known_args(args, namespace)

    def format_help(self, formatter: argparse.HelpFormatter | None = None) -> str:
        """Return the everyday commands; after `--all`, every command and the global flags."""
        description = "Run Compose projects on a cluster."
        if "--all" in self.command_line:
            return _format_command_list(self.prog, VERB_HELP_GROUPS, description, has_flags=True)
        summaries = list_verbs_after("")
        groups = {
            title: {verb: summaries[verb] for verb in verbs.split()}
            for title, verbs in SHORT_HELP_GROUPS.items()
        }
        text = _format_command_list(self.prog, groups, description)
        return (
            f"{text}`dray help --all` adds the other commands (stop, cp, top, ...) and options.\n"
        )


def _format_command_list(
    prog: str, groups: Mapping[str, Mapping[str, str]], description: str, *, has_flags: bool = False
) -> str:
    parser = _Parser(
        usage=f"{prog} [OPTION ...] COMMAND ...",
        description=description,
        epilog=f"`{prog} COMMAND --help` shows a command's options and examples.",
        add_help=has_flags,
    )
    if has_flags:
        _add_global_flags(parser)
        _add_display_flags(parser)
    for title, verbs in groups.items():
        group = parser.add_argument_group(f"{title.lower()} commands")
        for verb, summary in verbs.items():
            group.add_argument(verb, help=summary)
    return parser.format_help()


def build_parser() -> _Parser:
    """Return the parser of the whole command line."""
    parser = _TopLevelParser(prog="dray")
    _add_global_flags(parser)
    _add_display_flags(parser)
    parser.set_defaults(verb=None)
    parser.add_subparsers(metavar="COMMAND", dest="verb", parser_class=_VerbParser)
    return parser


def list_examples(command: str) -> dict[str, str]:
    """Return the examples of a command such as "up" or "node drain"; for "node", of all actions."""
    verb, *action = join_verb_words(command.split())
    return {
        line: purpose
        for line, purpose in import_command(verb).EXAMPLES.items()
        if not action or f"dray {command} " in f"{line} "
    }


def format_examples(command: str, indent: str = "") -> str:
    """Return a command's examples as shell text: each line below a comment with its purpose."""
    return "".join(
        f"{indent}# {purpose}\n{indent}{line}\n" for line, purpose in list_examples(command).items()
    )


def build_verb_parser(verb: str) -> _VerbParser:
    """Return the parser of a verb with all of its arguments."""
    parser = _VerbParser(prog=f"dray {verb}")
    module = import_command(verb)
    _add_global_flags(parser)
    module.add_arguments(parser)
    return parser


def build_empty_parser(prog: str) -> argparse.ArgumentParser:
    """Return a parser without arguments, in which a flag replaces an earlier one of its name."""
    return _Parser(prog=prog, conflict_handler="resolve")


def _add_global_flags(parser: argparse.ArgumentParser) -> None:
    """Add the global flags, which are accepted before and after the verb."""
    parser.add_argument(
        "--host",
        metavar="HOST:PORT[,…]",
        default=argparse.SUPPRESS,
        help="schedulers to connect to; any one is enough (default: $DRAY_HOST, those of the "
        "context, or the local one)",
    )
    parser.add_argument(
        "--context",
        metavar="NAME",
        default=argparse.SUPPRESS,
        help="cluster to use, from `dray context ls` (default: $DRAY_CONTEXT, or the current one)",
    )
    parser.add_argument(
        "--insecure",
        action="store_true",
        default=argparse.SUPPRESS,
        help="connect to other hosts without TLS; an eavesdropper can take over the cluster",
    )


def _add_display_flags(parser: argparse.ArgumentParser) -> None:
    """Add the flags that are accepted only before the verb, as in Compose."""
    parser.add_argument(
        "--ansi",
        choices=("auto", "never", "always"),
        metavar="WHEN",
        help="never: no colours or redrawing; always: coloured logs in pipes too (default: "
        "$COMPOSE_ANSI, or auto)",
    )
    parser.add_argument(
        "--progress",
        choices=("auto", "tty", "plain", "quiet"),
        metavar="MODE",
        help="tty, plain or quiet (default: $COMPOSE_PROGRESS, or auto)",
    )
