"""Everybody else converges, and survives a power cut, while one project waits for a GPU."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from dray.model import (
    Assignment,
    DeviceRequest,
    EventLevel,
    GpuRequest,
    ServiceRecord,
    TaskAssignment,
)
from dray.names import NodeId
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.records import EventBatch
from dray.scheduler.store.interface import Put, Txn
from tests.simulation.scheduler.virtual_time_loop import VirtualLoop, run_virtual
from tests.simulation.scheduler.world import SchedulerWorld
from tests.support.builders import a_key, a_record, a_service, reserving

OTHERS = 20
REPLICAS = 2
JOINED_S = 10.0  # of virtual time, as below: all nodes are there by then
LIMIT_S = 60.0
# What `devices: [{driver: nvidia, count: 1, capabilities: [gpu]}]` comes to.
ONE_GPU = replace(
    reserving(),
    gpu=GpuRequest(),
    devices=(DeviceRequest("nvidia", 1, capabilities=("gpu",)),),
)


def ask(world: SchedulerWorld, record: ServiceRecord) -> None:
    """Ask for a service as a user does."""
    key = a_key(record.spec.name, record.project)
    names = (keys.service_key(key), keys.revision_key(key, record.revision))
    world.data.commit(Txn((), tuple(Put(name, encode(record)) for name in names)))
    world.changed_at_s |= dict.fromkeys(names, world.now_s())


def tasks(world: SchedulerWorld, *gone: NodeId) -> list[TaskAssignment]:
    """Return what is assigned to the nodes that are there."""
    found: list[TaskAssignment] = []
    for node in world.nodes.values():
        item = world.data.item(keys.assignment_key(node.node_id))
        if item is not None and node.node_id not in gone:
            found += decode_as(item, Assignment).tasks
    return found


async def until_all_run(world: SchedulerWorld, *gone: NodeId) -> None:
    """Wait until every slot of the others has its one task."""
    wanted = {(f"p{number}", slot) for number in range(OTHERS) for slot in range(1, REPLICAS + 1)}
    end_s = world.now_s() + LIMIT_S
    while True:
        held = sorted((each.slot.project, each.slot.slot) for each in tasks(world, *gone))
        if held == sorted(wanted):
            return
        assert world.now_s() < end_s, held
        await asyncio.sleep(0.1)


def warnings(world: SchedulerWorld) -> list[str]:
    """Return what people are warned of."""
    found: list[str] = []
    for slot in range(500):
        item = world.data.item(keys.event_key(slot))
        events = () if item is None else decode_as(item, EventBatch).events
        found += [each.message for each in events if each.level is EventLevel.WARNING]
    return found


async def wait_for_gpu(loop: VirtualLoop) -> list[str]:
    """Run three nodes without GPUs; return what is broken."""
    world = SchedulerWorld(11, loop)
    world.begin()
    await asyncio.sleep(JOINED_S)
    ask(world, a_record(a_service("model", reservations=ONE_GPU), project="ai"))
    for number in range(OTHERS):
        spec = a_service(replicas=REPLICAS, reservations=reserving(cpus=0.05))
        ask(world, a_record(spec, project=f"p{number}"))
    await until_all_run(world)
    victim = next(iter(world.nodes.values()))
    victim.power_off()
    await until_all_run(world, victim.node_id)
    told = [each for each in warnings(world) if each.startswith("ai/model.1")]
    assert told[0] == (
        f"ai/model.1: no suitable node: model needs a GPU, and none of the {len(world.nodes)} "
        "nodes has one"
    )
    world.end()
    return world.broken


def test_a_project_waiting_for_a_gpu_blocks_no_other_deployment_or_failover() -> None:
    """The one that waits says why, in one sentence."""
    assert run_virtual(wait_for_gpu) == []
