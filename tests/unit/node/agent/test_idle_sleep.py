"""A container that nobody connects to sleeps, and the next connection waits until it answers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Any, cast

import pytest

from dray.clock import ManualClock
from dray.daemon.log import get_logger
from dray.model import AttemptState
from dray.node.agent.core.published_endpoints import is_restarting_soon
from dray.node.agent.core.stop_gate import StopCause
from dray.node.agent.core.task import TaskState, next_command
from dray.node.agent.core.task_events import (
    ContainerCreated,
    ContainerStarted,
    ContainerStopped,
    ImageReady,
    WaitElapsed,
)
from dray.node.agent.null_adapters import SingleDockerNetwork
from dray.node.agent.scale_to_zero import (
    ASLEEP_POLL_INTERVAL_S,
    IDLE_TIMEOUT_S,
    POLL_INTERVAL_S,
    ScaleToZeroController,
)
from dray.node.agent.tasks.task_table import TaskTable
from tests.support.builders import a_slot, task_id

S = AttemptState
TASK, ADDRESS = task_id(1), "10.192.0.5"
FALLS_ASLEEP_S = IDLE_TIMEOUT_S + 2 * POLL_INTERVAL_S


@dataclass
class Network(SingleDockerNetwork):
    """Tells of connections as a test says; it is also the engine that knows every container."""

    come: set[str] = field(default_factory=set)
    open: int = 0
    watched: Mapping[str, bool] = field(default_factory=dict)
    pid: int = 7

    async def watch_addresses(self, watched: Mapping[str, bool]) -> None:
        """Write down what is watched."""
        self.watched = watched

    async def pop_contacted_addresses(self) -> frozenset[str]:
        """Return who came, once."""
        found, self.come = frozenset(self.come), set()
        return found

    async def count_connections(self, pid: int) -> int:
        """Return how many are open."""
        return self.open

    async def inspect(self, container_id: str) -> Any:
        """Return the container."""
        return self


class IdleTask:
    """One task that runs, and may sleep."""

    def __init__(self) -> None:
        self.clock, self.network = ManualClock(), Network()
        self.tasks = TaskTable(self.clock, get_logger(__name__), lambda data: None)
        running = TaskState(TASK, a_slot(), state=S.RUNNING, container_id="c", address=ADDRESS)
        running = replace(running, failures=50)  # before it ran well
        self.tasks.add(running)
        self.may_sleep = True

    @property
    def state(self) -> TaskState:
        """The task."""
        return self.tasks.states[TASK]

    @asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Run the loop."""
        sleeping = ScaleToZeroController(
            self.tasks,
            lambda _: self.may_sleep,
            lambda _: None,
            self.network,
            cast("Any", self.network),
            self.clock,
            get_logger(__name__),
        )
        running = asyncio.create_task(sleeping.run())
        try:
            yield
        finally:
            running.cancel()
            await asyncio.wait({running})

    async def fall_asleep(self) -> None:
        """Let time pass until the container has ended."""
        await self.clock.advance(FALLS_ASLEEP_S)
        assert (self.state.state, self.state.stop_cause) == (S.STOPPING, StopCause.IDLE)
        assert self.network.watched == {ADDRESS: True}
        self.tasks.apply_event(TASK, ContainerStopped())
        assert self.state.is_scaled_to_zero
        assert is_restarting_soon(self.state), "peers no longer lead to it"


async def test_an_idle_container_sleeps_and_a_connection_wakes_it() -> None:
    """Packets are dropped until the next attempt runs; then the connection holder takes over."""
    world = IdleTask()
    async with world.watching():
        await world.fall_asleep()
        await world.clock.advance(POLL_INTERVAL_S)
        assert next_command(world.state).not_before_at_s > world.clock.monotonic_s()
        world.network.come = {ADDRESS}
        await world.clock.advance(ASLEEP_POLL_INTERVAL_S)
        assert next_command(world.state).not_before_at_s <= world.clock.monotonic_s()
        assert is_restarting_soon(world.state), "peers no longer lead to it"
        started = ContainerStarted(world.clock.unix_s())
        for event in (
            WaitElapsed(),
            WaitElapsed(),
            ImageReady("1"),
            ContainerCreated("d", ADDRESS),
        ):
            world.tasks.apply_event(TASK, event)
        await world.clock.advance(2 * ASLEEP_POLL_INTERVAL_S)
        assert world.network.watched == {ADDRESS: True}
        world.tasks.apply_event(TASK, started)
        assert (world.state.state, world.state.attempt) == (S.RUNNING, 2)
        await world.clock.advance(ASLEEP_POLL_INTERVAL_S)
        assert world.network.watched == {ADDRESS: False}


async def test_a_paused_container_does_not_fall_asleep() -> None:
    """The next connection would start it, although its user has not resumed it."""
    world = IdleTask()
    world.tasks.set_paused("c", is_paused=True)
    async with world.watching():
        await world.clock.advance(FALLS_ASLEEP_S)
        assert world.state.state is S.RUNNING


async def test_a_connection_during_the_idle_stop_wakes_the_container() -> None:
    """Their first packets were dropped, and they try again."""
    world = IdleTask()
    async with world.watching():
        await world.clock.advance(FALLS_ASLEEP_S)
        world.network.come = {ADDRESS}
        await world.clock.advance(ASLEEP_POLL_INTERVAL_S)
        world.tasks.apply_event(TASK, ContainerStopped())
        await world.clock.advance(ASLEEP_POLL_INTERVAL_S)
        assert next_command(world.state).not_before_at_s <= world.clock.monotonic_s()


@pytest.mark.parametrize("is_open", [True, False])
async def test_a_container_with_open_or_new_connections_does_not_sleep(is_open: bool) -> None:
    """Neither with an open connection, nor while new ones come."""
    world = IdleTask()
    async with world.watching():
        world.network.open = int(is_open)
        for _ in range(4):
            await world.clock.advance(IDLE_TIMEOUT_S / 2)
            world.network.come = set() if is_open else {ADDRESS}
        assert world.state.state is S.RUNNING


async def test_a_sleeping_task_wakes_when_scale_to_zero_is_turned_off() -> None:
    """Its file asks for one replica at least."""
    world = IdleTask()
    async with world.watching():
        await world.fall_asleep()
        world.may_sleep = False
        await world.clock.advance(ASLEEP_POLL_INTERVAL_S)
        assert not world.state.is_scaled_to_zero
