"""Reports containers that are known to have exited while the Docker Engine does not respond.

Only the engine can end an attempt, because only it knows the exit code. Without this module a task
would be reported as running for as long as the engine hangs, and the leader would not move it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Set
from typing import Final

from dray.clock import Clock
from dray.cluster.node_messages import REBOOTED_REASON
from dray.errors import DrayError
from dray.model import AttemptState, Health
from dray.names import TaskId
from dray.node.agent.core.task_events import ContainerStopped
from dray.node.agent.tasks.task_table import ReportOverride, TaskTable
from dray.node.runtime.interface import Runtime
from dray.node.system.signals import ChangeSignal

CHECK_INTERVAL_S: Final = 2.0  # a healthy engine reports an exit within tenths of a second
PING_TIMEOUT_S: Final = 2.0
# Not UNHEALTHY yet: the exit code may show a success.
_EXITED_OVERRIDE: Final = ReportOverride(Health.STARTING, "its process has exited")
_ENGINE_HANGS_OVERRIDE: Final = ReportOverride(
    Health.UNHEALTHY, "its process has exited, and the Docker Engine does not respond"
)
# Not UNHEALTHY: the reboot of a node is no failure of an update.
_REBOOTED_OVERRIDE: Final = ReportOverride(Health.STARTING, REBOOTED_REASON, is_rebooted=True)


class EngineOutageMonitor:
    """Overrides the reports of tasks whose container has exited unnoticed by the engine."""

    def __init__(
        self, tasks: TaskTable, runtime: Runtime, clock: Clock, wake: Callable[[TaskId], None]
    ) -> None:
        """Watch nothing yet; `wake` makes a task's runner read its state again."""
        self._tasks = tasks
        self._runtime = runtime
        self._clock = clock
        self._wake_runner = wake
        # Those whose start is retried after a reboot.
        self._restarting_container_ids: set[str] = set()
        self._exit_recorded = ChangeSignal()

    @property
    def _unconfirmed_exits(self) -> Mapping[str, ReportOverride]:
        """What is reported for each of them, by container id."""
        return self._tasks.report_overrides

    def record_process_exit(self, container_id: str) -> None:
        """Report at once that a container does not serve: the kernel has reported its exit."""
        self._tasks.set_report_overrides(
            {**self._unconfirmed_exits, container_id: _EXITED_OVERRIDE}
        )
        self._restarting_container_ids.discard(container_id)
        self._exit_recorded.notify()

    def record_reboot(self) -> None:
        """Note that none of the stored containers runs, which is reported at once."""
        states = self._tasks.states.values()
        self._tasks.set_report_overrides(
            {state.container_id: _REBOOTED_OVERRIDE for state in states if state.container_id}
        )
        self._restarting_container_ids = (
            self._unconfirmed_exits.keys() - self._list_running_container_ids()
        )
        self._exit_recorded.notify()

    def mark_running(self, container_id: str) -> None:
        """Note that the engine has confirmed that a container runs."""
        if container_id in self._unconfirmed_exits:
            self._forget_exits_except(self._unconfirmed_exits.keys() - {container_id})

    async def run(self) -> None:
        """Check the unconfirmed exits until cancelled."""
        while True:
            if not self._unconfirmed_exits:
                await self._exit_recorded.wait(self._exit_recorded.version)
            await self._clock.sleep(CHECK_INTERVAL_S)
            states = self._tasks.states.values()
            active = {state.container_id for state in states if not state.has_attempt_ended}
            self._forget_exits_except(
                active - (self._restarting_container_ids & self._list_running_container_ids())
            )
            if self._unconfirmed_exits and not await self._is_engine_responding():
                self._report_engine_outage()
                self._complete_pending_stops()

    def _list_running_container_ids(self) -> set[str]:
        states = self._tasks.states.values()
        return {state.container_id for state in states if state.state is AttemptState.RUNNING}

    def _forget_exits_except(self, container_ids: Set[str]) -> None:
        """Forget all other unconfirmed exits."""
        exits = self._unconfirmed_exits
        self._tasks.set_report_overrides({key: exits[key] for key in exits.keys() & container_ids})

    def _report_engine_outage(self) -> None:
        self._tasks.set_report_overrides(
            {
                container_id: _ENGINE_HANGS_OVERRIDE if override is _EXITED_OVERRIDE else override
                for container_id, override in self._unconfirmed_exits.items()
            }
        )

    def _complete_pending_stops(self) -> None:
        """End the tasks that were told to stop, so that a singleton can start elsewhere."""
        for state in tuple(self._tasks.states.values()):
            is_ordered = state.state is AttemptState.STOPPING and not state.is_wanted
            if is_ordered and state.container_id in self._unconfirmed_exits:
                self._tasks.apply_event(state.task_id, ContainerStopped())
                self._wake_runner(state.task_id)

    async def _is_engine_responding(self) -> bool:
        try:
            async with asyncio.timeout(PING_TIMEOUT_S):
                await self._runtime.ping()
        except DrayError, TimeoutError:  # any failure counts as no response
            return False
        return True
