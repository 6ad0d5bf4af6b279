"""Scales idle services to zero: stops an unused container and restarts it on a connection.

Only the first replica of a service that may scale to zero sleeps; the leader removes the others.
Its task stays on this node, so no leader is needed to wake it. Peers keep routing connections to
its address. While no container runs there, nftables drops the packets and the clients' kernels
retransmit. From its start until it listens, `connection_holder.py` keeps them waiting.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Final

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.model import AttemptState
from dray.names import TaskId
from dray.node.agent.core.task import TaskState
from dray.node.agent.core.task_events import BecameIdle, ConnectionArrived
from dray.node.agent.tasks.task_table import TaskTable
from dray.node.interfaces import NodeNetwork
from dray.node.runtime.interface import Runtime

IDLE_TIMEOUT_S: Final = 300.0  # without a connection, before a container sleeps
POLL_INTERVAL_S: Final = 5.0  # poll interval while all of them run
ASLEEP_POLL_INTERVAL_S: Final = 0.2  # while one sleeps: a client may be waiting


class ScaleToZeroController:
    """The controller for this node's tasks that may scale to zero."""

    def __init__(
        self,
        tasks: TaskTable,
        may_sleep: Callable[[TaskId], bool],
        wake: Callable[[TaskId], None],
        network: NodeNetwork,
        runtime: Runtime,
        clock: Clock,
        log: Logger,
    ) -> None:
        """Watch nothing yet.

        Args:
            wake: Has a task's runner read its state again.
            network: Watches connections.
        """
        self._tasks = tasks
        self._may_scale_to_zero = may_sleep
        self._wake_runner = wake
        self._network = network
        self._runtime = runtime
        self._clock = clock
        self._log = log
        self._is_blocked_by_address: dict[str, bool] = {}
        self._last_connection_at_s: dict[TaskId, float] = {}  # time of the last connection
        self._blocked_task_ids: set[TaskId] = set()  # packets are dropped: asleep, waking or idle

    async def run(self) -> None:
        """Watch until cancelled."""
        while True:
            number = self._tasks.changed.version
            candidates = list(self._list_candidates())
            if not candidates and not self._is_blocked_by_address:
                await self._tasks.changed.wait(number)
                continue
            try:
                await self._poll_connections(candidates)
            except DrayError as error:
                self._log.warning("cannot watch connections", error=str(error))
                await self._clock.sleep(POLL_INTERVAL_S)
            await self._clock.sleep(
                ASLEEP_POLL_INTERVAL_S if self._blocked_task_ids else POLL_INTERVAL_S
            )

    def _list_candidates(self) -> Iterator[TaskState]:
        """Yield the tasks that sleep or may."""
        for state in self._tasks.states.values():
            is_first = state.slot.slot == 1 and state.is_wanted and bool(state.address)
            if is_first and (state.is_scaled_to_zero or self._may_scale_to_zero(state.task_id)):
                yield state

    async def _poll_connections(self, candidates: list[TaskState]) -> None:
        ids = {state.task_id for state in candidates}
        self._blocked_task_ids &= ids
        self._last_connection_at_s = {
            task_id: at for task_id, at in self._last_connection_at_s.items() if task_id in ids
        }
        self._blocked_task_ids |= {state.task_id for state in candidates if state.is_scaled_to_zero}
        await self._sync_watched_addresses(candidates)
        arrived = await self._network.pop_contacted_addresses() if candidates else frozenset()
        now_s = self._clock.monotonic_s()
        self._last_connection_at_s |= {
            task.task_id: now_s for task in candidates if task.address in arrived
        }
        for task in candidates:
            state = self._tasks.states.get(task.task_id)
            if state is None:  # forgotten meanwhile
                continue
            try:
                await self._sleep_or_wake_task(state)
            except DrayError as error:  # its container has just ended; the others go on
                self._log.debug("cannot count connections", task=task.task_id, error=str(error))
        await self._sync_watched_addresses(candidates)

    async def _sync_watched_addresses(self, candidates: list[TaskState]) -> None:
        watched = {state.address: state.task_id in self._blocked_task_ids for state in candidates}
        if watched != self._is_blocked_by_address:
            await self._network.watch_addresses(watched)
            self._is_blocked_by_address = watched

    async def _sleep_or_wake_task(self, state: TaskState) -> None:
        """Put a task to sleep, wake it, or admit its connections again."""
        task_id, now_s = state.task_id, self._clock.monotonic_s()
        busy_at_s = self._last_connection_at_s.setdefault(
            task_id, -math.inf if state.is_scaled_to_zero else now_s
        )
        is_busy = now_s - busy_at_s < IDLE_TIMEOUT_S
        if state.is_scaled_to_zero:
            # Also if it was falling asleep then.
            if is_busy or not self._may_scale_to_zero(task_id):
                self._apply_event(task_id, ConnectionArrived())
        elif state.state is not AttemptState.RUNNING:
            return
        elif is_busy or state.container_id in self._tasks.paused_container_ids:
            self._blocked_task_ids.discard(task_id)
        elif await self._has_connections(state):
            self._last_connection_at_s[task_id] = now_s
        elif task_id in self._blocked_task_ids:  # still idle after its packets were blocked
            self._apply_event(task_id, BecameIdle())
        else:
            self._blocked_task_ids.add(task_id)

    def _apply_event(self, task_id: TaskId, event: BecameIdle | ConnectionArrived) -> None:
        if task_id in self._tasks.states:
            self._tasks.apply_event(task_id, event)
            self._wake_runner(task_id)

    async def _has_connections(self, state: TaskState) -> bool:
        pid = await self._get_container_pid(state)
        return bool(pid) and await self._network.count_connections(pid) > 0

    async def _get_container_pid(self, state: TaskState) -> int:
        container = await self._runtime.inspect(state.container_id)
        return 0 if container is None else container.pid
