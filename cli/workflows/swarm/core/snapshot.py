"""Defines a snapshot of a Swarm's objects, and groups its services into stacks."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from dray.compose.canonical.implied import normalise_project_name
from dray.docker_api.core.names import STACK_LABEL
from dray.docker_api.core.values import Json, get_object, get_string, get_string_map
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT


@dataclass(frozen=True, slots=True)
class SwarmSnapshot:
    """A Swarm's objects, as a manager's API returns them.

    Attributes:
        services: The services, with the specs from before any was stopped for the migration.
        tasks: Their tasks, including finished ones that the Swarm still lists.
        networks: The networks that services use, including predefined ones such as `host`.
        configs: The configs, with their data.
        secrets: The secrets; the API never returns their data.
        network_mount_points: The mount points of network file systems on this host.
        data_nodes_by_suspended_service: For each service stopped for the migration, by id, the
            nodes that had its data.
    """

    services: tuple[Json, ...] = ()
    tasks: tuple[Json, ...] = ()
    nodes: tuple[Json, ...] = ()
    networks: tuple[Json, ...] = ()
    configs: tuple[Json, ...] = ()
    secrets: tuple[Json, ...] = ()
    network_mount_points: tuple[str, ...] = ()
    data_nodes_by_suspended_service: Mapping[str, tuple[str, ...]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Stack:
    """Services that were deployed together.

    Attributes:
        name: What Swarm calls it; empty: its services belong to no stack.
        project: Its name in dray.
        services: The API object of each service, by its name in the file.
    """

    name: str
    project: str
    services: Mapping[str, Json] = field(default_factory=dict)


def get_node_host_name(node: Json) -> str:
    """Return a Swarm node's host name."""
    return get_string(get_object(node, "Description"), "Hostname")


def is_node_down(node: Json) -> bool:
    """Return whether the Swarm has lost a node; one that joined again has such an entry, too."""
    return get_string(get_object(node, "Status"), "State") == "down"


def get_labels(listed: Json) -> dict[str, str]:
    """Return the labels of something that is listed; only networks have them at the top."""
    return get_string_map(get_object(listed, "Spec") or listed, "Labels")


def get_stack_name(listed: Json) -> str:
    """Return the stack that something belongs to; empty: none."""
    return get_labels(listed).get(STACK_LABEL, "")


def group_into_stacks(services: Iterable[Json]) -> tuple[Stack, ...]:
    """Return the stacks by name; the services without one come last."""
    by_stack: dict[str, dict[str, Json]] = {}
    for service in services:
        name = get_string(get_object(service, "Spec"), "Name")
        stack = get_stack_name(service)
        short_name = name.removeprefix(f"{stack}_") if stack else name
        by_stack.setdefault(stack, {})[short_name] = service
    taken = {STANDALONE_SERVICES_PROJECT} if "" in by_stack else set()
    result = []
    for name in sorted(by_stack, key=lambda stack_name: (not stack_name, stack_name)):
        project = (
            STANDALONE_SERVICES_PROJECT
            if not name
            else _make_unique_project_name(normalise_project_name(name) or "stack", taken)
        )
        taken.add(project)
        result.append(Stack(name, project, dict(sorted(by_stack[name].items()))))
    return tuple(result)


def _make_unique_project_name(name: str, taken: set[str]) -> str:
    """Return a project's name that no other stack has: dray's are in lower case."""
    number, candidate = 2, name
    while candidate in taken:
        candidate, number = f"{name}-{number}", number + 1
    return candidate
