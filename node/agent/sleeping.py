"""Lets containers sleep that nobody connects to, and starts them when somebody does.

Only the first replica of a service that may shrink to none sleeps; the leader ends the others. Its
task stays on this node, so no leader is needed to wake it. Peers lead connections to its address as
before: while nothing answers there, the table drops them, and the clients' kernels try again.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Final

from dray.clock import Clock
from dray.errors import DrayError
from dray.log import Logger
from dray.model import AttemptState
from dray.names import TaskId
from dray.node.agent.core.task import NobodyConnects, SomebodyConnects, TaskState
from dray.node.agent.tasks.task_table import TaskTable
from dray.node.interfaces import NodeNetwork
from dray.node.runtime.interface import Runtime

__all__ = ["IDLE_S", "Sleeping"]

IDLE_S: Final = 300.0  # without a connection, before a container sleeps
LOOK_S: Final = 5.0  # while all of them run
CLOSED_LOOK_S: Final = 0.2  # while one sleeps: somebody may wait for it
LISTENS_WITHIN_S: Final = 10.0  # after its start; then connections are let through in any case


class Sleeping:
    """The tasks of this node that may sleep."""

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
            tasks: All tasks of the node.
            may_sleep: Whether a task's service may.
            wake: Has a task's runner read its state again.
            network: Watches connections.
            runtime: Knows the containers' processes.
            clock: Measures time.
            log: Gets warnings.
        """
        self._tasks = tasks
        self._may_sleep = may_sleep
        self._wake = wake
        self._network = network
        self._runtime = runtime
        self._clock = clock
        self._log = log
        self._watched: dict[str, bool] = {}
        self._busy_at_s: dict[TaskId, float] = {}  # when somebody connected last
        self._closed: set[TaskId] = set()  # nothing answers there: they sleep, wake or are about to

    async def run(self) -> None:
        """Watch until cancelled."""
        while True:
            number = self._tasks.changed.number
            found = list(self._sleepers())
            if not found and not self._watched:
                await self._tasks.changed.wait(number)
                continue
            try:
                await self._look(found)
            except DrayError as error:
                self._log.warning("connections are not watched", error=str(error))
                await self._clock.sleep(LOOK_S)
            await self._clock.sleep(CLOSED_LOOK_S if self._closed else LOOK_S)

    def _sleepers(self) -> Iterator[TaskState]:
        """Yield the tasks that sleep or may."""
        for state in self._tasks.states.values():
            is_first = state.slot.slot == 1 and state.is_wanted and bool(state.address)
            if is_first and (state.is_asleep or self._may_sleep(state.task_id)):
                yield state

    async def _look(self, found: list[TaskState]) -> None:
        ids = {state.task_id for state in found}
        self._closed &= ids
        self._busy_at_s = {each: at for each, at in self._busy_at_s.items() if each in ids}
        self._closed |= {state.task_id for state in found if state.is_asleep}
        await self._watch(found)
        arrived = await self._network.arrivals() if found else frozenset()
        now_s = self._clock.monotonic_s()
        self._busy_at_s |= {each.task_id: now_s for each in found if each.address in arrived}
        for each in found:
            state = self._tasks.states.get(each.task_id)
            if state is None:  # forgotten meanwhile
                continue
            try:
                await self._judge(state)
            except DrayError as error:  # its container has just ended; the others go on
                self._log.debug("connections not counted", task=each.task_id, error=str(error))
        await self._watch(found)

    async def _watch(self, found: list[TaskState]) -> None:
        watched = {state.address: state.task_id in self._closed for state in found}
        if watched != self._watched:
            await self._network.watch(watched)
            self._watched = watched

    async def _judge(self, state: TaskState) -> None:
        """Let a task sleep or wake, or take connections again."""
        task_id, now_s = state.task_id, self._clock.monotonic_s()
        busy_at_s = self._busy_at_s.setdefault(task_id, -math.inf if state.is_asleep else now_s)
        is_busy = now_s - busy_at_s < IDLE_S
        if state.is_asleep:
            if is_busy or not self._may_sleep(task_id):  # also if it was falling asleep then
                self._tell(task_id, SomebodyConnects())
        elif state.state is not AttemptState.RUNNING:
            return
        elif is_busy:
            if task_id in self._closed and await self._answers(state):
                self._closed.discard(task_id)
        elif await self._is_connected(state):
            self._busy_at_s[task_id] = now_s
        elif task_id in self._closed:  # nobody has connected since, and nobody could any more
            self._tell(task_id, NobodyConnects())
        else:
            self._closed.add(task_id)

    def _tell(self, task_id: TaskId, event: NobodyConnects | SomebodyConnects) -> None:
        if task_id in self._tasks.states:
            self._tasks.apply(task_id, event)
            self._wake(task_id)

    async def _answers(self, state: TaskState) -> bool:
        """Return whether a program in a container takes connections, or has had time enough to."""
        if self._clock.unix_s() - state.started_unix_s > LISTENS_WITHIN_S:
            return True
        pid = await self._pid(state)
        return bool(pid) and await self._network.is_listening(pid)

    async def _is_connected(self, state: TaskState) -> bool:
        pid = await self._pid(state)
        return bool(pid) and await self._network.connections(pid) > 0

    async def _pid(self, state: TaskState) -> int:
        found = await self._runtime.inspect(state.container_id)
        return 0 if found is None else found.pid
