"""The commands of docs/reference/commands.md, from the argument parsers."""

from __future__ import annotations

import argparse
import functools
import itertools
from collections import Counter
from typing import Final

from dray.cli.parser.builder import (
    build_verb_parser,
    format_examples,
    import_command,
    list_examples,
)
from dray.cli.parser.tree import NEW_SPELLING_BY_OLD, VERB_HELP_GROUPS, VERBS
from tests.tools.manual.markdown import table

# Global flags: the page's introduction covers them.
_COMMON: Final = frozenset({"-h", "--host", "--context", "--insecure"})
_SHARED_MIN: Final = 4  # commands with the same flag and meaning: it is listed once
_REPEATED_WORDS_MAX: Final = 9  # a longer meaning is a link to the first command that has it
# Meanings of positional arguments that add nothing to the usage line.
_OBVIOUS: Final = ("", "the service", "the project", "the target's name")
_COMPOSE_FLAGS: Final = ("-f", "-p", "--project-directory", "--profile", "--env-file")


def all_commands() -> str:
    """Return a section for each command, in the groups of `dray help --all`."""
    shared = _shared()
    parts = []
    for title, verbs in VERB_HELP_GROUPS.items():
        parts.append(f"## {title} commands\n")
        parts += [_section(verb, shared) for verb in verbs]
    spellings = [(f"`dray {old}`", f"`dray {new}`") for old, new in NEW_SPELLING_BY_OLD.items()]
    parts += ["## Old spellings\n", "These keep working, with the same output and exit status.\n"]
    parts.append(table(("old", "new"), spellings))
    return "\n".join(parts)


def paragraphs_of(verb: str) -> list[str]:
    """Return the paragraphs of a verb's description, each on one line."""
    return [" ".join(text.split()) for text in (import_command(verb).__doc__ or "").split("\n\n")]


def shared_flags() -> str:
    """Return the flags that many commands have, each with the meaning that most of them give it."""
    return table(("flag", "meaning"), _shared())


def compose_flags() -> str:
    """Return the flags of the commands that load a Compose file."""
    return table(("flag", "meaning"), _list_compose_lines())


@functools.cache
def _list_compose_lines() -> list[tuple[str, str]]:
    return [line for line in _lines(build_verb_parser("up")) if _first_flag(line) in _COMPOSE_FLAGS]


def _first_flag(line: tuple[str, str]) -> str:
    return line[0].split(", ")[0].split()[0].strip("`")


def _shared() -> list[tuple[str, str]]:
    lines = Counter(
        line for verb in VERBS for line in _lines(build_verb_parser(verb)) if line[0][1] == "-"
    )
    most: Counter[str] = Counter()
    for (flag, _), count in lines.items():
        most[flag] = max(most[flag], count)
    return [line for line, count in lines.items() if _SHARED_MIN <= count == most[line[0]]]


def _section(verb: str, shared: list[tuple[str, str]]) -> str:
    parser = build_verb_parser(verb)
    parts = [f"### `dray {verb}`\n", *(f"{text}\n" for text in paragraphs_of(verb))]
    if parser.actions is None:
        return "\n".join([*parts, *_details(verb, parser, shared)])
    for action in parser.actions._choices_actions:
        command = f"{verb} {action.dest}"
        parts += [f"#### `dray {command}`\n", f"{action.help[:1].upper()}{action.help[1:]}.\n"]
        parts += _details(command, parser.actions.choices[action.dest], shared)
    return "\n".join(parts)


def _details(
    command: str, parser: argparse.ArgumentParser, shared: list[tuple[str, str]]
) -> list[str]:
    """Return the examples and arguments of a command or action."""
    parts = [f"Usage: `dray {command}{_usage(parser)}`\n"] if _usage(parser) else []
    examples = list(list_examples(command))
    # The comment of a sole example would repeat the description above it.
    script = f"{examples[0]}\n" if len(examples) == 1 else format_examples(command)
    parts.append(f"```sh\n{script}```\n")
    lines = [line for line in _lines(parser) if line[1] not in _OBVIOUS or line[0].startswith("`-")]
    loads_files = all(line in lines for line in _list_compose_lines())
    if loads_files:
        lines = [line for line in lines if line not in _list_compose_lines()]
    if own := [line for line in lines if line not in shared]:
        parts.append("".join(_format_argument(command, line) for line in own))
    others = [f"`{_first_flag(line)}`" for line in lines if line in shared]
    if loads_files:
        others.append("and those that [load a Compose file](#flags-that-load-a-compose-file)")
    if others:
        parts.append(f"[Shared flags](#shared-flags): {', '.join(others).removeprefix('and ')}.\n")
    if parser.epilog:
        parts.append(f"{parser.epilog}\n")
    return parts


def _format_argument(command: str, line: tuple[str, str]) -> str:
    name, text = line
    first = _map_first_commands()[line]
    if first != command and len(text.split()) > _REPEATED_WORDS_MAX:
        text = f"as for [`{first}`](#dray-{first.replace(' ', '-')})"
    return f"- {name}: {text}\n" if text else f"- {name}\n"


@functools.cache
def _map_first_commands() -> dict[tuple[str, str], str]:
    """Return the first command of the page that has each argument with this meaning."""
    first: dict[tuple[str, str], str] = {}
    for verb in itertools.chain.from_iterable(VERB_HELP_GROUPS.values()):
        parser = build_verb_parser(verb)
        actions = parser.actions._choices_actions if parser.actions else []
        parsers = {f"{verb} {a.dest}": parser.actions.choices[a.dest] for a in actions}
        for command, command_parser in (parsers or {verb: parser}).items():
            for line in _lines(command_parser):
                first.setdefault(line, command)
    return first


def _lines(parser: argparse.ArgumentParser) -> list[tuple[str, str]]:
    return [(_name(action), _text(parser, action)) for action in parser._actions if _is_own(action)]


def _is_own(action: argparse.Action) -> bool:
    return not _COMMON & set(action.option_strings) and action.help != argparse.SUPPRESS


def _usage(parser: argparse.ArgumentParser) -> str:
    """Return the positional arguments of an action."""
    places = [action for action in parser._actions if not action.option_strings]
    return "".join(f" {_place(action)}" for action in places)


def _name(action: argparse.Action) -> str:
    if not action.option_strings:
        return f"`{_place(action)}`"
    value = "" if action.nargs == 0 else f" {_value(action)}"
    return ", ".join(f"`{flag}{value}`" for flag in action.option_strings)


def _place(action: argparse.Action) -> str:
    name = _value(action).removesuffix(" …")
    match action.nargs:
        case "*" | "...":
            return f"[{name} …]"
        case "?":
            return f"[{name}]"
        case "+":
            return f"{name} …"
        case _:
            return name


def _value(action: argparse.Action) -> str:
    if isinstance(action.metavar, str):
        return action.metavar
    return "|".join(map(str, action.choices)) if action.choices else action.dest.upper()


def _text(parser: argparse.ArgumentParser, action: argparse.Action) -> str:
    return parser._get_formatter()._expand_help(action) if action.help else ""
