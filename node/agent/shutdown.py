"""Stops all of the node's containers gracefully, in reverse dependency order."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Final

from dray.clock import Clock
from dray.errors import DeadlineExceeded
from dray.model import AttemptState, ServiceKey, TaskSpecEntry
from dray.names import TaskId
from dray.node.agent.core.stop_gate import StopCause, decide_stop
from dray.node.agent.core.task import TaskState
from dray.node.agent.core.task_events import HostShuttingDown
from dray.node.agent.tasks.lifecycle import stop_container
from dray.node.agent.tasks.task_table import TaskTable
from dray.node.runtime.interface import Container, ContainerState, Runtime

# Beyond the grace periods: for the engine, and for endpoints to be withdrawn.
STOP_TIMEOUT_MARGIN_S: Final = 15.0
_STOPPABLE_STATES: Final = frozenset(
    {AttemptState.CREATING, AttemptState.STARTING, AttemptState.RUNNING}
)
_STATES_WITH_CONTAINER: Final = _STOPPABLE_STATES | {AttemptState.STOPPING}
_RUNNING_STATES: Final = frozenset({ContainerState.RUNNING, ContainerState.PAUSED})

SpecEntryLookup = Callable[[TaskState], TaskSpecEntry]


async def stop_all_containers(
    tasks: TaskTable,
    entry_of: SpecEntryLookup,
    wake: Callable[[TaskId], None],
    order_timeout_s: float,
) -> None:
    """Stop all containers; their stored states make them start again after the boot.

    Args:
        tasks: The node's tasks, whose runners run.
        wake: Has a task's runner read its state again.
        order_timeout_s: How long a container waits for those that depend on it. After that all
            stop at once, each with its whole grace period.

    Raises:
        DeadlineExceeded: Some do not stop: Docker does not respond.
        DrayError: The states cannot be stored.
    """

    async def stop(list_due: Callable[[], Iterable[TaskId]]) -> None:
        while _list_tasks_with_container(tasks):
            for task_id in list_due():
                tasks.apply_event(task_id, HostShuttingDown())
                wake(task_id)
            await tasks.changed.wait(tasks.changed.version)

    with contextlib.suppress(TimeoutError):  # the rest is stopped below
        async with asyncio.timeout(order_timeout_s):
            await stop(lambda: list_tasks_without_dependents(tasks.states, entry_of))
    remaining = _list_tasks_with_container(tasks)
    graces_s = (entry_of(state).template.container.stop_grace_s for state in remaining)
    try:
        async with asyncio.timeout(max(graces_s, default=0.0) + STOP_TIMEOUT_MARGIN_S):
            await stop(lambda: _list_stoppable_tasks(tasks))
    except TimeoutError:
        count = len(_list_tasks_with_container(tasks))
        raise DeadlineExceeded(f"{count} containers did not stop before the timeout") from None
    await tasks.flush()


async def stop_without_agent(
    runtime: Runtime, clock: Clock, containers: Iterable[Container], entry_of: SpecEntryLookup
) -> None:
    """Stop containers as `stop_all_containers` does, where no agent runs; nothing is stored.

    Args:
        containers: The containers; those that do not run, or are of no task, are left alone.

    Raises:
        DrayError: The engine does not respond, or a process does not exit.
    """
    states: dict[TaskId, TaskState] = {}
    for container in containers:
        if container.identity is not None and container.state in _RUNNING_STATES:
            task_id, slot = container.identity.task_id, container.identity.slot
            states[task_id] = TaskState(
                task_id, slot, state=AttemptState.RUNNING, container_id=container.container_id
            )

    async def stop(state: TaskState) -> None:
        spec = entry_of(state).template.container
        await stop_container(
            runtime, clock, state.container_id, spec, decide_stop(StopCause.ORDERED)
        )
        del states[state.task_id]
        one_stopped.set()

    one_stopped = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        while states:
            one_stopped.clear()
            ready = list_tasks_without_dependents(states, entry_of)
            if not ready and all(task.state is AttemptState.RUNNING for task in states.values()):
                ready = list(states)  # of two revisions, which depend on each other
            for task_id in ready:
                state = states[task_id]
                states[task_id] = replace(state, state=AttemptState.STOPPING)
                group.create_task(stop(state))
            await one_stopped.wait()


def list_tasks_without_dependents(
    states: Mapping[TaskId, TaskState], entry_of: SpecEntryLookup
) -> list[TaskId]:
    """Return the running tasks that no other container on this node depends on."""
    needed = {
        ServiceKey(state.slot.project, dependency.service)
        for state in states.values()
        if state.state in _STATES_WITH_CONTAINER
        for dependency in entry_of(state).depends_on
    }
    return [
        task_id
        for task_id, state in states.items()
        if state.state in _STOPPABLE_STATES and state.slot.service_key not in needed
    ]


def _list_tasks_with_container(tasks: TaskTable) -> list[TaskState]:
    return [state for state in tasks.states.values() if state.state in _STATES_WITH_CONTAINER]


def _list_stoppable_tasks(tasks: TaskTable) -> list[TaskId]:
    return [key for key, state in tasks.states.items() if state.state in _STOPPABLE_STATES]
