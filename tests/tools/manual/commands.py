"""The commands of docs/reference/commands.md, from the argument parsers."""

from __future__ import annotations

import argparse
import functools
import itertools
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from dray.cli.parser.builder import (
    build_verb_parser,
    format_examples,
    import_command,
    list_examples,
)
from dray.cli.parser.tree import VERB_HELP_GROUPS
from tests.tools.manual.markdown import table

# Global flags: the page's introduction covers them.
_COMMON: Final = frozenset({"-h", "--host", "--context", "--insecure"})
_SHARED_MIN: Final = 4  # commands with the same flag and meaning: it is listed once
_REPEATED_WORDS_MAX: Final = 9  # a longer meaning is a link to the first command that has it
# Meanings of positional arguments that add nothing to the usage line.
_OBVIOUS: Final = ("", "the service", "the project", "the target's name")
_FILE_FLAGS: Final = ("--file", "--project-name", "--project-directory", "--profile", "--env-file")
# These flags have two sets of meanings. Each is listed once, as this command has it.
_FLAG_GROUP_LINKS: Final = {
    "up": "[Compose file flags](#compose-file-flags)",
    "stop": "[project flags](#project-flags)",
}
# These guides say all that the command's help does after its first paragraph.
_GUIDE_LINKS: Final = {
    "backup-target": "[Back up and restore data](../guides/backups.md)",
    "bundle": "[Install dray](../guides/install.md)",
    "cluster ca": "[Rotate the cluster's keys](../guides/access.md#rotate-the-clusters-keys)",
    "cluster protect": "[Protect all data]"
    "(../guides/replication.md#protect-all-data-without-editing-a-file)",
    "cluster reboot": "[Drain and reboot a node](../guides/operate-a-cluster.md#maintain-a-node)",
    "deploy-key": "[Give CI access](../guides/deploy-from-ci.md)",
    "init": "[Install dray](../guides/install.md) and "
    "[Use an external etcd](../guides/external-etcd.md)",
    "readdress": "[Add, remove and change nodes](../guides/operate-a-cluster.md)",
    "secrets": "[Use secrets](../guides/secrets.md) and "
    "[Rotate the cluster's keys](../guides/access.md#rotate-the-clusters-keys)",
    "secure": "[Use an external etcd](../guides/external-etcd.md#move-to-the-managed-etcd)",
    "sync": "[Deploy from git](../guides/deploy-from-git.md)",
}
# Epilogs that another page of the reference replaces.
_EPILOGS: Final = {
    "ps": "[Task states](../guides/troubleshooting.md#task-states-and-crash-loops) "
    "explains each state."
}


def all_commands() -> str:
    """Return a section for each command, in the groups of `dray help --all`."""
    shared = _shared()
    parts = []
    for title, verbs in VERB_HELP_GROUPS.items():
        parts.append(f"## {title} commands\n")
        parts += [_section(verb, shared) for verb in verbs]
    return "\n".join(parts)


def paragraphs_of(verb: str) -> list[str]:
    """Return the paragraphs of a verb's description, each on one line."""
    return [" ".join(text.split()) for text in (import_command(verb).__doc__ or "").split("\n\n")]


def shared_flags() -> str:
    """Return the flags that many commands have, each with the meaning that most of them give it."""
    return _tabulate(_shared())


def compose_flags() -> str:
    """Return the flags of the commands that load a Compose file."""
    return _tabulate(_list_group_lines("up"))


def project_flags() -> str:
    """Return the flags of the commands that only need the name of a project."""
    return _tabulate(_list_group_lines("stop"))


def _tabulate(lines: Iterable[tuple[str, str]]) -> str:
    return table(("flag", "meaning"), ((_shorten(name), text) for name, text in lines))


def _shorten(name: str) -> str:
    """Return the spellings of a flag, with its value after only the last one."""
    return re.sub(r" [^`]+`, ", "`, ", name)


@functools.cache
def _list_group_lines(verb: str) -> list[tuple[str, str]]:
    return [line for line in _lines(build_verb_parser(verb)) if _last_flag(line) in _FILE_FLAGS]


