"""A refusal names what is in the way, in terms of the Compose file."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    Affinity,
    AffinityTarget,
    ConstraintOp,
    DeviceRequest,
    GenericResource,
    Gpu,
    GpuRequest,
    NodeCapacity,
    Placement,
    PlacementConstraint,
    PublishedPort,
    PublishMode,
    ResourceReservations,
    ServiceExtensions,
    ServiceSpec,
    Taint,
    UpdateOrder,
    UpdatePolicy,
)
from dray.scheduler.planning.placement import (
    ColocationGroup,
    PlacementNode,
    RefusalReason,
    ResourceShortage,
    TaskGroup,
    UnplacedSlots,
    build_placement_view,
    place,
)
from tests.support.builders import (
    GIB,
    a_group,
    a_key,
    a_placement_node,
    a_service,
    a_share,
    node_id,
    reserving,
)


def refused(nodes: list[PlacementNode], group: TaskGroup) -> UnplacedSlots:
    """Return the one refusal."""
    return place(build_placement_view(nodes), [group]).unplaced[0]


def test_an_explanation_names_the_closest_node_and_what_would_fit(check_text) -> None:
    """Of nodes that lack something the one that lacks least is named, with what would fit."""
    nodes = [a_placement_node(1, cpus=1), a_placement_node(2, cpus=3, memory_gib=1)]
    group = a_group(a_service(reservations=reserving(cpus=3.5, memory_gib=1)))
    found = refused(nodes, group)
    check_text(found.explanation)
    assert found.closest_node is not None
    assert found.closest_node.node_id == node_id(2)
    assert found.closest_node.shortages == (ResourceShortage(RefusalReason.CPU, 3500, 3000),)
    asked = replace(group, spec=a_service(reservations=reserving(cpus=3, memory_gib=1)))
    assert len(place(build_placement_view(nodes), [asked]).placed) == 1


CASES = {
    "memory": a_service(reservations=reserving(memory_gib=9)),
    "disk": a_service(reservations=ResourceReservations(disk_bytes=2 * GIB)),
    "pids": a_service(reservations=ResourceReservations(pids=200)),
    "gpus": a_service(reservations=ResourceReservations(gpu=GpuRequest(2))),
    "generic": a_service(reservations=ResourceReservations(generic=(GenericResource("ssd", 3),))),
    "no such resource": a_service(
        reservations=ResourceReservations(generic=(GenericResource("fpga", 1),))
    ),
    "constraint": a_service(
        placement=Placement((PlacementConstraint("node.labels.disk", ConstraintOp.EQUAL, "nvme"),))
    ),
    "constraint on a label that the node lacks": a_service(
        placement=Placement((PlacementConstraint("node.labels.rack", ConstraintOp.EQUAL, "r1"),))
    ),
    "constraint that forbids": a_service(
        placement=Placement(
            (PlacementConstraint("node.labels.disk", ConstraintOp.NOT_EQUAL, "ssd"),)
        )
    ),
    "constraint on the role": a_service(
        placement=Placement((PlacementConstraint("node.role", ConstraintOp.EQUAL, "manager"),))
    ),
    "constraint on the address": a_service(
        placement=Placement((PlacementConstraint("node.ip", ConstraintOp.EQUAL, "10.0.1.0/24"),))
    ),
    "constraint on a label that the engine lacks": a_service(
        placement=Placement(
            (PlacementConstraint("engine.labels.storage", ConstraintOp.EQUAL, "nvme"),)
        )
    ),
    "platform": a_service(placement=Placement(platforms=("linux/arm64",))),
    "affinity": a_service(
        dray=ServiceExtensions(affinities=(Affinity(AffinityTarget.SERVICE, "db", required=True),))
    ),
    "preference": a_service(placement=Placement(spread_over=("engine.x",))),
    "device": a_service(
        reservations=ResourceReservations(devices=(DeviceRequest(capabilities=("tpu",)),))
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_every_reason_has_advice_with_its_compose_key(name: str, check_text) -> None:
    """The advice names the key of the file that is in the way, and what would change it."""
    capacity = NodeCapacity(
        4000,
        8 * GIB,
        disk_bytes=GIB,
        pids=100,
        gpus=(Gpu("a", "T4"),),
        generic=(GenericResource("ssd", 2),),
    )
    node = a_placement_node(1, capacity=capacity, labels={"disk": "ssd"})
    node = replace(node, address="10.0.0.1")
    found = refused([node], a_group(CASES[name]))
    check_text(found.explanation)


def test_refusals_for_taints_ports_limits_and_pins_have_advice(check_text) -> None:
    """Taints, ports, limits of replicas, pins, addresses and readiness are explained too."""
    port = PublishedPort(80, 80, mode=PublishMode.HOST)
    on_port = a_service(ports=(port,))
    limited = a_service(placement=Placement(replicas_per_node_max=1))
    running = replace(a_share(), spec=on_port)
    cases: list[tuple[PlacementNode, ServiceSpec]] = [
        (a_placement_node(1, taints=(Taint("gpu", "yes"),)), a_service()),
        (a_placement_node(1, running=(running,)), on_port),
        (a_placement_node(1, running=(a_share(),)), limited),
        (a_placement_node(1, accepts_new=False), a_service()),
        (
            a_placement_node(1, capacity=NodeCapacity(1, 1, tasks_max=0)),
            a_service(),
        ),
        (
            a_placement_node(1, running=(a_share("db", 1, reserving(cpus=4)),)),
            a_service(reservations=reserving(cpus=1)),
        ),
    ]
    advices = [refused([node], a_group(spec)).explanation for node, spec in cases]
    pinned = a_group(pinned_to=node_id(9))
    check_text([*advices, refused([a_placement_node(1)], pinned).explanation])


def test_a_pending_colocation_group_lists_its_members(check_text) -> None:
    """Also when it follows data that is on a node without room, or that takes nothing."""
    spec = a_service(reservations=reserving(cpus=2))
    tasks = ((a_key("db"), spec, 1), (a_key("web"), spec, 1))
    group = replace(a_group(spec), colocation_group=ColocationGroup("shop/data", tasks))
    full = a_placement_node(2, running=(a_share("x", 1, reserving(cpus=3)),))
    waiting = refused([a_placement_node(1, cpus=2), full], group)
    follows = replace(group, colocation_group=ColocationGroup("shop/data", tasks, node_id(2)))
    away = a_placement_node(2, accepts_new=False)
    advices = [refused([a_placement_node(1), node], follows).explanation for node in (full, away)]
    unmounted = replace(a_group(spec), allowed_nodes=frozenset())
    check_text(
        [waiting.explanation, *advices, refused([a_placement_node(1)], unmounted).explanation]
    )


def advice(
    nodes: list[PlacementNode], spec: ServiceSpec, waiting: int, pinned: bool = False
) -> str:
    """Return what would have to change, when so many tasks are to be placed."""
    group = a_group(spec, waiting, pinned_to=node_id(1) if pinned else None)
    return refused(nodes, group).explanation.rpartition("; ")[2]


CPUS = 'deploy.resources.reservations.cpus: "{}" would fit{}'


def test_the_suggested_reservation_fits_all_pending_tasks() -> None:
    """The largest amount with which every waiting task has room, on whichever nodes."""
    two = [a_placement_node(1, cpus=3), a_placement_node(2, cpus=2)]
    big = a_service(reservations=reserving(cpus=3.5))
    assert advice(two, big, 1) == CPUS.format("3", "")
    assert advice(two, big, 2) == CPUS.format("2", " all 2")
    assert advice(two, big, 3) == CPUS.format("1.5", " all 3")
    assert advice(two, big, 5) == CPUS.format("1", " all 5")
    assert advice([*two, a_placement_node(3, accepts_new=False)], big, 3) == CPUS.format(
        "1.5", " all 3"
    )
    assert advice(two, big, 2, pinned=True) == CPUS.format("1.5", " all 2")


def test_a_suggested_reservation_says_how_many_tasks_fit_under_other_limits() -> None:
    """Memory, addresses, ports and limits per node stay as they are; what fits is counted."""
    node = a_placement_node(1, cpus=3, memory_gib=2)
    both = a_service(reservations=reserving(cpus=3.5, memory_gib=1))
    assert advice([node], both, 2) == CPUS.format("1.5", " all 2")
    assert advice([node], both, 3) == CPUS.format("3", " 1 of 3")
    port = PublishedPort(80, 80, mode=PublishMode.HOST)
    for limited in (
        replace(both, ports=(port,)),
        replace(both, placement=Placement(replicas_per_node_max=1)),
    ):
        assert advice([node, a_placement_node(2, cpus=2)], limited, 2) == CPUS.format("2", " all 2")
        assert advice([node], limited, 2) == CPUS.format("3", " 1 of 2")
    more = a_service(reservations=reserving(cpus=3.5, memory_gib=3))
    assert advice([node], more, 2).endswith("memory: 2GiB would fit 1 of 2")
    apart = Affinity(AffinityTarget.SERVICE, "web", required=True, anti=True)
    kept_apart = replace(both, dray=ServiceExtensions(affinities=(apart,)))
    assert advice([node], kept_apart, 2) == CPUS.format("3", " 1 of 2")


def test_a_suggested_reservation_counts_running_tasks_as_free_only_for_stop_first() -> None:
    """What they have counts as free when they make way first, and only then."""
    asked = reserving(memory_gib=3)
    running = replace(a_share(count=2), reservations=asked)
    node = a_placement_node(1, memory_gib=8, running=(running,))
    spec = a_service(replicas=3, reservations=asked)
    assert advice([node], spec, 1) == (
        "deploy.resources.reservations.memory: 2730MiB for each of the 3 replicas would fit"
    )
    stays = replace(spec, update=UpdatePolicy(order=UpdateOrder.START_FIRST))
    assert advice([node], stays, 1).endswith("memory: 2GiB would fit")
    older = replace(running, reservations=reserving(memory_gib=1))
    both = a_placement_node(1, memory_gib=4, running=(older,))
    assert advice([both], spec, 1).endswith("memory: 1365MiB for each of the 3 replicas would fit")
    ends = a_placement_node(1, memory_gib=8, running=(replace(running, stopping_count=2),))
    assert advice([ends], spec, 1).endswith("memory: 2GiB would fit")
    limited = replace(spec, placement=Placement(replicas_per_node_max=3))
    # Not the 2 GiB that are free: those that run would come to ask for more than they do.
    assert advice([both], limited, 2).endswith(
        "memory: 1365MiB for each of the 4 replicas would fit 1 of the 2 that wait"
    )


def test_suggested_gpu_counts_and_per_node_limits_cover_all_pending_tasks() -> None:
    """Whole devices, parts of one, and replicas of a node."""
    capacity = NodeCapacity(64_000, 64 * GIB, gpus=tuple(Gpu(each, "T4") for each in "abcd"))
    node = a_placement_node(1, capacity=capacity)
    whole = a_service(reservations=ResourceReservations(gpu=GpuRequest(8)))
    assert advice([node], whole, 1) == "x-dray.gpu.count: 4 would fit"
    assert advice([node], whole, 2) == "x-dray.gpu.count: 2 would fit all 2"
    assert advice([node], whole, 5) == "x-dray.gpu.count: 4 would fit 1 of 5"
    limited = a_service(placement=Placement(replicas_per_node_max=1))
    line = "deploy.placement.max_replicas_per_node"
    two = [a_placement_node(1), a_placement_node(2)]
    assert advice(two, limited, 4) == f"{line}: 2 would fit all 2"
    assert advice(two, limited, 5) == f"{line}: 3 would fit all 3"
    tight = replace(limited, task=a_service(reservations=reserving(cpus=2)).task)
    assert advice(two, tight, 4) == f"{line}: 2 would fit all 2"
    assert advice(two, tight, 5) == f"{line}: 2 would fit 2 of 3"


def test_an_unplaceable_gang_explains_the_shortage_and_names_the_gang_key() -> None:
    """The group that found no room says what it lacked; the others that the project is whole."""
    groups = [
        replace(a_group(a_service("a", reservations=reserving(cpus=2))), gang_name="shop"),
        replace(a_group(a_service("b", reservations=reserving(cpus=8))), gang_name="shop"),
    ]
    first, second = place(build_placement_view([a_placement_node(1)]), groups).unplaced
    assert "x-dray.gang" in first.explanation
    assert "4 CPUs free (needs 8)" in second.explanation


def test_a_cluster_without_nodes_suggests_dray_join() -> None:
    """Without nodes there is a next step all the same."""
    assert "dray join" in refused([], a_group()).explanation
