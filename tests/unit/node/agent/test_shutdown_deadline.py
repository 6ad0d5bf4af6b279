"""At a shutdown, a container waits for its dependents only until the deadline of the order."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from unittest.mock import Mock

import pytest

from dray.clock import ManualClock
from dray.errors import DeadlineExceeded
from dray.model import AttemptState, Dependency
from dray.node.agent.core.task import TaskState
from dray.node.agent.shutdown import STOP_TIMEOUT_MARGIN_S, stop_all_containers, stop_without_agent
from dray.node.agent.tasks.task_table import TaskTable
from dray.node.runtime.interface import Container, ContainerIdentity, ContainerState
from tests.simulation.scheduler.virtual_time_loop import run_virtual
from tests.support.clusters.node_agent import CLUSTER, a_task, an_entry

ORDER_TIMEOUT_S = 30.0


def entry_of(state):
    """Return what a task runs: web depends on db."""
    service = state.slot.service
    return an_entry(service, depends_on=(Dependency("db"),) if service == "web" else ())


def shut_down(**stops_s):
    """Stop web and db, which take that long; return when each was woken, and the end."""
    times_s = {}

    async def run(loop):
        tasks = TaskTable(ManualClock(), Mock(), Mock())
        for number, service in enumerate(("web", "db", "failed"), 1):
            task = a_task(number, service)
            state = AttemptState.RUNNING if service in stops_s else AttemptState.FAILED
            tasks.add(TaskState(task.task_id, task.slot, state=state, container_id=service))

        def wake(task_id):
            state = tasks.states[task_id]
            times_s.setdefault(state.slot.service, []).append(loop.time())
            stopped = replace(state, state=AttemptState.STOPPED)
            loop.call_later(stops_s[state.slot.service], tasks.replace_state, stopped)

        await stop_all_containers(tasks, entry_of, wake, ORDER_TIMEOUT_S)
        times_s["end"] = [loop.time()]

    run_virtual(run)
    return {name: [round(time_s) for time_s in times] for name, times in times_s.items()}


def test_a_database_stops_after_its_client():
    """The shutdown goes on as soon as both have stopped."""
    assert shut_down(web=3, db=2) == {"web": [0], "db": [3], "end": [5]}


def test_a_slow_client_delays_its_database_only_until_the_deadline():
    """Otherwise the power would be cut before the database has had its signal."""
    assert shut_down(web=40, db=2) == {"web": [0], "db": [30], "end": [40]}


def test_a_container_that_never_stops_fails_the_shutdown():
    """The caller must not take its volumes for quiet."""
    with pytest.raises(DeadlineExceeded, match="1 containers"):
        shut_down(web=3, db=1_000 * STOP_TIMEOUT_MARGIN_S)


def test_without_an_agent_a_database_waits_although_other_containers_stop():
    """While its client is stopping nothing is due, which is not a cycle of dependencies."""
    stops_s, signalled_s, containers = {"web": 5, "db": 1, "other": 1}, {}, []
    for number, service in enumerate(stops_s, 1):
        task = a_task(number, service)
        identity = ContainerIdentity(CLUSTER, task.task_id, 1, task.slot)
        containers.append(Container(service, service, identity, ContainerState.RUNNING))

    async def run(loop):
        async def stop(container_id, **_):
            signalled_s.setdefault(container_id, round(loop.time()))
            await asyncio.sleep(stops_s[container_id])

        await stop_without_agent(Mock(stop=stop), ManualClock(), containers, entry_of)

    run_virtual(run)
    assert signalled_s == {"web": 0, "other": 0, "db": 5}
