"""Runs the services that have exited again, as every `up` of Compose does."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from dray.deploy.rollout.exits import list_ended_services
from dray.errors import NotFound
from dray.views import ChangeKind, SlotState

if TYPE_CHECKING:
    from dray.client import Client
    from dray.model import ProjectSpec
    from dray.views import ApplyProjectResponse


@dataclass(frozen=True, slots=True)
class ExitedServices:
    """The services of a deployment whose containers have all exited.

    Attributes:
        replaced: Those that get new containers, in the same write as the other changes.
        kept: Those that start again in their containers.
    """

    replaced: frozenset[str] = frozenset()
    kept: frozenset[str] = frozenset()

    async def start_again(
        self, client: Client, project: str, reply: ApplyProjectResponse
    ) -> ApplyProjectResponse:
        """Start the kept containers that a deployment has not replaced, and add them to `reply`."""
        kinds = (ChangeKind.UNCHANGED, ChangeKind.UPDATED)
        names = [c.service for c in reply.services if c.service in self.kept and c.kind in kinds]
        if not names:
            return reply
        started = await client.restart_services(project, names, skip_dependents=True, in_place=True)
        changes = {change.service: change for change in (*reply.services, *started.services)}
        return replace(reply, revision=started.revision, services=tuple(changes.values()))


async def find_exited_services(client: Client, project: ProjectSpec) -> ExitedServices:
    """Return the services that have completed; a deployment restarts failed ones by itself."""
    try:
        tasks = (await client.list_tasks(project.name)).tasks
    except NotFound:
        return ExitedServices()
    ended = list_ended_services(tasks)
    ended -= {task.slot.service for task in tasks if task.state is SlotState.FAILED}
    specs = [spec for spec in project.services if spec.name in ended and not spec.dray.schedule]
    return ExitedServices(
        frozenset(spec.name for spec in specs if not spec.keeps_containers),
        frozenset(spec.name for spec in specs if spec.keeps_containers),
    )
