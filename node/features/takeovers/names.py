"""Gives the containers of tasks the names that they would have under Compose.

A container is created under its attempt's name, which is unique, and renamed afterwards: during an
update two containers exist, and only one can have the name.
"""

from __future__ import annotations

from typing import Final

from dray.cluster.node_messages import ContainerConflict
from dray.daemon.failures import log_failure
from dray.errors import DrayError
from dray.node.daemon.node import Node
from dray.node.features.takeovers.core import NameClaim, choose_other_name, list_name_claims
from dray.node.runtime.docker.compose import ComposeEngine
from dray.node.system.signals import wait_at_most

RETRY_INTERVAL_S: Final = 5.0


async def give_name(
    engine: ComposeEngine, container_id: str, name: str, project: str, *, is_tenant: bool = False
) -> bool:
    """Rename a project's container; False: another one has the name, and may keep it."""
    holder = await engine.inspect(name)
    # The engine also takes the name for the start of an id.
    if holder is not None and holder["Name"].lstrip("/") == name:
        if holder["Id"] == container_id:
            return True
        if not (other := choose_other_name(holder, project, is_tenant=is_tenant)):
            return False
        await engine.rename(holder["Id"], other)
    await engine.rename(container_id, name)
    return True


class ContainerNamer:
    """Keeps each name on the container that should have it."""

    def __init__(self, node: Node, engine: ComposeEngine) -> None:
        self._node, self._engine = node, engine
        self._granted: set[NameClaim] = set()

    async def run(self) -> None:
        """Follow the tasks until cancelled."""
        changed = self._node.agent.tasks.changed
        while True:
            version = changed.version
            is_done = await self.update()
            await wait_at_most(changed.wait(version), None if is_done else RETRY_INTERVAL_S)

    async def update(self) -> bool:
        """Give the names that have moved, and report taken ones; return whether all are given."""
        node, conflicts = self._node, []
        claims = list_name_claims(node.agent.assigned, node.agent.tasks.states)
        self._granted &= claims
        for claim in claims - self._granted:
            name, project = claim.name, claim.project
            with log_failure(node.log, "container not renamed", DrayError):
                if await give_name(
                    self._engine, claim.container_id, name, project, is_tenant=claim.is_tenant
                ):
                    self._granted.add(claim)
                else:
                    conflicts.append(ContainerConflict(project, claim.service, name))
        node.host.faults.replace_conflicts("names", conflicts)
        return self._granted == claims
