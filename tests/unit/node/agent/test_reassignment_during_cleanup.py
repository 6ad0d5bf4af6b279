"""An assignment that arrives while an ended task is cleaned up is not lost."""

from __future__ import annotations

import asyncio

import pytest

from dray.model import AttemptState
from dray.node.agent.tasks.task_runner import TaskRunner
from dray.node.agent.tasks.task_steps import TaskStepExecutor
from tests.support.clusters.node_agent import a_task
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.unit.node.agent.agent_harness import FakeRig


@pytest.fixture
def rig(tmp_path):
    """Return a node with a fake engine."""
    return FakeRig(tmp_path / "node")


@pytest.mark.parametrize("is_kept", [False, True])
async def test_a_task_that_is_listed_again_during_its_cleanup_is_not_forgotten(
    rig, monkeypatch, is_kept
):
    """No later assignment need come, so the leader would wait for its report for ever."""
    task, is_removed = a_task(stop=True), asyncio.Queue()
    clean_up, finish = TaskStepExecutor.clean_up_task, TaskRunner._wait_or_remove_finished_task

    async def clean_up_and_list_again(steps, work, state):
        await clean_up(steps, work, state)
        await (rig.assign(kept=(task.task_id,)) if is_kept else rig.assign(task))
        has_cleaned_up.set()

    async def note_result(runner, state):
        result = await finish(runner, state)
        if has_cleaned_up.is_set():
            is_removed.put_nowait(result)
        return result

    has_cleaned_up = asyncio.Event()
    monkeypatch.setattr(TaskStepExecutor, "clean_up_task", clean_up_and_list_again)
    monkeypatch.setattr(TaskRunner, "_wait_or_remove_finished_task", note_result)
    async with asyncio.timeout(HANG_TIMEOUT_S), rig.daemon() as agent:
        await rig.assign(a_task())
        await rig.reached(AttemptState.RUNNING)
        await rig.assign(task)
        await rig.reached(AttemptState.STOPPED)
        await rig.assign()
        assert not await is_removed.get()
        assert task.task_id in agent.tasks.states
