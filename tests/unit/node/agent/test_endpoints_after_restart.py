"""What a daemon that has just started publishes of the containers that its predecessor left."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dray.model import AttemptState, Health, ServiceKey
from dray.node.agent import agent
from dray.node.agent.null_adapters import NullDiscovery
from tests.support.clusters.node_agent import a_task
from tests.unit.node.agent.agent_harness import FakeRig

WEB = ServiceKey("shop", "web")


def healths(rig: FakeRig) -> list[Health]:
    """Return the health of each published endpoint."""
    return [endpoint.health for endpoint in rig.discovery.services[WEB].endpoints]


async def test_stored_endpoints_are_published_as_starting_during_an_engine_outage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They keep their connections, and are ready again once the engine has confirmed them."""
    monkeypatch.setattr(agent, "ADOPTION_WAIT_S", 0.0)
    rig = await asyncio.to_thread(FakeRig, tmp_path / "node")
    async with rig.daemon():
        await rig.assign(a_task(1))
        await rig.reached(AttemptState.RUNNING)
    rig.engine.go_away()
    rig.discovery = NullDiscovery()
    async with rig.daemon() as restarted, asyncio.timeout(rig.wait_s):
        await restarted.endpoints_published.wait()
        assert healths(rig) == [Health.STARTING]
        rig.engine.come_back()
        while healths(rig) != [Health.NONE]:
            await rig.discovery.changed.wait(rig.discovery.changed.version)


async def test_a_new_task_starts_only_when_the_dns_server_can_answer_it(tmp_path, monkeypatch):
    """The server of the previous daemon does not know its address, and would fail its queries."""
    rig = await asyncio.to_thread(FakeRig, tmp_path / "node")
    asked, handed_over = asyncio.Event(), asyncio.Event()

    async def wait_for_dns():
        asked.set()
        await handed_over.wait()

    monkeypatch.setattr(rig, "wait_for_dns", wait_for_dns)
    async with rig.daemon(), asyncio.timeout(rig.wait_s):
        await rig.assign(a_task(1))
        await asked.wait()
        assert not any(container.is_running for container in rig.engine.containers.values())
        handed_over.set()
        await rig.reached(AttemptState.RUNNING)
