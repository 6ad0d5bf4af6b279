"""The leader runs metric commands in containers, outside its loop."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from dray.clock import ManualClock
from dray.cluster.relay_messages import OpenRelay
from dray.errors import Unavailable
from dray.model import Autoscale, QueueTarget
from dray.scheduler.features.autoscaling.external_metrics import MEASURE_INTERVAL_S, ExternalMetrics
from dray.scheduler.planning.reconcile import AssignedTask
from dray.scheduler.planning.scaling.metric_values import MetricValue
from dray.views import ExecOutput
from tests.support.builders import a_key, a_task, node_id

TASK = AssignedTask(node_id(1), a_task(1))
NO_SERVICES: dict[str, AssignedTask | None] = {}


class Relays:
    """Runs commands that print how often they were run; without nodes when `is_away`."""

    def __init__(self) -> None:
        self.asked: list[tuple[str, ...]] = []
        self.is_away = False
        self.answers = asyncio.Event()
        self.answers.set()

    @asynccontextmanager
    async def open(self, node: str, request: OpenRelay) -> AsyncIterator[Any]:
        """Open a relay."""
        assert node == TASK.node_id
        assert request.exec is not None
        self.asked.append(request.exec.command)
        if self.is_away:
            raise Unavailable("the node has no stream")
        await self.answers.wait()
        yield self

    async def output(self) -> AsyncIterator[ExecOutput]:
        """Yield what the command prints."""
        yield ExecOutput(stdout=str(len(self.asked)).encode())
        yield ExecOutput(exit_code=0)


async def asked(questions: ExternalMetrics, bounds: Autoscale) -> dict[str, MetricValue]:
    """Return the last answers, once all questions that are due were answered."""
    async with asyncio.TaskGroup() as group:
        questions.poll_metric_values(a_key(), bounds, TASK, NO_SERVICES.__getitem__, group)
    async with asyncio.TaskGroup() as group:
        return questions.poll_metric_values(a_key(), bounds, TASK, NO_SERVICES.__getitem__, group)


async def test_a_metric_command_is_rerun_after_its_interval() -> None:
    """Its answer holds until then; a failure is an answer without a number."""
    relays, clock = Relays(), ManualClock()
    questions = ExternalMetrics(relays, clock)
    bounds = Autoscale(1, 5, queue=QueueTarget("llen jobs", 10))
    assert await asked(questions, bounds) == {"queue": MetricValue(1.0)}
    assert await asked(questions, bounds) == {"queue": MetricValue(1.0)}
    assert [command[-1] for command in relays.asked] == ["llen jobs"]
    await clock.advance(MEASURE_INTERVAL_S)
    relays.is_away = True
    assert await asked(questions, bounds) == {
        "queue": MetricValue(problem="the node has no stream")
    }


async def test_a_metric_command_never_runs_twice_at_once() -> None:
    """However long an answer takes, and others wait for theirs."""
    relays, clock = Relays(), ManualClock()
    questions = ExternalMetrics(relays, clock)
    relays.answers.clear()
    async with asyncio.TaskGroup() as group:
        for _ in range(3):
            bounds = Autoscale(1, 5, queue=QueueTarget("x", 10))
            questions.poll_metric_values(a_key(), bounds, TASK, NO_SERVICES.__getitem__, group)
            await clock.advance(3 * MEASURE_INTERVAL_S)
            questions.drop_unused_measurements()
        relays.answers.set()
    assert len(relays.asked) == 1


def test_a_metric_command_runs_in_a_shell_and_keeps_output_and_exit_code() -> None:
    """By a shell, which is ended when it takes too long."""
    relays = Relays()
    questions = ExternalMetrics(relays, ManualClock())
    text = """printf '%s' "$((6 * 7))"; exit 3"""
    asyncio.run(asked(questions, Autoscale(1, 5, queue=QueueTarget(text, 10))))
    done = subprocess.run(relays.asked[0], capture_output=True, check=False)
    assert (done.stdout, done.returncode) == (b"42", 3)
