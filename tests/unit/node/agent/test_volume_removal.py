"""A node removes only the volumes of the removed project."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from dray.daemon.log import get_logger
from dray.node.agent.volume_removal import VolumeRemover
from dray.node.runtime.core.volumes import ADOPTED_COPY, LABEL_VOLUME_ADOPTED, build_adoption_labels
from dray.node.runtime.interface import VolumeRequest
from tests.support.clusters.node_agent import CLUSTER
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime


@pytest.mark.parametrize("adoption", ["true", ADOPTED_COPY])
async def test_an_adopted_volume_goes_with_its_project(adoption):
    """The leader decides which adopted ones go; another project's stays."""
    engine = FakeEngine(lambda: 0.0)
    runtime, handled = FakeRuntime(engine), asyncio.Event()
    labels = dict(build_adoption_labels(CLUSTER, "shop", "data"))
    del labels[LABEL_VOLUME_ADOPTED]
    others = {"adopted": {LABEL_VOLUME_ADOPTED: adoption}, "foreign": {"dray.project": "blog"}}
    for name, own in (others | {"created": {}}).items():
        await runtime.ensure_volume(VolumeRequest(name, "local", (), tuple((labels | own).items())))
    no_tasks = SimpleNamespace(states={})
    remover = VolumeRemover(runtime, no_tasks, get_logger(__name__), handled.set, AsyncMock())
    async with asyncio.timeout(HANG_TIMEOUT_S), asyncio.TaskGroup() as group:
        running = group.create_task(remover.run(CLUSTER))
        remover.enqueue_removal("shop", ["adopted", "created", "foreign"])
        await handled.wait()
        running.cancel()
    assert list(engine.volumes) == ["foreign"]
