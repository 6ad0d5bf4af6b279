"""`reconcile` and placement put services that share volumes on one node."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import pytest

from dray.model import (
    Affinity,
    AffinityTarget,
    ConstraintOp,
    Dependency,
    DependencyCondition,
    Mount,
    MountKind,
    NodeCondition,
    Placement,
    PlacementConstraint,
    PublishedPort,
    PublishMode,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    ServiceSpec,
    VolumeLoss,
)
from dray.scheduler.store.core.records import VolumePin
from tests.contract.reconcile.world import World
from tests.support.builders import a_key, a_placement_node, a_record, a_service, node_id, reserving

TO_N2 = Placement(constraints=(PlacementConstraint("node.hostname", ConstraintOp.EQUAL, "n2"),))
TO_N3 = Placement(constraints=(PlacementConstraint("node.hostname", ConstraintOp.EQUAL, "n3"),))


def mounting(name: str, *volumes: str, **changes: object) -> ServiceSpec:
    """Return a service that mounts these volumes, and takes a CPU unless told otherwise."""
    spec = a_service(name, **{"reservations": reserving(cpus=1), **changes})  # type: ignore[arg-type]
    mounts = tuple(
        Mount(MountKind.VOLUME, each, f"/{number}") for number, each in enumerate(volumes)
    )
    container = replace(
        spec.task.container, mounts=mounts, placeholders=any("{{" in each for each in volumes)
    )
    return replace(spec, task=replace(spec.task, container=container))


def a_world(*specs: ServiceSpec, cpus: Iterable[float] = (4, 4, 4)) -> World:
    """Return a world of nodes with so many CPUs, and these services."""
    sizes = dict(enumerate(cpus, 1))
    world = World.of(*map(a_record, specs), nodes=len(sizes))
    world.capacities = {
        number: a_placement_node(number, cpus=size, memory_gib=64) for number, size in sizes.items()
    }
    return world


def nodes_of(world: World) -> dict[str, list[int]]:
    """Return the nodes of each service's tasks, in order."""
    found: dict[str, list[int]] = {}
    for number, tasks in world.tasks.items():
        for task in tasks:
            found.setdefault(task.slot.service, []).append(number)
    return found


def pin(world: World, volume: str, number: int) -> None:
    """Have a volume on a node."""
    world.stored[f"pin/{volume}"] = VolumePin("shop", f"shop_{volume}", node_id(number))


@pytest.mark.parametrize(
    "specs",
    [
        [mounting("a", "v1"), mounting("b", "v2"), mounting("c", "v1", "v2")],
        [
            mounting("a", "v1", "v2"),
            mounting("b", "v2", "v3"),
            mounting("c", "v3"),
            mounting("d", "v1"),
        ],
        [mounting("c", "v1"), mounting("b", "v2"), mounting("a", "v2", "v1")],
    ],
    ids=["one needs two", "over three steps", "the last first"],
)
def test_a_colocation_group_starts_on_one_node_in_one_round(specs: list[ServiceSpec]) -> None:
    """The one in the middle is not blocked by the others' choice."""
    world = a_world(*specs)
    assert world.carry_out(world.plan()) == []
    homes = nodes_of(world)
    assert homes.keys() == {spec.name for spec in specs}
    assert len({number for numbers in homes.values() for number in numbers}) == 1
    assert world.plan().notes == ()


def test_a_group_goes_to_a_node_with_capacity_for_all_its_members() -> None:
    """Packing alone would take the smallest node that has room for the first one."""
    specs = [mounting("a", "v1"), mounting("b", "v2"), mounting("c", "v1", "v2", replicas=3)]
    world = a_world(*specs, cpus=[1, 4, 5])
    assert world.settle() == []
    assert nodes_of(world) == {"a": [3], "b": [3], "c": [3, 3, 3]}


def test_replicas_that_share_a_volume_get_a_node_with_room_for_all() -> None:
    """The same holds within one service; without such a node as many start as can."""
    world = a_world(mounting("a", "v1", replicas=3), cpus=[1, 3, 2])
    assert world.settle() == []
    assert nodes_of(world) == {"a": [2, 2, 2]}
    world = a_world(mounting("a", "v1", replicas=5), cpus=[1, 3, 2])
    assert len(world.settle()) == 2
    assert nodes_of(world) == {"a": [2, 2, 2]}


def test_node_choice_counts_the_reservations_of_members_that_wait_for_a_dependency() -> None:
    """A service that waits for another one counts when that one gets its node."""
    after = (Dependency("a", DependencyCondition.STARTED),)
    late = replace(mounting("b", "v1", reservations=reserving(cpus=3)), depends_on=after)
    world = a_world(mounting("a", "v1"), late, cpus=[1, 2, 4])
    assert world.settle() == []
    assert nodes_of(world) == {"a": [3], "b": [3]}


