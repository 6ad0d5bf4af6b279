"""Every implementation of `place` keeps its stated guarantees. Cases chosen by hand."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from dray.model import (
    Affinity,
    AffinityTarget,
    ConstraintOp,
    DeviceRequest,
    GenericResource,
    GpuRequest,
    NetworkMode,
    NodeCapacity,
    PackingPolicy,
    Placement,
    PlacementConstraint,
    Platform,
    ResourceReservations,
    ServiceExtensions,
    ServiceSpec,
    Taint,
)
from dray.scheduler.planning.placement import (
    PlacementNode,
    PlacementResult,
    RefusalReason,
    TaskGroup,
    build_placement_view,
    place,
)
from tests.contract.placement import oracle
from tests.support.builders import (
    GIB,
    a_group,
    a_placement_node,
    a_service,
    a_share,
    a_slot,
    node_id,
    reserving,
)

HUGE = 2**63 - 1  # the largest amount that the file format takes


def placed_by(nodes: list[PlacementNode], *groups: TaskGroup) -> tuple[list[str], PlacementResult]:
    """Return the names of the chosen nodes in order, and the result, after the oracle saw it."""
    result = place(build_placement_view(nodes), groups)
    oracle.check(nodes, groups, result)
    names = {node.node_id: node.name for node in nodes}
    return [names[placed.node_id] for placed in result.placed], result


def with_service(**changes: object) -> ServiceSpec:
    """Return a service whose template is changed."""
    spec = a_service()
    return replace(spec, task=replace(spec.task, **changes))  # type: ignore[arg-type]


def test_an_empty_request_gives_an_empty_result() -> None:
    """No groups, and a group without slots, give an empty result."""
    nodes = [a_placement_node()]
    assert place(build_placement_view(nodes), ()) == PlacementResult()
    nothing = place(build_placement_view(nodes), (a_group(slots=0),))
    assert (nothing.placed, nothing.unplaced) == ((), ())


def test_without_nodes_every_slot_is_unplaced() -> None:
    """With no nodes every slot is unplaced, and no node is counted."""
    result = place(build_placement_view([]), (a_group(slots=2), a_group(a_service("db"))))
    assert result.placed == ()
    assert [each.slots for each in result.unplaced] == [
        (a_slot(1), a_slot(2)),
        (a_slot(1, "db"),),
    ]
    assert all(each.refusals == () and each.closest_node is None for each in result.unplaced)


def test_a_task_with_reservations_prefers_a_used_node_to_an_empty_one() -> None:
    """Of nodes that lose alike by taking the task, one that runs something is taken."""
    busy = a_placement_node(2, running=(a_share("db", 1, reserving(cpus=1, memory_gib=1)),))
    group = a_group(a_service(reservations=reserving(cpus=1, memory_gib=1)))
    assert placed_by([a_placement_node(1), busy], group)[0] == ["n2"]


def test_the_policy_spread_takes_the_emptiest_node() -> None:
    """A service, or its project, can ask for even use of all nodes."""
    busy = a_placement_node(1, running=(a_share("db", 1, reserving(cpus=2, memory_gib=4)),))
    nodes = [busy, a_placement_node(2)]
    spread = ServiceExtensions(policy=PackingPolicy.SPREAD)
    packed = ServiceExtensions(policy=PackingPolicy.BINPACK)
    by_project = replace(a_group(), project_policy=PackingPolicy.SPREAD)
    against = replace(a_group(a_service(dray=packed)), project_policy=PackingPolicy.SPREAD)
    assert placed_by(nodes, a_group(a_service(dray=spread)))[0] == ["n2"]
    assert placed_by(nodes, by_project)[0] == ["n2"]
    assert placed_by(nodes, against)[0] == ["n1"]
    assert placed_by(nodes, a_group())[0] == ["n2"], "the default without a reservation"


def test_equal_nodes_are_taken_by_id_whatever_their_order() -> None:
    """Ties go to the lower node id, and the order in which nodes are listed means nothing."""
    nodes = [a_placement_node(number) for number in (3, 1, 2)]
    assert placed_by(nodes, a_group())[0] == ["n1"]
    groups = (a_group(slots=4), a_group(a_service("db"), slots=2))
    assert place(build_placement_view(nodes), groups) == place(
        build_placement_view(nodes[::-1]), groups
    )


@pytest.mark.parametrize("replicas", [2, 3, 5])
def test_replicas_are_placed_on_both_of_two_nodes(replicas: int) -> None:
    """No node gets all replicas of a service while another one has room."""
    nodes = [a_placement_node(1), a_placement_node(2)]
    names, _ = placed_by(nodes, a_group(slots=replicas))
    assert set(names) == {"n1", "n2"}


def test_a_new_replica_avoids_the_node_of_a_running_one() -> None:
    """What runs already counts: the second replica avoids the node of the first one."""
    nodes = [a_placement_node(1, running=(a_share(),)), a_placement_node(2)]
    names, _ = placed_by(nodes, a_group(slots=(2,), replicas_wanted=2))
    assert names == ["n2"]


def test_replicas_are_spread_even_onto_a_node_with_overbooked_memory() -> None:
    """A node far below zero in a resource that is not asked for is not preferred to apartness."""
    shrunk = a_placement_node(1, memory_gib=0, running=(a_share("db", 1, reserving(0, 64)),))
    names, _ = placed_by([shrunk, a_placement_node(2)], a_group(slots=2))
    assert set(names) == {"n1", "n2"}


def test_two_new_replicas_go_to_different_nodes_while_old_ones_run_on_both() -> None:
    """While two old replicas still run on two nodes, the two new ones go to both."""
    nodes = [a_placement_node(number, running=(a_share(),)) for number in (1, 2)]
    names, _ = placed_by(nodes, a_group(slots=2, replicas_wanted=2))
    assert set(names) == {"n1", "n2"}


@pytest.mark.parametrize(
    ("replicas", "machines", "most", "used"),
    [(3, 3, 1, 3), (3, 9, 1, 3), (20, 5, 4, 5), (22, 5, 5, 5), (20, 40, 2, 10), (40, 9, 5, 9)],
)
def test_replicas_per_node_are_capped_at_one_or_a_tenth_if_nodes_suffice(
    replicas: int, machines: int, most: int, used: int
) -> None:
    """While there are nodes for it; then they share evenly. No more nodes are used than needed."""
    spec = a_service(reservations=reserving(cpus=0.1, memory_gib=0.01))
    nodes = [a_placement_node(number, cpus=64) for number in range(1, machines + 1)]
    names, _ = placed_by(nodes, a_group(spec, slots=replicas))
    assert (max(names.count(name) for name in names), len(set(names))) == (most, used)


def test_lost_replicas_are_shared_out_among_the_nodes_that_are_left() -> None:
    """Of 20 replicas on five nodes four are lost: each other node gets one, in whichever round."""
    spec = a_service(reservations=reserving(cpus=0.1))
    nodes = [
        a_placement_node(number, cpus=64, running=(a_share(count=4),)) for number in range(1, 5)
    ]
    lost = a_group(spec, slots=(17, 18, 19, 20), replicas_wanted=20)
    assert sorted(placed_by(nodes, lost)[0]) == ["n1", "n2", "n3", "n4"]
    uneven = [*nodes[:3], a_placement_node(4, cpus=64, running=(a_share(count=5),))]
    last = a_group(spec, slots=(20,), replicas_wanted=20)
    assert placed_by(uneven, last)[0] != ["n4"]


def test_affinity_spread_over_and_binpack_override_the_even_spread_of_replicas() -> None:
    """Half of the replicas follow a preference, on however few nodes it leaves."""
    cheap = {"zone": "a", "price": "1"}
    nodes = [a_placement_node(1, labels=cheap, running=(a_share("db"),))]
    nodes += [a_placement_node(number, labels={"price": "2"}) for number in range(2, 6)]
    near = ServiceExtensions(affinities=(Affinity(AffinityTarget.SERVICE, "db"),))
    beside = placed_by(nodes, a_group(a_service(dray=near), slots=4))[0]
    assert sorted(beside) == ["n1", "n1", "n2", "n3"]
    by_rack = a_service(placement=Placement(spread_over=("node.labels.price",)))
    even = placed_by(nodes, a_group(by_rack, slots=4))[0]
    assert sorted(even) == ["n1", "n1", "n2", "n3"]
    packed = a_service(dray=ServiceExtensions(policy=PackingPolicy.BINPACK))
    assert placed_by(nodes[1:], a_group(packed, slots=4))[0] == ["n2", "n2", "n3", "n3"]
    assert sorted(placed_by(nodes, a_group(slots=4))[0]) == ["n1", "n2", "n3", "n4"]


def test_all_replicas_go_to_the_only_node_that_accepts_tasks() -> None:
    """Apart is a preference: availability of the service comes first."""
    nodes = [a_placement_node(1), a_placement_node(2, accepts_new=False)]
    assert placed_by(nodes, a_group(slots=3))[0] == ["n1"] * 3


@pytest.mark.parametrize(
    ("capacity", "asked", "reason"),
    [
        (NodeCapacity(1000, GIB), ResourceReservations(cpu_millis=400), RefusalReason.CPU),
        (
            NodeCapacity(1000, GIB),
            ResourceReservations(memory_bytes=400 * 1024**2),
            RefusalReason.MEMORY,
        ),
        (
            NodeCapacity(1000, GIB, disk_bytes=GIB),
            ResourceReservations(disk_bytes=400 * 1024**2),
            RefusalReason.DISK,
        ),
        (NodeCapacity(1000, GIB, pids=100), ResourceReservations(pids=40), RefusalReason.PIDS),
        (
            NodeCapacity(1000, GIB, tasks_max=2),
            ResourceReservations(),
            RefusalReason.NO_FREE_ADDRESS,
        ),
    ],
    ids=["cpu", "memory", "disk", "pids", "tasks"],
)
def test_a_task_beyond_a_nodes_capacity_is_refused_with_the_resource_as_reason(
    capacity: NodeCapacity, asked: ResourceReservations, reason: RefusalReason
) -> None:
    """In every resource two fit, the third is refused, and the reason names the resource."""
    nodes = [a_placement_node(1, capacity=capacity)]
    names, result = placed_by(nodes, a_group(a_service(reservations=asked), slots=3))
    assert names == ["n1", "n1"]
    assert [(count.reason, count.nodes) for count in result.unplaced[0].refusals] == [(reason, 1)]


def test_capacity_used_by_one_group_is_unavailable_to_the_next() -> None:
    """Groups have their turns in order, and the last free amount is given out once."""
    half = reserving(cpus=2)
    groups = [a_group(a_service(name, reservations=half)) for name in ("a", "b", "c")]
    names, result = placed_by([a_placement_node()], *groups)
    assert names == ["n1", "n1"]
    assert [unplaced.slots for unplaced in result.unplaced] == [(a_slot(1, "c"),)]


def test_a_node_with_overbooked_cpu_takes_only_tasks_that_reserve_no_cpu() -> None:
    """With less than nothing left of a resource, only tasks that do not ask for it fit."""
    nodes = [a_placement_node(1, cpus=1, running=(a_share("db", 1, reserving(cpus=4)),))]
    asking = a_group(a_service(reservations=ResourceReservations(cpu_millis=1)))
    assert placed_by(nodes, asking)[0] == []
    assert placed_by(nodes, a_group(a_service(reservations=reserving(0, 1))))[0] == ["n1"]


def test_unreported_disk_and_pid_capacity_does_not_limit_placement() -> None:
    """Disk and pids that are not reported are never used up, not even by the largest amounts."""
    asked = ResourceReservations(disk_bytes=HUGE, pids=HUGE)
    spec = a_service(reservations=asked)
    running = (a_share("db", 3, asked),)
    names, _ = placed_by([a_placement_node(1, running=running)], a_group(spec, slots=5))
    assert names == ["n1"] * 5


def test_reservations_that_sum_beyond_64_bits_do_not_overflow() -> None:
    """Sums beyond 64 bits neither make room out of nothing nor raise."""
    running = (a_share("db", 400, ResourceReservations(memory_bytes=HUGE)),)
    nodes = [a_placement_node(1, running=running), a_placement_node(2)]
    asking = a_service(reservations=ResourceReservations(memory_bytes=HUGE))
    assert placed_by(nodes, a_group(asking))[0] == []
    assert placed_by(nodes, a_group(a_service(reservations=reserving(0, 1))))[0] == ["n2"]
    largest = a_placement_node(3, capacity=NodeCapacity(HUGE, HUGE, HUGE, HUGE))
    assert placed_by([largest], a_group(a_service("db"), slots=2))[0] == ["n3"] * 2


CONSTRAINTS = [
    ("node.labels.disk", "ssd", {"n1"}, {"n2", "n3"}),
    ("node.labels.com.example.rack", "r1", {"n2"}, {"n1", "n3"}),
    ("node.labels.missing", "x", set(), {"n1", "n2", "n3"}),
    ("node.hostname", "n3", {"n3"}, {"n1", "n2"}),
    ("node.id", node_id(2), {"n2"}, {"n1", "n3"}),
    ("node.role", "manager", {"n1"}, {"n2", "n3"}),
    ("node.role", "worker", {"n2", "n3"}, {"n1"}),
    ("node.platform.os", "linux", {"n1", "n2", "n3"}, set()),
    ("node.platform.arch", "arm64", {"n3"}, {"n1", "n2"}),
    ("node.platform.arch", "aarch64", {"n3"}, {"n1", "n2"}),
    ("node.platform.arch", "x86_64", {"n1", "n2"}, {"n3"}),
    ("node.ip", "10.0.0.2", {"n2"}, {"n1", "n3"}),
    ("node.ip", "10.0.0.0/30", {"n1", "n2"}, {"n3"}),
    ("node.ip", "10.0.0.9/30", set(), {"n1", "n2", "n3"}),
    ("node.ip", "10.0.0", set(), set()),
    ("engine.labels.storage", "nvme", {"n2"}, {"n1", "n3"}),
    ("node.Labels.disk", "SSD", {"n1"}, {"n2", "n3"}),
    ("node.labels.Disk", "ssd", set(), {"n1", "n2", "n3"}),
    ("Node.Role", "Manager", {"n1"}, {"n2", "n3"}),
    ("NODE.HOSTNAME", "N3", {"n3"}, {"n1", "n2"}),
    ("node.labels", "x", set(), set()),
    ("engine.labels.", "x", set(), set()),
    ("nonsense", "x", set(), set()),
]


@pytest.mark.parametrize(
    ("key", "value", "equal", "not_equal"), CONSTRAINTS, ids=[" ".join(c[:2]) for c in CONSTRAINTS]
)
def test_constraints_restrict_the_nodes(
    key: str, value: str, equal: set[str], not_equal: set[str]
) -> None:
    """A constraint leaves just the right nodes; one about an unknown attribute leaves none."""
    nodes = [
        replace(a_placement_node(1, labels={"disk": "ssd"}), is_manager=True, address="10.0.0.1"),
        replace(
            a_placement_node(2, labels={"disk": "hdd", "com.example.rack": "r1"}),
            address="10.0.0.2",
            engine_labels=(("storage", "nvme"),),
        ),
        a_placement_node(3, platform=Platform(architecture="arm64", variant="v8")),
    ]
    for op, expected in ((ConstraintOp.EQUAL, equal), (ConstraintOp.NOT_EQUAL, not_equal)):
        rule = Placement((PlacementConstraint(key, op, value),), replicas_per_node_max=1)
        names, _ = placed_by(nodes, a_group(a_service(placement=rule), slots=3))
        assert set(names) == expected


@pytest.mark.parametrize(
    ("allowed", "image", "expected"),
    [
        ((), "", {"n1", "n2"}),
        (("linux/amd64",), "", {"n1"}),
        (("linux/arm64",), "", {"n2"}),
        (("linux/arm64/v8",), "", {"n2"}),
        (("linux/arm64/v7",), "", set()),
        (("linux/amd64/v2",), "", {"n1"}),
        ((), "linux/aarch64", {"n2"}),
        (("linux/amd64", "linux/arm64"), "", {"n1", "n2"}),
        (("linux/amd64", "linux/arm64"), "linux/arm64", {"n2"}),
        (("linux/amd64",), "linux/arm64", set()),
        ((), "windows/amd64", set()),
    ],
    ids=str,
)
def test_platforms_restrict_the_nodes(
    allowed: tuple[str, ...], image: str, expected: set[str]
) -> None:
    """A node must be one of the allowed platforms, and the one that the image is asked for in."""
    nodes = [
        a_placement_node(1),
        a_placement_node(2, platform=Platform(architecture="arm64", variant="v8")),
    ]
    spec = a_service(placement=Placement(platforms=allowed, replicas_per_node_max=1))
    options = replace(spec.task.container.image, platform=image)
    container = replace(spec.task.container, image=options)
    spec = replace(spec, task=replace(spec.task, container=container))
    assert set(placed_by(nodes, a_group(spec, slots=2))[0]) == expected


def test_taints_pins_and_readiness_exclude_nodes() -> None:
    """Each keeps a node out, with its own reason."""
    nodes = [
        a_placement_node(1, taints=(Taint("gpu"),)),
        a_placement_node(2, accepts_new=False),
        a_placement_node(3),
    ]
    names, result = placed_by(nodes, a_group(pinned_to=node_id(2)))
    assert names == []
    assert {(count.reason, count.nodes) for count in result.unplaced[0].refusals} == {
        (RefusalReason.PINNED_ELSEWHERE, 2),
        (RefusalReason.NOT_READY, 1),
    }
    rule = Placement(replicas_per_node_max=1)
    names, result = placed_by(nodes, a_group(a_service(placement=rule), slots=2))
    assert names == ["n3"]
    assert {count.reason for count in result.unplaced[0].refusals} == {
        RefusalReason.TAINT,
        RefusalReason.NOT_READY,
        RefusalReason.REPLICAS_PER_NODE,
    }


def test_replicas_are_spread_over_the_values_of_an_attribute() -> None:
    """The zone with the fewest replicas comes first, then the rack within it; packing last."""
    zones = {1: ("a", "x"), 2: ("a", "x"), 3: ("a", "y"), 4: ("b", "z")}
    nodes = [
        a_placement_node(number, labels={"zone": zone, "rack": rack})
        for number, (zone, rack) in zones.items()
    ]
    rule = Placement(spread_over=("node.labels.zone", "node.labels.rack"))
    names, _ = placed_by(nodes, a_group(a_service(placement=rule), slots=6))
    by_zone = [zones[int(name[1:])][0] for name in names]
    assert by_zone == ["a", "b"] * 3
    racks = [zones[int(name[1:])][1] for name in names if zones[int(name[1:])][0] == "a"]
    assert racks == ["x", "y", "x"]


def test_nodes_without_the_label_are_one_value_to_spread_over() -> None:
    """A missing label is a value like any other, and what runs already is counted."""
    nodes = [
        a_placement_node(1, labels={"zone": "a"}, running=(a_share(),)),
        a_placement_node(2),
        a_placement_node(3),
    ]
    rule = Placement(spread_over=("node.labels.zone",))
    group = a_group(a_service(placement=rule), slots=(2, 3, 4), replicas_wanted=5)
    assert placed_by(nodes, group)[0] == ["n2", "n3", "n1"]


UNKNOWN = {
    RefusalReason.GPU: [with_service(reservations=ResourceReservations(gpu=GpuRequest()))],
    RefusalReason.DEVICE: [
        with_service(reservations=ResourceReservations(devices=(request,)))
        for request in (
            DeviceRequest(count=1, capabilities=("tpu",)),
            DeviceRequest(device_ids=("0",), capabilities=("gpu",)),
        )
    ],
    RefusalReason.GENERIC_RESOURCE: [
        with_service(reservations=ResourceReservations(generic=(GenericResource("ssd", 1),)))
    ],
    RefusalReason.AFFINITY: [
        a_service(
            dray=ServiceExtensions(
                affinities=(Affinity(AffinityTarget.SERVICE, "db", required=True),)
            )
        ),
        with_service(network_mode=NetworkMode.SERVICE, network_mode_target="db"),
        with_service(network_mode=NetworkMode.CONTAINER, network_mode_target="x"),
    ],
    RefusalReason.PREFERENCE: [a_service(placement=Placement(spread_over=("engine.zone",)))],
}


@pytest.mark.parametrize(
    ("reason", "spec"),
    [(reason, spec) for reason, specs in UNKNOWN.items() for spec in specs],
    ids=[f"{reason.name}-{i}" for reason, specs in UNKNOWN.items() for i in range(len(specs))],
)
def test_a_requirement_that_no_node_meets_is_refused(
    reason: RefusalReason, spec: ServiceSpec
) -> None:
    """Nothing that was asked for is dropped: it is kept, or refused everywhere with its reason."""
    nodes = [a_placement_node(1), a_placement_node(2)]
    names, result = placed_by(nodes, a_group(spec))
    assert names == []
    assert [(count.reason, count.nodes) for count in result.unplaced[0].refusals] == [(reason, 2)]


@pytest.mark.parametrize("gpu", [GpuRequest(), GpuRequest(2), GpuRequest(1, 300)])
def test_an_unsatisfiable_gpu_request_blocks_no_other_task(gpu: GpuRequest) -> None:
    """Three nodes without GPUs: what asks for one is refused, and all others have their nodes."""
    nodes = [a_placement_node(number) for number in (1, 2, 3)]
    asks = a_group(a_service("model", reservations=ResourceReservations(gpu=gpu)))
    plain = [a_group(a_service("web")), a_group(a_service("api"), 2)]
    names, result = placed_by(nodes, *plain, asks)
    assert len(names) == 3
    assert [each.slots for each in result.unplaced] == [asks.slots]


def test_refusal_reasons_are_sorted_by_their_number_of_nodes() -> None:
    """Of a mixed refusal people read the commonest reason first, and every node counts once."""
    nodes = [
        a_placement_node(1, cpus=1, taints=(Taint("gpu"),)),
        a_placement_node(2, cpus=1),
        a_placement_node(3, cpus=1, memory_gib=0),
        a_placement_node(4, accepts_new=False),
    ]
    group = a_group(a_service(reservations=reserving(cpus=2, memory_gib=1)))
    _, result = placed_by(nodes, group)
    assert [(count.reason, count.nodes) for count in result.unplaced[0].refusals] == [
        (RefusalReason.CPU, 2),
        (RefusalReason.NOT_READY, 1),
        (RefusalReason.TAINT, 1),
    ]


def test_placement_does_not_modify_its_input() -> None:
    """Placing leaves every column of the view as it was, so that a result can be thrown away."""
    view = build_placement_view([a_placement_node(1, running=(a_share(),)), a_placement_node(2)])
    before = build_placement_view(view.nodes)
    place(view, (a_group(slots=3), a_group(a_service("db"), slots=2)))
    assert view.nodes == before.nodes
    assert view.replica_counts == before.replica_counts
    columns = [(view.capacity, before.capacity), (view.free, before.free)]
    assert all(np.array_equal(left, right) for left, right in columns)
    assert np.array_equal(view.accepts_new, before.accepts_new)
