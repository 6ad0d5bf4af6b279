"""The node keeps working beside containers and files that it cannot read."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import structlog.testing

from dray.cluster.compose_names import format_compose_name
from dray.model import AttemptState, SlotKey
from dray.names import TaskId
from dray.node.runtime.interface import Container
from tests.support.clusters.node_agent import a_task, task_id
from tests.support.fakes.engine import FakeContainer
from tests.unit.node.agent.agent_harness import FakeRig, running

S = AttemptState


@pytest.fixture
def rig(tmp_path: Path) -> FakeRig:
    """Return a machine."""
    return FakeRig(tmp_path / "node")


def _told(logs: list[Any], event: str) -> list[str]:
    return [str(each) for each in logs if each["event"] == event]


def _copied(rig: FakeRig, name: str, **identity: Any) -> FakeContainer:
    """Run a container with the labels of one of dray's, some of them changed."""
    (own,) = rig.engine.containers.values()
    labels = dataclasses.replace(own.request.identity, **identity)
    request = dataclasses.replace(own.request, name=name, identity=labels)
    copy = dataclasses.replace(own, container_id=f"copy{name}", request=request)
    rig.engine.containers[copy.container_id] = copy
    return copy


@pytest.mark.parametrize(
    "identity",
    [
        {"task_id": TaskId("task-of-a-newer-version")},
        {"attempt": 2**40},
        {"slot": SlotKey("shop", "web", 2**40)},
        {"attempt": 1},
        {"task_id": task_id(7)},
    ],
    ids=["task id", "attempt", "slot", "of an old attempt", "copy"],
)
async def test_a_foreign_container_with_copied_task_labels_is_ignored(
    rig: FakeRig, identity: dict[str, Any]
) -> None:
    """Somebody ran an image that was made of a task: it has the task's labels."""
    async with rig.daemon():
        await rig.assign(a_task(1))
        first = await rig.reached(S.RUNNING)
    (own,) = rig.engine.containers.values()
    if identity == {"attempt": 1}:  # the task has come further since
        own.request = dataclasses.replace(
            own.request,
            name=own.request.name.removesuffix("1") + "4",
            identity=dataclasses.replace(own.request.identity, attempt=4),
        )
    copy = _copied(rig, "debug", **identity)
    with structlog.testing.capture_logs() as logs:
        async with rig.daemon() as agent:
            await rig.assign(a_task(1), a_task(2))
            assert (await rig.reached(S.RUNNING)).container_id == first.container_id
            await rig.reached(S.RUNNING, 2)
            rig.engine.go_away()
            rig.engine.come_back()
            await rig.assign(a_task(1), a_task(2), a_task(3))
            await rig.reached(S.RUNNING, 3)
            assert agent.tasks.orphan_ids == frozenset()
    assert copy.is_running
    assert copy.container_id in rig.engine.containers
    (told,) = _told(logs, "container ignored")
    assert "debug" in told


async def test_a_container_with_incomplete_labels_is_ignored_and_logged_once(
    rig: FakeRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Half written, or of another release of dray."""
    seen: Callable[[FakeContainer], Container] = FakeContainer.seen

    def half(container: FakeContainer) -> Container:
        found = seen(container)
        is_half = found.name == "half"
        return dataclasses.replace(found, identity=None) if is_half else found

    monkeypatch.setattr(FakeContainer, "seen", half)
    async with rig.daemon():
        await rig.assign(a_task(1))
        await rig.reached(S.RUNNING)
    _copied(rig, "half")
    with structlog.testing.capture_logs() as logs:
        async with rig.daemon():
            await rig.reached(S.RUNNING)
            await rig.assign(a_task(1), a_task(2))
            await rig.reached(S.RUNNING, 2)
    assert len(running(rig)) == 3
    assert len(_told(logs, "container ignored")) == 1


@pytest.mark.parametrize("name", ["tasks.json", "assignment.json"])
@pytest.mark.parametrize("content", [b"", b'{"format":', b'{"format":99}'])
async def test_an_unreadable_state_file_is_set_aside(
    rig: FakeRig, name: str, content: bytes
) -> None:
    """After a power cut, or a way back from a newer version: what runs runs on."""
    async with rig.daemon():
        await rig.assign(a_task(1))
        before = await rig.reached(S.RUNNING)
    await asyncio.to_thread((rig.folder / name).write_bytes, content)
    with structlog.testing.capture_logs() as logs:
        async with rig.daemon():
            await rig.assign(a_task(1), a_task(2))
            after = await rig.reached(S.RUNNING)
            await rig.reached(S.RUNNING, 2)
    assert after.container_id == before.container_id
    assert await asyncio.to_thread((rig.folder / f"{name}.unreadable").read_bytes) == content
    (told,) = _told(logs, "unreadable file quarantined")
    assert name in told


async def test_settings_that_the_host_cannot_apply_are_reported(rig: FakeRig) -> None:
    """The container runs without it, and its task says so, also to the next daemon."""
    rig.engine.drops = ("mem_swappiness", "cpuset")
    async with rig.daemon():
        await rig.assign(a_task(1))
        report = await rig.reached(S.RUNNING)
        assert report.reason == "this node does not support mem_swappiness, cpuset"
    async with rig.daemon():
        assert (await rig.reached(S.RUNNING)).reason == report.reason


async def test_a_container_with_composes_name_is_adopted_without_a_record_and_removed(
    rig: FakeRig,
) -> None:
    """Its attempt's name is free, so nothing else would prevent a second container."""
    async with rig.daemon():
        await rig.assign(a_task(1))
        before = await rig.reached(S.RUNNING)
    (own,) = rig.engine.containers.values()
    own.request = dataclasses.replace(own.request, name=format_compose_name(a_task(1).slot))
    await asyncio.to_thread((rig.folder / "tasks.json").unlink)
    async with rig.daemon():
        await rig.assign(a_task(1))
        assert (await rig.reached(S.RUNNING)).container_id == before.container_id
        await rig.assign()
        await rig.until(lambda: not rig.engine.containers, "it is removed")
