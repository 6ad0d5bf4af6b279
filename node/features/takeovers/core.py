"""Decides which of Compose's containers must not run beside a project's tasks. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from dray.model import AttemptState, TaskSpecEntry, has_data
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
    """A project with services that Compose must not run too.

    Attributes:
        directory: From where it was imported on this node; None: it was not.
    """

    directory: str | None
    services: frozenset[str]
    volumes: frozenset[str] = frozenset()


def list_guarded_projects(
    assigned: AssignedTasks | None, states: Mapping[TaskId, TaskState]
) -> dict[str, GuardedProject]:
    """Return the projects that write here, and the imported ones that run here or are about to."""
    if assigned is None:
        return {}
    writers: dict[str, set[str]] = {}
    for task in assigned.tasks.values():
        if (state := states.get(task.task_id)) and not state.is_finished:
            services = writers.setdefault(task.slot.project, set())
            if state.state is AttemptState.RUNNING and _is_trusted_writer(
                assigned.get_spec_entry(task)
            ):
                services.add(task.slot.service)
    guarded = {}
    for name, services in writers.items():
        parts = assigned.get_project_parts(name)
        # On another node, a Compose project of that name is an unrelated one, but for its files.
        if parts.import_node_id == assigned.assignment.node_id:
            guarded[name] = GuardedProject(
                parts.import_directory,
                frozenset((*parts.import_services, *services)),
                frozenset(volume.name for volume in parts.volumes),
            )
        elif services:
            guarded[name] = GuardedProject(None, frozenset(services))
    return guarded


def _is_trusted_writer(entry: TaskSpecEntry) -> bool:
    """Return whether a service writes to files, and is trusted to displace a host's container."""
    return has_data(entry.template.container) and not entry.is_job and entry.confinement is None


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
