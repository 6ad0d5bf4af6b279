"""Tells nodes when the data of their servers' directories has moved away, or has returned."""

from __future__ import annotations

import asyncio
from typing import Final

from dray.clock import sleep_in_step
from dray.daemon.failures import log_failure
from dray.errors import DrayError
from dray.names import NodeId
from dray.scheduler.features.volumes.core.host_paths import list_commands
from dray.scheduler.nodes.directories import ask_node
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.views import DirectoryAction, DirectoryCommand

POLL_INTERVAL_S: Final = 1.0
RETRY_INTERVAL_S: Final = 10.0
LOCATE_INTERVAL_S: Final = 3_600.0  # a node never reports a file that it has only copied
COMMAND_TIMEOUT_S: Final = 3_600.0  # retiring a project directory copies it
_CONCURRENT_COMMANDS_MAX: Final = 32


class Retirement:
    """Compares the paths that nodes report with the pins of their volumes, during one term."""

    def __init__(self, environment: SchedulerEnvironment) -> None:
        """Start without having sent any command."""
        self._environment = environment
        self._due_at_s: dict[tuple[NodeId, DirectoryCommand], float] = {}
        self._busy_nodes: set[NodeId] = set()

    async def run(self) -> None:
        """Poll until cancelled."""
        environment = self._environment
        async with asyncio.TaskGroup() as group:
            while True:
                await sleep_in_step(environment.clock, POLL_INTERVAL_S)
                if (state := environment.leadership.leader_state()) is None:
                    continue
                snapshot, nodes = environment.mirror.snapshot, state.observed.nodes
                needed = list_commands(snapshot, nodes)
                self._due_at_s = {need: self._due_at_s.get(need, 0.0) for need in needed}
                for node_id, commands in self._list_due().items():
                    if len(self._busy_nodes) < _CONCURRENT_COMMANDS_MAX:
                        self._busy_nodes.add(node_id)
                        group.create_task(self._send(node_id, commands), name="host paths")

    def _list_due(self) -> dict[NodeId, list[DirectoryCommand]]:
        due: dict[NodeId, list[DirectoryCommand]] = {}
        now_s = self._environment.clock.monotonic_s()
        for (node_id, command), due_at_s in self._due_at_s.items():
            if due_at_s <= now_s and node_id not in self._busy_nodes:
                due.setdefault(node_id, []).append(command)
        return due

    async def _send(self, node_id: NodeId, commands: list[DirectoryCommand]) -> None:
        environment = self._environment
        try:
            for command in commands:
                if (node_id, command) not in self._due_at_s:  # the data has moved again
                    continue
                delay_s = RETRY_INTERVAL_S
                with log_failure(environment.log, "host path not updated", DrayError, TimeoutError):
                    async with asyncio.timeout(COMMAND_TIMEOUT_S):
                        await ask_node(environment, node_id, command)
                    if command.action is DirectoryAction.LOCATE:
                        delay_s = LOCATE_INTERVAL_S
                self._due_at_s[node_id, command] = environment.clock.monotonic_s() + delay_s
        finally:
            self._busy_nodes.discard(node_id)
