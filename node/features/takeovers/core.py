"""Decides which container has a name of Compose, and which of Compose's must not run. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from dray.model import AttemptState
from dray.names import TaskId
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.compose_names import find_compose_name
from dray.node.agent.core.container_request import format_attempt_container_name
from dray.node.agent.core.task import TaskState
from dray.node.runtime.docker.core.answers import EngineJson
from dray.node.runtime.docker.core.compose import (
    LABEL_ONE_OFF,
    LABEL_SERVICE,
    get_project_name,
    is_listed_as_running,
)
from dray.node.runtime.docker.core.create_request import LABEL_CLUSTER_ID, identity_from_labels
from dray.node.runtime.docker.core.setups import LABEL_COMPOSE_PROJECT


@dataclass(frozen=True, slots=True)
class NameClaim:
    """A name that one run of a task's container is to have."""

    name: str
    project: str
    service: str
    container_id: str
    started_unix_s: float
    is_tenant: bool


def list_name_claims(
    assigned: AssignedTasks | None, states: Mapping[TaskId, TaskState]
) -> frozenset[NameClaim]:
    """Return a claim for each name: during an update, that of the container that serves."""
    if assigned is None:
        return frozenset()
    best: dict[tuple[str, str], tuple[tuple[bool, bool, bool, float], NameClaim]] = {}
    for task in assigned.tasks.values():
        slot, entry, state = task.slot, assigned.get_spec_entry(task), states.get(task.task_id)
        name = find_compose_name(slot, entry, assigned.get_project_parts(slot.project))
        if not name or state is None or not state.container_id:
            continue
        is_wanted = state.is_wanted and not task.stop
        is_serving = is_wanted and state.state is AttemptState.RUNNING
        is_alive = state.state in (AttemptState.RUNNING, AttemptState.STOPPING)
        # A successor runs before it has proved itself, so the older of two keeps the name.
        rank = (is_serving, is_alive, is_wanted, -state.started_unix_s)
        if (slot.project, name) not in best or rank > best[slot.project, name][0]:
            is_tenant = entry.confinement is not None
            claim = NameClaim(
                name,
                slot.project,
                slot.service,
                state.container_id,
                state.started_unix_s,
                is_tenant,
            )
            best[slot.project, name] = (rank, claim)
    return frozenset(claim for _, claim in best.values())


def choose_other_name(holder: EngineJson, project: str, *, is_tenant: bool = False) -> str:
    """Return the new name of a container whose own a project needs; empty: it keeps that."""
    labels, is_running = holder["Config"].get("Labels") or {}, holder["State"].get("Running")
    if identity := identity_from_labels(labels):
        may_rename = identity.slot.project == project or not (is_running or is_tenant)
        name = format_attempt_container_name(identity.task_id, identity.slot, identity.attempt)
        return name if may_rename else ""
    if get_project_name({"Labels": labels}) == project and not (is_running or is_tenant):
        return f"{holder['Name'].lstrip('/')}-before-dray-{holder['Id'][:6]}"
    return ""


@dataclass(frozen=True, slots=True)
class GuardedProject:
    """A project that was imported on this node, with the services and volumes of its tasks here."""

    services: frozenset[str]
    volumes: frozenset[str]


def list_guarded_projects(
    assigned: AssignedTasks | None, states: Mapping[TaskId, TaskState]
) -> dict[str, GuardedProject]:
    """Return the imported projects that have a task here which runs, or is about to."""
    if assigned is None:
        return {}
    services: dict[str, set[str]] = {}
    for task in assigned.tasks.values():
        parts, state = assigned.get_project_parts(task.slot.project), states.get(task.task_id)
        # On another node, a Compose project of that name is an unrelated one.
        if parts.import_node_id == assigned.assignment.node_id and state and not state.is_finished:
            services.setdefault(parts.project, set()).add(task.slot.service)
    return {
        project: GuardedProject(
            frozenset(names), frozenset(v.name for v in assigned.projects[project].volumes)
        )
        for project, names in services.items()
    }


def select_second_containers(
    entries: Iterable[EngineJson], guarded: Mapping[str, GuardedProject]
) -> Iterator[EngineJson]:
    """Yield the listed containers of Compose that run beside the tasks that have replaced them."""
    for entry in filter(is_listed_as_running, entries):
        labels = entry.get("Labels") or {}
        project = guarded.get(labels.get(LABEL_COMPOSE_PROJECT, ""))
        if project is None or LABEL_CLUSTER_ID in labels:
            continue
        if labels.get(LABEL_ONE_OFF) == "False" or _may_write_to_data(entry, project):
            yield entry


def _may_write_to_data(entry: EngineJson, project: GuardedProject) -> bool:
    """Return whether a `docker compose run`, or a `docker run` of its image, is a second writer."""
    labels = entry["Labels"]
    written = [mount for mount in entry.get("Mounts") or () if mount.get("RW")]
    has_volume = any(mount.get("Name") in project.volumes for mount in written)
    # Only Compose gives a container the directories of its service.
    has_directory = LABEL_ONE_OFF in labels and any(m.get("Type") == "bind" for m in written)
    return labels.get(LABEL_SERVICE) in project.services and (has_volume or has_directory)
