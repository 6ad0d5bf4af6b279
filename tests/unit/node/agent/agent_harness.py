"""Runs the agent and its task steps on the fake engine."""

from __future__ import annotations

import itertools
from pathlib import Path

from dray.model import ImageOptions, ProjectParts, PullPolicy
from dray.node.agent.core.container_request import AttemptSpec
from dray.node.agent.tasks.task_steps import TaskStepExecutor
from dray.node.runtime.interface import LogStream
from tests.support.clusters.node_agent import CLUSTER, IMAGE, Rig, a_task, an_entry
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.fakes.engine import FakeEngine, FakeProgram
from tests.support.fakes.runtime import FakeRuntime

CRASHES = ("crash",)
ENDS = ("end",)
FAILS_HOOK = ("hook",)
SICK = ("check",)
PROGRAMS: dict[tuple[str, ...], FakeProgram] = {
    CRASHES: FakeProgram(exit_code=3),
    ENDS: FakeProgram(exit_code=0),
    FAILS_HOOK: FakeProgram(exit_code=2),
    SICK: FakeProgram(exit_code=22, output=((LogStream.STDERR, b"HTTP 502\nBad Gateway"),)),
}


class FakeRig(Rig):
    """A machine with the fake engine and one image."""

    def __init__(self, folder: Path) -> None:
        seconds = itertools.count(1_700_000_000)
        self.engine = FakeEngine(lambda: float(next(seconds)), images=[IMAGE], programs=PROGRAMS)
        super().__init__(folder, lambda: FakeRuntime(self.engine))


def lengthen_log_tail_timeout(monkeypatch) -> None:
    """Let the agent read a log tail although the test's process stalls for half a second."""
    read = TaskStepExecutor._read_log_tail
    monkeypatch.setattr(
        TaskStepExecutor,
        "_read_log_tail",
        lambda steps, state, _timeout_s: read(steps, state, HANG_TIMEOUT_S),
    )


def running(rig: FakeRig) -> list[str]:
    """Return the names of the containers that run."""
    return sorted(c.seen().name for c in rig.engine.containers.values() if c.is_running)


PINNED = "example.com/app:latest@sha256:" + "1" * 64


def a_work(policy: PullPolicy = PullPolicy.MISSING, image: str = PINNED) -> AttemptSpec:
    """Return an attempt, by default with the pinned image."""
    entry = an_entry(image=ImageOptions(image, pull_policy=policy))
    return AttemptSpec(CLUSTER, "n1", a_task(), entry, ProjectParts("shop"), 1)
