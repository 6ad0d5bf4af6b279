"""No empty folder ever stands for data on a network file system, whatever nodes mount and when."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import event, given
from hypothesis import strategies as st

from dray.model import Mount, MountKind, NetworkMount, NodeCondition
from dray.scheduler.planning.reconcile.inputs.observed import export_at
from dray.scheduler.store.core.records import VolumePin
from tests.contract.reconcile.world import World
from tests.support.builders import a_record, a_service

PATH = "/srv/shop"
MOUNTS = [
    (),
    (NetworkMount("/srv", "nfs4 files:/srv"),),
    (NetworkMount("/srv", "nfs4 others:/srv"),),
    (NetworkMount("/srv", "nfs4 files:/srv"), NetworkMount(PATH)),
]
NODES = (1, 2, 3)


def export_of(world: World) -> str:
    """Return which data is stored as the service's; empty: none, or that of one node."""
    return next((each.export for each in world.stored.values() if isinstance(each, VolumePin)), "")


@pytest.mark.slow
@given(replicas=st.integers(1, 3), data=st.data())
def test_new_tasks_are_placed_only_on_nodes_that_mount_the_same_export(
    replicas: int, data: st.DataObject
) -> None:
    """Over mounts that come and go, nodes that die, drains, and commits cut short."""
    spec = a_service(replicas=replicas)
    container = replace(spec.task.container, mounts=(Mount(MountKind.BIND, PATH, "/data"),))
    world = World.of(a_record(replace(spec, task=replace(spec.task, container=container))))
    for _ in range(data.draw(st.integers(1, 10))):
        world.mounts = {number: data.draw(st.sampled_from(MOUNTS)) for number in NODES}
        for number in NODES:
            state = st.sampled_from([NodeCondition.READY, NodeCondition.READY, NodeCondition.DOWN])
            world.conditions[number] = data.draw(state)
        world.drained = data.draw(st.sets(st.sampled_from(NODES), max_size=1))
        before, known = export_of(world), {task.task_id for task in world.all_tasks()}
        world.carry_out(world.plan(), data.draw(st.none() | st.integers(0, 3)))
        for number in NODES:
            for task in world.tasks[number]:
                if task.task_id not in known and before:
                    event("a task was made after the data was known")
                    place = export_at(world.mounts[number], PATH)
                    assert place
                    assert place in {before, export_of(world)}
        if data.draw(st.booleans()):
            is_down = {n for n in NODES if world.conditions[n] is NodeCondition.DOWN}
            world.report()
            world.conditions |= dict.fromkeys(is_down, NodeCondition.DOWN)
