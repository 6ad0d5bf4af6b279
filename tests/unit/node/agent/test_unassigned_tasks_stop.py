"""A task that is no longer assigned when its node returns stops gracefully."""

from __future__ import annotations

import asyncio
import dataclasses

import pytest

from dray.model import AttemptState, Mount, MountKind, ServiceKey
from dray.node.agent.null_adapters import SingleDockerNetwork
from tests.support.clusters.checked_node import Machine
from tests.support.clusters.node_agent import a_task, an_entry, task_id


@pytest.mark.parametrize("has_data", [False, True])
async def test_an_unassigned_task_drains_before_stopping_unless_it_has_data(
    tmp_path, monkeypatch, has_data
):
    """It keeps its spec and a draining endpoint, unless its successor may write the same data."""
    rig = await asyncio.to_thread(Machine, tmp_path / "node")
    draining, may_stop = asyncio.Event(), asyncio.Event()

    async def list_connections(_network, _pid):
        draining.set()
        await may_stop.wait()
        return []

    monkeypatch.setattr(SingleDockerNetwork, "list_connections", list_connections)
    mounts = (Mount(MountKind.BIND, str(rig.folder), "/data"),) if has_data else ()
    async with rig.daemon() as agent:
        await rig.assign(a_task(1), entries=(an_entry(stop_grace_s=90.0, mounts=mounts),))
        await rig.reached(AttemptState.RUNNING)
        agent.tasks.replace_state(
            dataclasses.replace(agent.tasks.states[task_id(1)], address="10.192.0.2")
        )
        await rig.assign()
        if not has_data:
            await draining.wait()
            await rig.assign()
            work = agent.get_attempt_spec(agent.tasks.states[task_id(1)])
            assert work.spec_entry.template.container.stop_grace_s == 90.0
            facts = rig.discovery.services[ServiceKey("shop", "web")]
            assert (facts.service_revision, facts.endpoints[0].draining) == (0, True)
            assert all(container.is_running for container in rig.engine.containers.values())
            may_stop.set()
        await rig.gone()
        assert (rig.engine.containers, draining.is_set()) == ({}, not has_data)
