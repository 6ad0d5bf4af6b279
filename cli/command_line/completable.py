"""Finds what a word of a command line may be, for the scripts that complete it in a shell.

The parser of each command knows what stands where: names of nodes, services, volumes …
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

from dray.errors import DrayError, Unavailable

if TYPE_CHECKING:
    from dray.cli.context import Context
    from dray.client import Client

__all__ = ["KINDS", "kind_of", "names"]

ANSWER_TIMEOUT_S: Final = 1.0  # of the cluster, while somebody waits for what Tab brings
_T = TypeVar("_T")

# bash expands what it completes, commands in it as well, and others may have chosen a name.
_PLAIN: Final = re.compile(r"[\w./:@-]+")


def kind_of(words: Sequence[str]) -> str:
    """Return what follows these words, one of `KINDS`; empty: a file, or nothing that has a name.

    Args:
        words: The command line before the word that is completed, without `dray`.
    """
    from dray.cli.app import VERBS, _whole

    if not words or words[0] not in VERBS:
        return ""
    parser: Any = _whole(words[0])
    rest = list(words[1:])
    if parser.actions is not None:
        if not rest or rest[0] not in parser.actions.choices:
            return ""
        parser = parser.actions.choices[rest.pop(0)]
    options: Mapping[str, argparse.Action] = parser._option_string_actions
    places = [each for each in parser._actions if not each.option_strings]
    given, is_value = 0, False
    for word in rest:
        option = options.get(word)
        if option is None and not is_value:
            given += not word.startswith("-")
        is_value = option is not None and option.nargs != 0
    if is_value:
        return _kind(options[rest[-1]])
    return _kind(places[min(given, len(places) - 1)]) if places else ""


def _kind(action: argparse.Action) -> str:
    """Return what an argument takes, by its name in the help."""
    if action.dest in ("project_name", "context"):
        return {"project_name": "projects", "context": "contexts"}[action.dest]
    shown = str(action.metavar or "")
    for mark, kind in _MARKS.items():
        if mark in shown:
            return kind
    return ""


# The first that is a part of an argument's name in the help counts.
_MARKS: Final = {"[.SLOT]": "tasks", "SERVICE": "services", "VOLUME": "volumes", "NODE": "nodes"}


def names(context: Context, kind: str) -> list[str]:
    """Return the names of a kind that exist, without those that would mean more to a shell."""
    return sorted(filter(_PLAIN.fullmatch, KINDS[kind](context))) if kind in KINDS else []


def _ask(context: Context, question: Callable[[Client], Awaitable[_T]]) -> _T:
    """Return the cluster's answer to a question.

    Raises:
        DrayError: There is none, or not in time.
    """
    import asyncio

    from dray.cli.connection import ask

    async def in_time(client: Client) -> _T:
        async with asyncio.timeout(ANSWER_TIMEOUT_S):
            return await question(client)

    try:
        return ask(context, in_time)
    except TimeoutError as error:
        raise Unavailable("the cluster does not answer in time") from error


def _services(context: Context) -> list[str]:
    """Return the services of the Compose file here, or else those of the cluster in full."""
    from dray.cli.command_line.targets import services_here
    from dray.cli.exit_status import UsageError

    try:
        return services_here(context)
    except UsageError:
        found = _ask(context, lambda client: client.list_services()).services
        return [f"{each.record.project}/{each.record.spec.name}" for each in found]


def _tasks(context: Context) -> list[str]:
    """Return the services, and the slots of those that have several."""
    from collections import Counter

    services = _services(context)
    is_here = not any("/" in each for each in services)
    project = ""
    if is_here:
        from dray.cli.command_line.targets import project_of

        given = argparse.Namespace(
            project_name=None, files=None, project_directory=None, env_files=None
        )
        project = project_of(given, context)
    try:
        found = _ask(context, lambda client: client.list_tasks(project)).tasks
    except DrayError:
        return services  # the file has said so much
    slots = [each.slot for each in found]
    counts = Counter(each.service_key for each in slots)
    several = [
        f"{'' if is_here else f'{each.project}/'}{each.service}.{each.slot}"
        for each in slots
        if counts[each.service_key] > 1
    ]
    return [*services, *several]


def _volumes(context: Context) -> list[str]:
    from dray.cli.storage.asking import ask_nodes
    from dray.cli.storage.core import is_anonymous, shown_name

    async def of(client: Client) -> set[str]:
        found = (await ask_nodes(client)).nodes.values()
        return {shown_name(v) for each in found for v in each.volumes if not is_anonymous(v)}

    return list(_ask(context, of))


def _nodes(context: Context) -> list[str]:
    return [each.record.name for each in _ask(context, lambda client: client.list_nodes()).nodes]


def _projects(context: Context) -> list[str]:
    return [each.name for each in _ask(context, lambda client: client.list_projects()).projects]


def _contexts(context: Context) -> list[str]:
    from dray.cli.access.contexts import Contexts, config_folder

    return list(Contexts(config_folder(dict(context.settings.environment))).names())


KINDS: Final[Mapping[str, Callable[[Context], list[str]]]] = {
    "services": _services,
    "tasks": _tasks,
    "nodes": _nodes,
    "projects": _projects,
    "volumes": _volumes,
    "contexts": _contexts,
}
"""What has names, and how they are found."""
