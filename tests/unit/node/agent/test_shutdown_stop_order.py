"""Containers stop in the order of their dependencies when the machine goes down."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from dray.clock import ManualClock
from dray.model import AttemptState, Dependency, TaskSpecEntry
from dray.node.agent.core.task import TaskState
from dray.node.agent.shutdown import list_tasks_without_dependents, stop_without_agent
from dray.node.runtime.interface import Container, ContainerIdentity, ContainerState
from tests.support.clusters.node_agent import CLUSTER, a_task, an_entry

S = AttemptState
NEEDS = {"web": "api", "api": "db"}


def entry_of(state: TaskState) -> TaskSpecEntry:
    """Return what a task of the test runs."""
    needed = NEEDS.get(state.slot.service)
    return an_entry(state.slot.service, depends_on=(Dependency(needed),) if needed else ())


@pytest.mark.parametrize(
    ("states", "ready"),
    [
        ({"web": S.RUNNING, "api": S.RUNNING, "db": S.RUNNING}, {"web"}),
        ({"web": S.STOPPING, "api": S.RUNNING, "db": S.RUNNING}, set()),
        ({"web": S.FAILED, "api": S.RUNNING, "db": S.RUNNING}, {"api"}),
        ({"web": S.PENDING, "api": S.STOPPED, "db": S.STARTING}, {"db"}),
        ({"other": S.CREATING, "web": S.RUNNING, "db": S.RUNNING}, {"other", "web", "db"}),
        ({"web": S.PULLING}, set()),
    ],
    ids=["who needs others", "still ending", "then those", "last", "unrelated", "no container"],
)
def test_a_container_stops_after_its_local_dependents(
    states: dict[str, AttemptState], ready: set[str]
) -> None:
    """A container ends when nothing on the machine that may run depends on it."""
    tasks = [a_task(number, service) for number, service in enumerate(states, start=1)]
    known = {
        task.task_id: TaskState(task.task_id, task.slot, state=states[task.slot.service])
        for task in tasks
    }
    found = {
        known[task_id].slot.service for task_id in list_tasks_without_dependents(known, entry_of)
    }
    assert found == ready


class Engine:
    """A runtime that writes down which containers it stops; each takes a turn of the loop."""

    def __init__(self) -> None:
        self.said: list[str] = []

    async def stop(self, container_id: str, *, signal: str, grace_s: float) -> None:
        """Take a moment."""
        self.said.append(f"{container_id} is told")
        await asyncio.sleep(0)
        self.said.append(f"{container_id} has ended")


@pytest.mark.parametrize(
    ("needs", "said"),
    [
        (
            {"web": "api"},
            ["other is told", "web is told", "other has ended", "web has ended", "api is told"],
        ),
        (  # an update of two services has turned their order round
            {"web": "api", "api": "web"},
            ["other is told", "other has ended", "api is told", "web is told", "api has ended"],
        ),
    ],
    ids=["dependents first", "a circle"],
)
async def test_without_an_agent_dependents_are_stopped_before_their_dependencies(
    needs: dict[str, str], said: list[str]
) -> None:
    """In the same order; those that do not run, or are of no task, are left alone."""

    def entry_of(state: TaskState) -> TaskSpecEntry:
        needed = needs.get(state.slot.service)
        return an_entry(state.slot.service, depends_on=(Dependency(needed),) if needed else ())

    containers = [Container("foreign", "foreign", None, ContainerState.RUNNING)]
    for number, name in enumerate(("api", "other", "web", "ended"), start=1):
        task = a_task(number, name)
        identity = ContainerIdentity(CLUSTER, task.task_id, 1, task.slot)
        state = ContainerState.EXITED if name == "ended" else ContainerState.RUNNING
        containers.append(Container(name, name, identity, state))
    engine: Any = Engine()
    await stop_without_agent(engine, ManualClock(), containers, entry_of)
    assert engine.said[: len(said)] == said
    assert len(engine.said) == 6
