"""Rewrites the spellings of flags that `docker compose` accepts into those that argparse does."""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from typing import Final

from dray.errors import UsageError

_TRUE_WORDS: Final = ("1", "t", "T", "true", "TRUE", "True")
_FALSE_WORDS: Final = ("0", "f", "F", "false", "FALSE", "False")
# Switches that are on by default, and the flags that turn them off.
_OPPOSITE_FLAGS: Final = {
    "--interactive": "--interactive=false",
    "--tty": "--no-tty",
    "--orphans": "--orphans=false",
}


def parse_compose_words(
    parser: argparse.ArgumentParser, words: Sequence[str], args: argparse.Namespace
) -> list[str]:
    """Parse what follows a command of Compose into `args`, and return the unknown words.

    As in Compose, a switch may have `=true` or `=false`, a flag's value may begin with a hyphen,
    and flags may stand between the names of services.
    """
    has_command = any(action.nargs == argparse.REMAINDER for action in parser._actions)
    options = parser._option_string_actions
    flags: list[str] = []
    others: list[str] = []
    remaining = iter(words)
    for word in remaining:
        if word == "--":
            others += remaining
        elif not word.startswith("-") or word == "-":
            others += [word, *remaining] if has_command else [word]
        elif _lacks_value(word, options) and (value := next(remaining, None)) is not None:
            is_long = word.startswith("--")
            flags += [f"{word}={value}"] if is_long else _attach_short_value(word, value)
        else:
            flags += _expand_switch(word, options)
    return parser.parse_known_args([*flags, *others], args)[1]


def _attach_short_value(flag: str, value: str) -> list[str]:
    return [f"{flag}{value}"] if value.startswith("-") else [flag, value]


def _lacks_value(word: str, options: Mapping[str, argparse.Action]) -> bool:
    """Return whether a flag, or the last one of a group such as `-Te`, takes the next word."""
    names = [word] if word.startswith("--") else [f"-{letter}" for letter in word[1:]]
    takes_value = [name in options and options[name].nargs != 0 for name in names]
    return takes_value[-1] and not any(takes_value[:-1])


def _expand_switch(word: str, options: Mapping[str, argparse.Action]) -> list[str]:
    name, equals, value = word.partition("=")
    if not equals or name not in options or options[name].nargs != 0:
        return [word]
    if value in _TRUE_WORDS:
        return [name]
    if value not in _FALSE_WORDS:
        raise UsageError(f"{name} takes true or false, not {value[:40]!r}")
    return [
        _OPPOSITE_FLAGS[flag] for flag in options[name].option_strings if flag in _OPPOSITE_FLAGS
    ]
