"""Rewrites aliases and Compose's flag order into what the parser accepts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NoReturn

from dray.cli.parser.tree import VERBS
from dray.errors import UsageError

# Flags that `docker compose` accepts before its verb, and whether each takes a value.
TAKES_VALUE_BY_MOVED_FLAG: Final = {
    "--file": True,
    "--project-name": True,
    "--project-directory": True,
    "--profile": True,
    "--env-file": True,
    "--dry-run": False,
    "--all-resources": False,
}
# After some verbs these mean something else, such as --follow.
LONG_FLAG_BY_SHORT: Final = {"-f": "--file", "-p": "--project-name"}
# Global flags, and whether each takes a value. They are not moved after the verb.
TAKES_VALUE_BY_GLOBAL_FLAG: Final = {
    "--host": True,
    "--context": True,
    "--insecure": False,
    "--ansi": True,
    "--progress": True,
}


def expand_aliases(arguments: Sequence[str]) -> list[str]:
    """Rewrite the conventional spellings `help`, `--version` and `-v` into dray's own."""
    match list(arguments):
        case ["help" | "--help" | "-h", "--all" | "-a"]:
            return ["--help", "--all"]
        case ["help", *rest]:
            return [*rest, "--help"]
        case ["--version" | "-v", *rest]:
            return ["version", "--client", *rest]
        case same:
            return _move_flags_after_verb(same)


def _move_flags_after_verb(arguments: list[str]) -> list[str]:
    """Move flags that `docker compose` accepts before its verb to after the verb."""
    index = 0
    global_flags: list[str] = []
    moved: list[str] = []
    takes_value = TAKES_VALUE_BY_MOVED_FLAG | TAKES_VALUE_BY_GLOBAL_FLAG
    while index < len(arguments):
        flag = arguments[index]
        if long_flag := LONG_FLAG_BY_SHORT.get(flag[:2]):
            flag = f"{long_flag}={flag[2:].removeprefix('=')}" if flag[2:] else long_flag
        name, equals, _ = flag.partition("=")
        if name not in takes_value:
            break
        count = 2 if takes_value[name] and not equals else 1
        target = global_flags if name in TAKES_VALUE_BY_GLOBAL_FLAG else moved
        target += [flag, *arguments[index + 1 : index + count]]
        index += count
    if moved and index >= len(arguments):
        raise UsageError(f"no command after {' '.join(arguments)}", hint="see `dray --help`")
    verb, rest = arguments[index : index + 1], arguments[index + 1 :]
    if verb and verb[0].startswith("-") and verb[0] not in {"-h", "--help"}:
        raise_unknown_arguments("", verb)
    if verb == ["convert"]:  # as Compose called it
        verb = ["config"]
    if verb in (["ls"], ["version"]):  # as in Compose, these ignore project flags
        moved = []
    return [*global_flags, *verb, *moved, *rest]


def join_verb_words(arguments: Sequence[str]) -> list[str]:
    """Join a verb of two words into one argument."""
    words = list(arguments)
    first = _skip_flags(words, 0)
    second = _skip_flags(words, first + 1)
    pair = f"{words[first]} {words[second]}" if second < len(words) else ""
    if pair in VERBS:
        words[first] = pair
        del words[second]
    return words


def _skip_flags(words: Sequence[str], index: int) -> int:
    """Return the next index that holds neither a flag that may precede a verb nor its value."""
    takes_value = TAKES_VALUE_BY_MOVED_FLAG | TAKES_VALUE_BY_GLOBAL_FLAG
    while index < len(words) and words[index].partition("=")[0] in takes_value:
        index += 2 if takes_value.get(words[index]) else 1
    return index


def raise_unknown_arguments(verb: str, unknown: Sequence[str]) -> NoReturn:
    """Raise a usage error that suggests dray's equivalent of the flags, if it has one."""
    from dray.cli.parser.foreign_command_hints import hint_for_unknown_flags
    from dray.utils.secret_text import HIDDEN, hide_secrets

    if verb == "secrets":  # a surplus argument is most likely the value
        unknown = [word if word.startswith("--") else HIDDEN for word in unknown]
    raise UsageError(
        f"unrecognized arguments: {hide_secrets(' '.join(unknown))}",
        hint=hint_for_unknown_flags(verb, unknown),
    )