def test_a_member_that_does_not_fit_waits_for_its_groups_node() -> None:
    """To start some of them elsewhere would keep the rest from ever starting."""
    specs = [mounting("a", "v1"), mounting("b", "v2"), mounting("c", "v1", "v2")]
    world = a_world(*specs, a_service("x", reservations=reserving(cpus=2)), cpus=[3, 2])
    world.conditions[2] = NodeCondition.UNKNOWN
    world.services = {a_key("x"): world.services[a_key("x")]}
    world.settle()
    assert nodes_of(world) == {"x": [1]}
    world.services |= {a_key(spec.name): a_record(spec) for spec in specs}
    world.conditions[2] = NodeCondition.READY
    assert [slot.service for slot in world.settle()] == ["b", "c"]
    assert nodes_of(world) == {"x": [1], "a": [1]}
    del world.services[a_key("x")]
    assert world.settle() == []
    assert nodes_of(world) == {"a": [1], "b": [1], "c": [1]}


@pytest.mark.parametrize("reason", ["too large", "constraints", "ports", "anti-affinity"])
def test_members_of_a_group_that_fits_no_node_start_on_different_nodes(reason: str) -> None:
    """Then only the one that needs both volumes cannot run, and the plan says why."""
    changes: list[dict[str, object]] = [{}, {}]
    port = (PublishedPort(80, 80, mode=PublishMode.HOST),)
    match reason:
        case "too large":
            changes = [{"reservations": reserving(cpus=3)}] * 2
        case "constraints":
            changes = [{"placement": TO_N2}, {"placement": TO_N3}]
        case "ports":
            changes = [{"ports": port}] * 2
        case "anti-affinity":
            rule = Affinity(AffinityTarget.SERVICE, "b", required=True, anti=True)
            changes = [{"dray": ServiceExtensions(affinities=(rule,))}, {}]
    one, other = (mounting(n, v, **c) for n, v, c in zip("ab", ("v1", "v2"), changes, strict=True))
    world = a_world(one, other, mounting("c", "v1", "v2"))
    for _ in range(3):
        world.carry_out(world.plan())
        world.report()
    homes = nodes_of(world)
    assert {"a", "b"} <= homes.keys()
    assert homes["a"] != homes["b"]


def test_replicas_with_per_slot_volumes_are_colocated_by_slot() -> None:
    """`{{.Task.Slot}}` in a name: the first replicas are together, the second ones, and so on."""
    own = "v-{{.Task.Slot}}"
    specs = [
        mounting("a", own, replicas=3),
        mounting("b", "w-{{.Task.Slot}}", replicas=3),
        mounting("c", own, "w-{{.Task.Slot}}", replicas=3),
    ]
    world = a_world(*specs, cpus=[3, 3, 3])
    assert world.settle() == []
    for tasks in world.tasks.values():
        assert sorted(task.slot.service for task in tasks) == ["a", "b", "c"]
        assert len({task.slot.slot for task in tasks}) == 1


@pytest.mark.parametrize("home", [1, 2, 3])
def test_all_members_go_to_the_node_where_one_of_the_volumes_is_pinned(home: int) -> None:
    """One volume is on a node already: the others' go there, over any number of steps."""
    specs = [mounting("a", "v1"), mounting("b", "v1", "v2"), mounting("c", "v2", "v3")]
    world = a_world(*specs, mounting("d", "v3"))
    pin(world, "v1", home)
    assert world.carry_out(world.plan()) == []
    assert nodes_of(world) == {name: [home] for name in "abcd"}


def test_a_service_whose_volumes_are_on_two_nodes_does_not_start_and_gets_a_note() -> None:
    """It cannot be brought together without loss; who has none of it is not held back."""
    specs = [mounting("a", "v1"), mounting("b", "v2"), mounting("c", "v1", "v2")]
    world = a_world(*specs, mounting("d", "v1", "v3"), mounting("e", "v3"))
    pin(world, "v1", 1)
    pin(world, "v2", 2)
    world.settle()
    assert nodes_of(world) == {"a": [1], "b": [2], "d": [1], "e": [1]}
    assert [(note.subject, note.message) for note in world.plan().notes] == [
        (
            "shop/c",
            "its data is on different nodes (shop_v1 on n1, shop_v2 on n2): move it to one node, "
            "or it cannot run",
        )
    ]


@pytest.mark.parametrize("loss", VolumeLoss)
def test_a_service_that_accepts_loss_does_not_wait_for_a_dead_node(loss: VolumeLoss) -> None:
    """The others follow their data, which comes back with its node."""
    new = mounting("b", "v2", dray=ServiceExtensions(volume_loss=loss))
    world = a_world(mounting("a", "v1"), new, mounting("c", "v1", "v2"))
    pin(world, "v1", 1)
    world.conditions[1] = NodeCondition.DOWN
    world.settle()
    assert bool(nodes_of(world)) == (loss is VolumeLoss.ACCEPT)


def test_global_services_form_no_colocation_group() -> None:
    """Each node has volumes of its own for them."""
    both = mounting("c", "v1", "v2", mode=ServiceMode(ServiceModeKind.GLOBAL, 0))
    large = {"reservations": reserving(cpus=2)}
    world = a_world(mounting("a", "v1", **large), mounting("b", "v2", **large), both, cpus=[3, 3])
    assert world.settle() == []
    assert nodes_of(world) == {"a": [1], "b": [2], "c": [1, 2]}
