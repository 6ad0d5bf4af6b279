"""A tenant's proxy sees its own containers on all nodes, with or without a leader."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace

import pytest

from dray.clock import SystemClock
from dray.docker_api import container_mirror
from dray.utils.polling import poll
from dray.views import ImageConfig, ImageInfo
from tests.contract.client.rig import running
from tests.contract.docker_api.callers import serve_caller
from tests.support.builders import a_slot, a_task, node_id
from tests.support.deadlines import HANG_TIMEOUT_S


async def _get(scene, path):
    reader, writer = await asyncio.open_unix_connection(scene.path)
    writer.write(f"GET {path} HTTP/1.0\r\nUser-Agent: Traefik 3\r\n\r\n".encode())
    response = await reader.read()
    writer.close()
    return json.loads(response.partition(b"\r\n\r\n")[2])


async def _run_remotely(scene, *numbers):
    tasks = [a_task(number, a_slot(number, "db")) for number in numbers]
    await scene.made.assign({2: tasks})
    for number, task in zip(numbers, tasks, strict=True):
        scene.made.report(replace(running(task), container_id=str(number) * 64, image_digest="i"))
    scene.made.first.relays.scripts[node_id(2)] = [ImageInfo(config=ImageConfig(("80/tcp",)))]


@pytest.mark.parametrize(
    ("caller", "count"), [("tenant's :ro task", 1), ("other tenant's task", 0)]
)
async def test_a_tenant_sees_only_its_containers(caller, count, listener, engine, tmp_path) -> None:
    """Their ports come from the image on their node, and nothing reaches the local engine."""
    async with serve_caller(caller, listener, engine, tmp_path) as scene:
        await _run_remotely(scene, 3)
        scene.made.lead()
        rows = await _get(scene, "/v1.47/containers/json")
        assert [row["Ports"] for row in rows] == [[{"PrivatePort": 80, "Type": "tcp"}]] * count
        assert ("Config" in await _get(scene, f"/containers/{'3' * 64}/json")) == bool(count)
        assert not engine.heads


async def test_assigned_containers_stay_listed_without_a_leader(
    listener, engine, tmp_path, monkeypatch
) -> None:
    """Only a task that no longer exists leaves the list."""
    monkeypatch.setattr(container_mirror, "_POLL_INTERVAL_S", 0.1)
    async with serve_caller("tenant's :ro task", listener, engine, tmp_path) as scene:
        await _run_remotely(scene, 3, 4)
        scene.made.lead()
        assert len(await _get(scene, "/containers/json")) == 2
        scene.made.lead_nobody()
        await _run_remotely(scene, 3)
        async for _ in poll(SystemClock(), 0.05, HANG_TIMEOUT_S):
            if len(rows := await _get(scene, "/containers/json")) < 2:
                break
        assert [row["Id"] for row in rows] == ["3" * 64]
