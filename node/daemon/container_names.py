"""Gives the containers of tasks the names that they would have under Compose.

A container is created under its attempt's name, which is unique, and renamed afterwards: during an
update two containers exist, and only one can have the name.
"""

from __future__ import annotations

import contextlib
import math
from typing import Final

from dray.cluster.node_messages import ContainerConflict
from dray.errors import DeadlineExceeded, DrayError, Unavailable
from dray.node.agent.core.compose_names import NameClaim, choose_other_name, list_name_claims
from dray.node.daemon.node import Node
from dray.node.runtime.docker.compose import ComposeEngine
from dray.node.system.signals import wait_at_most

RETRY_INTERVAL_S: Final = 5.0
# A name that was taken must be free for this long: its owner may only be replacing its container.
FREE_NAME_DELAY_S: Final = 30.0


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
        self._taken_at_s: dict[tuple[str, str], float] = {}  # last seen, by project and name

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
        wanted = {(claim.project, claim.name) for claim in claims}
        self._taken_at_s = {key: at_s for key, at_s in self._taken_at_s.items() if key in wanted}
        for claim in claims - self._granted:
            try:
                if await self._grant(claim):
                    self._granted.add(claim)
                else:
                    conflicts.append(ContainerConflict(claim.project, claim.service, claim.name))
            except Unavailable, DeadlineExceeded:  # the node reports that its engine is down
                return False
            except DrayError as error:
                node.log.warning("container not renamed", error=str(error))
        node.host.faults.replace_conflicts("names", conflicts)
        return self._granted == claims

    async def _grant(self, claim: NameClaim) -> bool:
        """Rename a claim's container; False: another one has the name, or had it just now."""
        name, project, now_s = claim.name, claim.project, self._node.clock.monotonic_s()
        was_taken = now_s < self._taken_at_s.get((project, name), -math.inf) + FREE_NAME_DELAY_S
        if was_taken and await self._engine.inspect(name) is None:
            return False
        is_given = await give_name(
            self._engine, claim.container_id, name, project, is_tenant=claim.is_tenant
        )
        self._taken_at_s[project, name] = -math.inf if is_given else now_s
        return is_given


async def name_containers(node: Node) -> None:
    """Keep the names of a node's containers until cancelled."""
    with contextlib.closing(ComposeEngine(node.settings.engine_socket)) as engine:
        await ContainerNamer(node, engine).run()
