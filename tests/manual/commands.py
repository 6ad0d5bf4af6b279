"""The commands of docs/reference/commands.md, from the argument parsers."""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from dray.cli.app import VERBS, _whole
from tests.manual.markdown import table

# Of every command: the page names them in its first lines.
_COMMON: Final = frozenset({"-h", "--host", "--context", "--insecure"})
_SHARED_MIN: Final = 4  # commands with the same flag and meaning: it is listed once


def all_commands() -> str:
    """Return a section for each command, with its arguments and flags."""
    shared = _shared()
    return "\n".join(_section(f"dray {verb}", text, verb, shared) for verb, text in VERBS.items())


def shared_flags() -> str:
    """Return the flags that many commands have, each with the meaning that most of them give it."""
    return table(("flag", "meaning"), _shared())


def _shared() -> list[tuple[str, str]]:
    lines = Counter(line for verb in VERBS for line in _lines(_whole(verb)) if line[0][1] == "-")
    most: Counter[str] = Counter()
    for (flag, _), count in lines.items():
        most[flag] = max(most[flag], count)
    return [line for line, count in lines.items() if _SHARED_MIN <= count == most[line[0]]]


def _section(name: str, text: str, verb: str, shared: list[tuple[str, str]]) -> str:
    parser = _whole(verb)
    parts = [f"### `{name}`\n", f"{text[:1].upper()}{text[1:]}.\n"]
    for place in parser._actions:
        if isinstance(place, argparse._SubParsersAction):
            return "\n".join([*parts, table(("action", "does"), _actions(name, place))])
    lines = _lines(parser)
    if own := [line for line in lines if line not in shared]:
        parts.append(table(("argument", "meaning"), own))
    if others := [line[0].split(", ")[0].split()[0].strip("`") for line in lines if line in shared]:
        names = ", ".join(f"`{other}`" for other in others)
        parts.append(f"{'Also' if own else 'Takes'} {names} ([shared flags](#shared-flags)).\n")
    if parser.epilog:
        parts.append(f"{parser.epilog}\n")
    return "\n".join(parts)


def _lines(parser: argparse.ArgumentParser) -> list[tuple[str, str]]:
    return [(_name(action), _text(parser, action)) for action in parser._actions if _is_own(action)]


def _actions(name: str, place: Any) -> Iterator[tuple[str, str]]:
    for each in place._choices_actions:
        own = place.choices[each.dest]
        yield f"`{name} {each.dest}{_usage(own)}`", f"{each.help}{_flags(own)}"


def _is_own(action: argparse.Action) -> bool:
    return not _COMMON & set(action.option_strings) and action.help != argparse.SUPPRESS


def _usage(parser: argparse.ArgumentParser) -> str:
    """Return the positional arguments of an action."""
    places = [action for action in parser._actions if not action.option_strings]
    return "".join(f" {_place(action)}" for action in places)


def _flags(parser: argparse.ArgumentParser) -> str:
    """Return the flags of an action as text behind its help."""
    own = [action for action in parser._actions if action.option_strings and _is_own(action)]
    return "".join(f"; {_name(action)}: {_text(parser, action)}" for action in own)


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
