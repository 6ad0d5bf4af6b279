"""Decides which container has a name of Compose, and which follow `docker stop`. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from dray.cluster.compose_names import format_compose_name, format_displaced_name
from dray.model import AttemptState, SlotKey, TaskSpecEntry
from dray.names import TaskId
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.container_request import (
    AttemptSpec,
    format_attempt_container_name,
    format_container_name,
)
from dray.node.agent.core.task import TaskState
from dray.node.runtime.docker.core.answers import EngineJson
from dray.node.runtime.docker.core.compose import get_project_name
from dray.node.runtime.docker.core.create_request import identity_from_labels
from dray.node.runtime.interface import Container


def find_compose_name(slot: SlotKey, entry: TaskSpecEntry) -> str:
    """Return the name that a slot's serving container gets; empty: it keeps its attempt's."""
    if entry.is_job:
        return ""
    # A node's names are shared by all projects, so a tenant may not choose one.
    return format_compose_name(slot, "" if entry.confinement else entry.template.container_name)


def is_referred_to(container: Container, reference: str, work: AttemptSpec) -> bool:
    """Return whether an id or a name means a container; an attempt's name outlasts a renaming."""
    if reference in (container.container_id, container.name):
        return True
    name = find_compose_name(work.task.slot, work.spec_entry)
    is_renamed = container.identity == work.identity and container.name == name
    return is_renamed and reference == format_container_name(work)


def follows_engine_commands(work: AttemptSpec) -> bool:
    """Return whether `docker stop` and `docker start` stop and start a task, as under Compose.

    A job and a service with `on_restart: replace` never start a container twice. A singleton's
    container may run only with a lease, which `docker start` does not ask for.
    """
    return work.spec_entry.keeps_container and not work.spec_entry.singleton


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
        name = find_compose_name(slot, entry)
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
        # Another project's container keeps it even while it is stopped: a script may start it.
        name = format_attempt_container_name(identity.task_id, identity.slot, identity.attempt)
        return name if identity.slot.project == project else ""
    if get_project_name({"Labels": labels}) == project and not (is_running or is_tenant):
        return format_displaced_name(holder["Name"].lstrip("/"), holder["Id"])
    return ""
