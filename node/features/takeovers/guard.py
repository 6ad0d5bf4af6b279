"""Kills the containers that Compose starts beside the tasks of the same service."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Final

from dray.cluster.node_messages import ContainerConflict
from dray.daemon.failures import log_failure
from dray.errors import DrayError
from dray.node.daemon.node import Node
from dray.node.features.takeovers.core import (
    GuardedProject,
    list_guarded_projects,
    select_second_containers,
    select_suspects,
)
from dray.node.runtime.docker.compose import ComposeEngine
from dray.node.runtime.docker.core.answers import EngineJson
from dray.node.runtime.docker.core.compose import LABEL_SERVICE
from dray.node.runtime.docker.core.setups import LABEL_COMPOSE_PROJECT
from dray.node.system.signals import ChangeSignal, cancel_and_discard, wait_at_most

POLL_INTERVAL_S: Final = 10.0  # in case an event is lost, or the engine has failed
RECONNECT_INTERVAL_S: Final = 1.0
REPORTED_FOR_S: Final = 3_600.0  # long enough for an alert to reach a user
_REPORTED_MAX: Final = 50


class ComposeGuard:
    """The last defence against a second writer of a project's files."""

    def __init__(self, node: Node, engine: ComposeEngine) -> None:
        self._node, self._engine = node, engine
        self._check_needed = ChangeSignal()
        self._since_unix_s = node.clock.unix_s()
        self._killed_at_s: dict[ContainerConflict, float] = {}

    async def run(self) -> None:
        """Check after each start of a container of Compose, and when the tasks change."""
        watchers = (
            asyncio.create_task(self._watch_starts()),
            asyncio.create_task(self._watch_tasks()),
        )
        try:
            while True:
                version = self._check_needed.version
                await self.check()
                await wait_at_most(self._check_needed.wait(version), POLL_INTERVAL_S)
        finally:
            await cancel_and_discard(*watchers)

    async def check(self) -> None:
        """Kill the second containers, and update the node's report."""
        node, entries = self._node, list[EngineJson]()
        if guarded := list_guarded_projects(node.agent.assigned, node.agent.tasks.states):
            with contextlib.suppress(DrayError):  # the node reports its engine's outage itself
                labelled = await self._engine.list_containers(LABEL_COMPOSE_PROJECT)
                if any(select_suspects(labelled, guarded)):  # only then are the tasks needed
                    entries = await self._engine.list_containers()
        # Read after the list: a return to Compose starts containers once the tasks have ended.
        guarded = list_guarded_projects(node.agent.assigned, node.agent.tasks.states)
        seconds = select_second_containers(entries, guarded)
        await asyncio.gather(*(self._kill(entry, guarded) for entry in seconds))
        oldest_s = node.clock.monotonic_s() - REPORTED_FOR_S
        recent = [item for item in self._killed_at_s.items() if item[1] > oldest_s]
        self._killed_at_s = dict(recent[-_REPORTED_MAX:])
        node.host.faults.replace_conflicts("imports", self._killed_at_s)

    async def _kill(self, entry: EngineJson, guarded: Mapping[str, GuardedProject]) -> None:
        """Kill, because an orderly shutdown would write a checkpoint over the task's files."""
        node, labels, name = self._node, entry["Labels"], entry["Names"][0].lstrip("/")
        project, service = labels[LABEL_COMPOSE_PROJECT], labels.get(LABEL_SERVICE, "")
        with log_failure(node.log, "second container not stopped", DrayError):
            if guarded[project].directory is None:
                setup = await node.runtime.read_setup(entry["Id"])
                if setup is None or setup.started_unix_s < self._since_unix_s:
                    return  # it may be the one that users rely on; `DataInspector` reports it
            await self._engine.kill(entry["Id"])
            node.log.warning("second container stopped", project=project, container=name)
            conflict = ContainerConflict(project, service, name, is_killed=True)
            self._killed_at_s[conflict] = node.clock.monotonic_s()
            await self._engine.set_restart_policy(entry["Id"], "no")  # or a reboot would start it

    async def _watch_starts(self) -> None:
        while True:
            with contextlib.suppress(DrayError):  # polling covers the gap
                async for _ in self._engine.follow_starts():
                    self._check_needed.notify()
            await self._node.clock.sleep(RECONNECT_INTERVAL_S)

    async def _watch_tasks(self) -> None:
        agent, version = self._node.agent, -1
        known = list_guarded_projects(agent.assigned, agent.tasks.states)
        while True:
            version = await agent.tasks.changed.wait(version)
            if (guarded := list_guarded_projects(agent.assigned, agent.tasks.states)) != known:
                known = guarded
                self._check_needed.notify()
