"""Copies the versions of local directories from node to node, to wherever they are needed."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from dray.clock import sleep_in_step
from dray.errors import DrayError
from dray.names import NodeId
from dray.scheduler.features.directories.core import HOLDERS_MIN, list_users
from dray.scheduler.nodes.core.directories import Version, rank_holders
from dray.scheduler.nodes.directories import copy_version, list_ready_nodes
from dray.scheduler.state.environment import SchedulerEnvironment

POLL_INTERVAL_S: Final = 0.5
RETRY_INTERVAL_S: Final = 15.0
RECHECK_INTERVAL_S: Final = 1_800.0  # asking also keeps a node from removing a version
_CONCURRENT_COPIES_MAX: Final = 8


class Distribution:
    """Keeps each version on the nodes that use it and on a few others, during one term."""

    def __init__(self, environment: SchedulerEnvironment) -> None:
        """Start without knowing where any version is."""
        self._environment = environment
        self._inputs: tuple[object, ...] = ()
        self._users: dict[Version, set[NodeId]] = {}
        self._due_at_s: dict[tuple[Version, NodeId], float] = {}
        self._running: set[tuple[Version, NodeId]] = set()

    async def run(self) -> None:
        """Poll until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                await sleep_in_step(self._environment.clock, POLL_INTERVAL_S)
                for need in self._list_due()[: _CONCURRENT_COPIES_MAX - len(self._running)]:
                    self._running.add(need)
                    group.create_task(self._copy(*need), name="directory copy")

    def _list_due(self) -> list[tuple[Version, NodeId]]:
        """Return the copies to make or confirm; those that a task waits for come first."""
        snapshot = self._environment.mirror.snapshot
        inputs = (snapshot.projects, snapshot.services, snapshot.assignments, snapshot.volume_pins)
        if list(map(id, inputs)) != list(map(id, self._inputs)):
            self._inputs, self._users = inputs, list_users(snapshot)
        ready = set(list_ready_nodes(self._environment)) if self._users else set()
        holders = {
            project: rank_holders(project, ready)[:HOLDERS_MIN]
            for project in {version.project for version in self._users}
        }
        needs = [
            (version, node) for version, nodes in self._users.items() for node in nodes & ready
        ]
        needs += [(version, node) for version in self._users for node in holders[version.project]]
        self._due_at_s = {need: self._due_at_s.get(need, 0.0) for need in needs}
        now_s = self._environment.clock.monotonic_s()
        return [n for n, at_s in self._due_at_s.items() if at_s <= now_s and n not in self._running]

    async def _copy(self, version: Version, node_id: NodeId) -> None:
        delay_s = RETRY_INTERVAL_S
        try:
            with contextlib.suppress(DrayError, TimeoutError):  # a task that waits reports it
                await copy_version(self._environment, version, node_id)
                delay_s = RECHECK_INTERVAL_S
        finally:
            self._running.discard((version, node_id))
            self._due_at_s[version, node_id] = self._environment.clock.monotonic_s() + delay_s
