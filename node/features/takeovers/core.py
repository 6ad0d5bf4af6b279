"""Decides which of Compose's containers must not run beside an imported project. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from dray.names import TaskId
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.task import TaskState
from dray.node.runtime.docker.core.answers import EngineJson
from dray.node.runtime.docker.core.compose import (
    LABEL_ONE_OFF,
    LABEL_SERVICE,
    is_listed_as_running,
)
from dray.node.runtime.docker.core.create_request import LABEL_CLUSTER_ID, identity_from_labels
from dray.node.runtime.docker.core.setups import LABEL_COMPOSE_PROJECT

_LABEL_DIRECTORY: Final = f"{LABEL_COMPOSE_PROJECT}.working_dir"
# Unrelated projects mount the same sockets, devices and settings from these.
_SYSTEM_DIRECTORIES: Final = ("/dev/", "/etc/", "/proc/", "/run/", "/sys/", "/var/run/")


@dataclass(frozen=True, slots=True)
class GuardedProject:
    """A project that was imported on this node, from `directory`."""

    directory: str
    services: frozenset[str]
    volumes: frozenset[str]


def list_guarded_projects(
    assigned: AssignedTasks | None, states: Mapping[TaskId, TaskState]
) -> dict[str, GuardedProject]:
    """Return the imported projects that have a task here which runs, or is about to."""
    if assigned is None:
        return {}
    active = {
        task.slot.project
        for task in assigned.tasks.values()
        if (state := states.get(task.task_id)) and not state.is_finished
    }
    return {
        parts.project: GuardedProject(
            parts.import_directory,
            frozenset(parts.import_services),
            frozenset(volume.name for volume in parts.volumes),
        )
        for parts in map(assigned.get_project_parts, active)
        # On another node, a Compose project of that name is an unrelated one.
        if parts.import_node_id == assigned.assignment.node_id
    }


def select_suspects(
    entries: Iterable[EngineJson], guarded: Mapping[str, GuardedProject]
) -> Iterator[EngineJson]:
    """Yield the running containers that are no tasks, and have the labels of a guarded service."""
    for entry in filter(is_listed_as_running, entries):
        labels = entry.get("Labels") or {}
        project = guarded.get(labels.get(LABEL_COMPOSE_PROJECT, ""))
        is_replaced = project is not None and labels.get(LABEL_SERVICE) in project.services
        if is_replaced and LABEL_CLUSTER_ID not in labels:
            yield entry


def select_second_containers(
    entries: Sequence[EngineJson], guarded: Mapping[str, GuardedProject]
) -> Iterator[EngineJson]:
    """Yield those of an engine's containers that run a service beside dray's."""
    for entry in select_suspects(entries, guarded):
        labels = entry["Labels"]
        name, service = labels[LABEL_COMPOSE_PROJECT], labels[LABEL_SERVICE]
        project, tasks = guarded[name], [e for e in entries if _is_task_of(e, name, service)]
        data = project.volumes.union(*map(_list_written_data, tasks))
        shares_data = not data.isdisjoint(_list_written_data(entry))
        if labels.get(LABEL_ONE_OFF) == "False":
            # Compose gives the same name to a project in any directory of the same name.
            is_imported = labels.get(_LABEL_DIRECTORY, "") == project.directory
            is_second = is_imported or shares_data
        else:
            # A `docker compose run` of a dump or a migration has always run beside the service.
            is_second = shares_data and any(t.get("Command") == entry.get("Command") for t in tasks)
        if is_second:
            yield entry


def _is_task_of(entry: EngineJson, project: str, service: str) -> bool:
    identity = identity_from_labels(entry.get("Labels") or {})
    return bool(identity and (identity.slot.project, identity.slot.service) == (project, service))


def _list_written_data(entry: EngineJson) -> set[str]:
    """Return the volumes and the host's paths in which a container can store data."""
    sources = (m.get("Name") or m.get("Source") for m in entry.get("Mounts") or () if m.get("RW"))
    return {
        source for source in sources if source and not f"{source}/".startswith(_SYSTEM_DIRECTORIES)
    }
