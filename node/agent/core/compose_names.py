"""Says which names a task's container can have, if its project uses those of Compose. Pure."""

from __future__ import annotations

from dray.cluster.compose_names import format_compose_name
from dray.model import ProjectParts, SlotKey, TaskSpecEntry
from dray.node.agent.core.container_request import AttemptSpec, format_container_name
from dray.node.runtime.interface import Container


def find_compose_name(slot: SlotKey, entry: TaskSpecEntry, parts: ProjectParts) -> str:
    """Return the name that a slot's serving container gets; empty: it keeps its attempt's."""
    if not parts.has_compose_names or entry.is_job:
        return ""
    # A node's names are shared by all projects, so a tenant may not choose one.
    return format_compose_name(slot, "" if entry.confinement else entry.template.container_name)


def is_referred_to(container: Container, reference: str, work: AttemptSpec) -> bool:
    """Return whether an id or a name means a container; an attempt's name outlasts a renaming."""
    if reference in (container.container_id, container.name):
        return True
    name = find_compose_name(work.task.slot, work.spec_entry, work.project_parts)
    is_renamed = container.identity == work.identity and container.name == name
    return is_renamed and reference == format_container_name(work)


def follows_engine_commands(work: AttemptSpec) -> bool:
    """Return whether `docker stop` and `docker start` stop and start a task, as under Compose.

    A singleton's container may run only with a lease, which `docker start` does not ask for.
    """
    entry = work.spec_entry
    has_name = bool(find_compose_name(work.task.slot, entry, work.project_parts))
    return has_name and entry.keeps_container and not entry.singleton
