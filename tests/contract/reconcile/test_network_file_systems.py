"""Data on network file systems follows its tasks, and is never taken for an empty folder."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    AttemptReport,
    AttemptState,
    Mount,
    MountKind,
    NetworkMount,
    NodeCondition,
    ServiceExtensions,
    ServiceSpec,
    VolumeLoss,
)
from dray.scheduler.planning.reconcile import MoveTask, StopTask
from dray.scheduler.store.core.records import VolumePin
from tests.contract.reconcile.world import World
from tests.support.builders import a_record, a_service, node_id

FILES = (NetworkMount("/srv", "nfs4 files:/srv"),)
OTHERS = (NetworkMount("/srv", "nfs4 others:/srv"),)
ACCEPTING = ServiceExtensions(volume_loss=VolumeLoss.ACCEPT)


def mounting(*mounts: Mount, name: str = "web", **changes: object) -> ServiceSpec:
    """Return a service with these mounts; none: a folder below /srv."""
    spec = a_service(name, **changes)  # type: ignore[arg-type]
    mounts = mounts or (Mount(MountKind.BIND, "/srv/shop", "/data"),)
    container = replace(spec.task.container, mounts=mounts)
    return replace(spec, task=replace(spec.task, container=container))


def a_world(
    *specs: ServiceSpec, mounts: dict[int, tuple[NetworkMount, ...]], nodes: int = 3
) -> World:
    """Return a world with such services, and these network mounts by node."""
    world = World.of(*map(a_record, specs), nodes=nodes)
    world.mounts = mounts
    return world


def homes(world: World) -> list[int]:
    """Return the nodes of all tasks that are to run."""
    return [number for number, tasks in world.tasks.items() for task in tasks if not task.stop]


def exports(world: World) -> dict[str, str]:
    """Return the stored network data by volume."""
    pins = [each for each in world.stored.values() if isinstance(each, VolumePin)]
    return {pin.volume: pin.export for pin in pins}


def test_replicas_run_on_any_node_with_the_same_mount() -> None:
    """Each on a node of its own, but none where the folder would be empty."""
    world = a_world(mounting(replicas=3), mounts={1: FILES, 2: FILES, 4: FILES}, nodes=4)
    assert world.settle() == []
    assert homes(world) == [1, 2, 4]
    assert exports(world) == {"/srv/shop": "nfs4 files:/srv/shop"}


def test_a_task_on_a_dead_node_moves_only_to_a_node_with_the_same_nfs_mount() -> None:
    """Also when nobody has ever heard from that node in this term; without a mount it waits."""
    world = a_world(mounting(dray=ACCEPTING), mounts={2: FILES, 3: FILES})
    world.settle()
    assert homes(world) == [2]
    world.conditions[2] = NodeCondition.DOWN
    world.mounts = {3: FILES}
    world.settle()
    assert homes(world) == [3]
    world.conditions[3] = NodeCondition.DOWN
    world.mounts = {}
    assert len(world.settle()) == 1
    assert 1 not in homes(world)
    world.conditions[2] = NodeCondition.READY
    world.mounts = {2: FILES}
    assert world.settle() == []
    assert homes(world) == [2]


def test_replicas_avoid_a_node_with_another_export_at_the_same_path() -> None:
    """The first task decides, and the others go where the same is."""
    world = a_world(mounting(replicas=2), mounts={1: FILES, 2: OTHERS, 3: FILES})
    assert world.settle() == []
    assert homes(world) == [1, 3]


def test_the_recorded_export_changes_only_when_no_node_mounts_it_any_more() -> None:
    """As long as others have it. When nobody does, its server has got another name."""
    world = a_world(mounting(dray=ACCEPTING), mounts={1: FILES, 2: FILES})
    world.settle()
    assert homes(world) == [1]
    world.mounts = {1: OTHERS, 2: FILES}
    world.settle()
    assert exports(world) == {"/srv/shop": "nfs4 files:/srv/shop"}
    world.conditions[1] = NodeCondition.DOWN
    world.settle()
    assert homes(world) == [2]
    world.mounts = {1: OTHERS, 2: OTHERS}
    world.settle()
    assert exports(world) == {"/srv/shop": "nfs4 others:/srv/shop"}


def test_a_local_mount_below_an_nfs_mount_pins_replicas_to_one_node() -> None:
    """A local disk below a network file system holds data of its node."""
    mounts = (*FILES, NetworkMount("/srv/shop"))
    world = a_world(mounting(replicas=2), mounts={1: mounts, 2: mounts, 3: mounts})
    assert world.settle() == []
    assert len(set(homes(world))) == 1
    assert exports(world) == {"/srv/shop": ""}


def test_pinned_data_can_move_once_its_node_reports_it_as_nfs() -> None:
    """As soon as its node says what it is; of a node that says nothing it stays pinned."""
    world = a_world(mounting(), mounts={})
    world.settle()
    assert (homes(world), exports(world)) == ([1], {"/srv/shop": ""})
    world.conditions[1] = NodeCondition.DOWN
    world.mounts = {2: FILES}
    world.settle()
    assert homes(world) == [1]
    world.conditions[1] = NodeCondition.READY
    world.mounts = {1: FILES, 2: FILES}
    world.settle()
    assert exports(world) == {"/srv/shop": "nfs4 files:/srv/shop"}
    world.drained = {1}
    world.settle()
    assert homes(world) == [2]


@pytest.mark.parametrize(("is_read_only", "home"), [(False, 1), (True, 2)])
def test_only_a_writer_of_a_share_waits_for_a_silent_node(is_read_only: bool, home: int) -> None:
    """The node may only be cut off from the cluster, and not from the file server."""
    mount = Mount(MountKind.BIND, "/srv/shop", "/data", read_only=is_read_only)
    world = a_world(mounting(mount), mounts={1: FILES, 2: FILES})
    world.settle()
    world.conditions[1] = NodeCondition.DOWN
    world.settle()
    assert homes(world) == [home]


@pytest.mark.parametrize("reason", ["drained", "isolated"])
def test_a_writer_of_network_data_moves_stop_first(reason: str) -> None:
    """The old task ends first; if no other node has the data, it stays."""
    world = a_world(mounting(), mounts={1: FILES, 2: FILES})

    def leave(*numbers: int) -> None:
        if reason == "drained":
            world.drained = set(numbers)
        else:
            world.conditions |= dict.fromkeys(numbers, NodeCondition.ISOLATED)

    world.settle()
    leave(1)
    world.carry_out(world.plan())
    tasks = world.all_tasks()
    assert [task.stop for task in tasks] == [True]
    world.attempts[tasks[0].task_id] = AttemptReport(tasks[0].task_id, 1, AttemptState.STOPPED)
    world.carry_out(world.plan())
    assert homes(world) == [2]
    leave(1, 2)
    plan = world.plan()
    assert not [each for each in plan.actions if isinstance(each, StopTask | MoveTask)]
    assert len(plan.notes) == 1


def test_local_data_pins_a_task_that_also_has_network_data() -> None:
    """Its node must have both; services that share only network data need not be together."""
    both = (Mount(MountKind.BIND, "/srv/shop", "/data"), Mount(MountKind.VOLUME, "own", "/own"))
    specs = [mounting(*both, name="a", replicas=2), mounting(name="b", replicas=2)]
    world = a_world(*specs, mounts={2: FILES, 3: FILES})
    assert world.settle() == []
    found = {
        name: {n for n, tasks in world.tasks.items() for t in tasks if t.slot.service == name}
        for name in "ab"
    }
    assert len(found["a"]) == 1
    assert found["b"] == {2, 3}
    assert exports(world)["shop_own"] == ""
    (home,) = found["a"]
    world.conditions[home] = NodeCondition.DOWN
    world.settle()
    assert node_id(home) in {
        pin.node_id for pin in world.stored.values() if isinstance(pin, VolumePin)
    }
    assert {n for n, tasks in world.tasks.items() for t in tasks if t.slot.service == "a"} == {home}
