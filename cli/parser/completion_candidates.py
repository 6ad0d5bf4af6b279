"""Lists the candidates for shell tab completion.

Each command's parser determines which kind of name an argument takes: node, service, volume and so
on.
"""

from __future__ import annotations

import argparse
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from dray.cli.parser.tree import VERBS
from dray.errors import DrayError, Unavailable

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client


RESPONSE_TIMEOUT_S: Final = 1.0  # short, because the user is waiting after pressing Tab

# bash expands completions, including command substitutions, and other users choose the names.
_SHELL_SAFE_NAME: Final = re.compile(r"[\w./:@-]+")


def kind_of_next_argument(words: Sequence[str]) -> str:
    """Return the next word's key in `CANDIDATE_LISTERS_BY_KIND`; empty for a file or the like.

    Args:
        words: The command line before the word that is completed, without `dray`.
    """
    from dray.cli.parser.aliases import join_verb_words
    from dray.cli.parser.builder import build_verb_parser

    words = join_verb_words(words)
    if not words or words[0] not in VERBS:
        return ""
    parser: Any = build_verb_parser(words[0])
    rest = list(words[1:])
    if parser.actions is not None:
        if not rest or rest[0] not in parser.actions.choices:
            return ""
        parser = parser.actions.choices[rest.pop(0)]
    options: Mapping[str, argparse.Action] = parser._option_string_actions
    positionals = [action for action in parser._actions if not action.option_strings]
    positional_count, is_value = 0, False
    for word in rest:
        option = options.get(word)
        if option is None and not is_value:
            positional_count += not word.startswith("-")
        is_value = option is not None and option.nargs != 0
    if is_value:
        return _argument_kind(options[rest[-1]])
    return (
        _argument_kind(positionals[min(positional_count, len(positionals) - 1)])
        if positionals
        else ""
    )


def _argument_kind(action: argparse.Action) -> str:
    """Return the kind of name that an argument takes, judged by its metavar."""
    if action.dest in ("project_name", "context"):
        return {"project_name": "projects", "context": "contexts"}[action.dest]
    metavar = str(action.metavar or "")
    for mark, kind in _KIND_BY_METAVAR.items():
        if mark in metavar:
            return kind
    return ""


# The first key that occurs in an argument's metavar wins.
_KIND_BY_METAVAR: Final = {
    "[.N]": "tasks",
    "SERVICE": "services",
    "VOLUME": "volumes",
    "NODE": "nodes",
}


def list_candidates(context: Context, kind: str) -> list[str]:
    """Return the existing names of a kind, except those with shell metacharacters."""
    return (
        sorted(filter(_SHELL_SAFE_NAME.fullmatch, CANDIDATE_LISTERS_BY_KIND[kind](context)))
        if kind in CANDIDATE_LISTERS_BY_KIND
        else []
    )


def _query_cluster[T](context: Context, query: Callable[[Client], Awaitable[T]]) -> T:
    """Run a query against the cluster with a short timeout.

    Raises:
        DrayError: It failed or timed out.
    """
    import asyncio

    async def in_time(client: Client) -> T:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            return await query(client)

    try:
        return context.call(in_time)
    except TimeoutError as error:
        raise Unavailable("the request to the cluster timed out") from error


def _list_services(context: Context) -> list[str]:
    """Return the local Compose file's services, or else the cluster's as PROJECT/SERVICE."""
    from dray.cli.base.targets import list_compose_file_services
    from dray.errors import UsageError

    try:
        return list_compose_file_services(context)
    except UsageError:
        services = _query_cluster(context, lambda client: client.list_services()).services
        return [f"{service.record.project}/{service.record.spec.name}" for service in services]


def _list_tasks(context: Context) -> list[str]:
    """Return the services, and the slots of those that have several."""
    services = _list_services(context)
    is_local_project = not any("/" in service for service in services)
    project = ""
    if is_local_project:
        from dray.cli.base.targets import resolve_project

        args = argparse.Namespace(
            project_name=None, files=None, project_directory=None, env_files=None
        )
        project = resolve_project(args, context)
    try:
        tasks = _query_cluster(context, lambda client: client.list_tasks(project)).tasks
    except DrayError:
        return services  # fall back to the Compose file's services
    slots = [task.slot for task in tasks]
    counts = Counter(slot.service_key for slot in slots)
    several = [
        f"{'' if is_local_project else f'{slot.project}/'}{slot.service}.{slot.slot}"
        for slot in slots
        if counts[slot.service_key] > 1
    ]
    return [*services, *several]


def _list_volumes(context: Context) -> list[str]:
    from dray.cli.core.storage_pruning import is_anonymous, volume_display_name
    from dray.cli.workflows.storage.inventory import fetch_inventory

    async def of(client: Client) -> set[str]:
        storages = (await fetch_inventory(client)).storage_by_node.values()
        return {
            volume_display_name(volume)
            for storage in storages
            for volume in storage.volumes
            if not is_anonymous(volume)
        }

    return list(_query_cluster(context, of))


def _list_nodes(context: Context) -> list[str]:
    return [
        node.record.name
        for node in _query_cluster(context, lambda client: client.list_nodes()).nodes
    ]


def _list_projects(context: Context) -> list[str]:
    return [
        project.name
        for project in _query_cluster(context, lambda client: client.list_projects()).projects
    ]


def _list_contexts(context: Context) -> list[str]:

    return list(context.saved_contexts.list_names())


CANDIDATE_LISTERS_BY_KIND: Final[Mapping[str, Callable[[Context], list[str]]]] = {
    "services": _list_services,
    "tasks": _list_tasks,
    "nodes": _list_nodes,
    "projects": _list_projects,
    "volumes": _list_volumes,
    "contexts": _list_contexts,
}
"""The function that lists the candidates, for each kind of name."""