def _first_flag(line: tuple[str, str]) -> str:
    return line[0].split(", ")[0].split()[0].strip("`")


def _last_flag(line: tuple[str, str]) -> str:
    return line[0].split(", ")[-1].split()[0].strip("`")


def _shared() -> list[tuple[str, str]]:
    lines = Counter(
        line
        for _, line in _list_arguments()
        if line[0][1] == "-" and _last_flag(line) not in _FILE_FLAGS
    )
    most: Counter[str] = Counter()
    for (flag, _), count in lines.items():
        most[flag] = max(most[flag], count)
    return [line for line, count in lines.items() if _SHARED_MIN <= count == most[line[0]]]


def _section(verb: str, shared: list[tuple[str, str]]) -> str:
    parser = build_verb_parser(verb)
    paragraphs = paragraphs_of(verb)
    if verb in _GUIDE_LINKS:
        paragraphs = [f"{paragraphs[0]} See {_GUIDE_LINKS[verb]}."]
    parts = [f"### `dray {verb}`\n", *(f"{text}\n" for text in paragraphs)]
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
    lines = [line for line in _lines(parser) if line[1] not in _OBVIOUS or line[0].startswith("`-")]
    lines.sort(key=lambda line: line[0].startswith("`-"))
    usage = _usage(parser).strip()
    # The entry of a sole positional argument says all that a usage line would.
    needs_usage = usage and f"`{usage}`" not in dict(lines)
    parts = [f"Usage: `dray {command} {usage}`\n"] if needs_usage else []
    examples = list(list_examples(command))
    # The comment of a sole example would repeat the description above it.
    script = f"{examples[0]}\n" if len(examples) == 1 else format_examples(command)
    parts.append(f"```sh\n{script}```\n")
    others = [f"`{_first_flag(line)}`" for line in lines if line in shared]
    own = [line for line in lines if line not in shared]
    for verb, link in _FLAG_GROUP_LINKS.items():
        group = _list_group_lines(verb)
        has_all = set(_FILE_FLAGS) <= {_last_flag(line) for line in lines}
        if has_all and sum(line in own for line in group) > len(group) / 2:
            own = [line for line in own if line not in group]
            others.append(link)
    if own:
        parts.append(_format_arguments(command, own))
    if others:
        parts.append(f"[Shared flags](#shared-flags): {', '.join(others)}.\n")
    if parser.epilog:
        parts.append(f"{_EPILOGS.get(command, parser.epilog)}\n")
    return parts


def _format_arguments(command: str, lines: list[tuple[str, str]]) -> str:
    """Return a list with one entry for all arguments that have the same text."""
    first = _map_first_commands()
    linked = {first[line] for line in lines if len(line[1].split()) > _REPEATED_WORDS_MAX}
    names: dict[str, list[str]] = defaultdict(list)
    for name, text in lines:
        source = first[name, text]
        link = f"as for [`{source}`](#dray-{source.replace(' ', '-')})"
        names[link if source in linked - {command} else text].append(_shorten(name))
    return "".join(
        f"- {(' and ' if len(group) == 2 else ', ').join(group)}{': ' if text else ''}{text}\n"
        for text, group in names.items()
    )


@functools.cache
def _map_first_commands() -> dict[tuple[str, str], str]:
    """Return the first command of the page that has each argument with this meaning."""
    first: dict[tuple[str, str], str] = {}
    for command, line in _list_arguments():
        first.setdefault(line, command)
    return first


def _list_arguments() -> Iterator[tuple[str, tuple[str, str]]]:
    """Yield each command or action with each of its arguments, in the order of the page."""
    for verb in itertools.chain.from_iterable(VERB_HELP_GROUPS.values()):
        parser = build_verb_parser(verb)
        actions = parser.actions._choices_actions if parser.actions else []
        parsers = {f"{verb} {a.dest}": parser.actions.choices[a.dest] for a in actions}
        for command, command_parser in (parsers or {verb: parser}).items():
            yield from ((command, line) for line in _lines(command_parser))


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
