"""Rounds with priorities, gangs and GPUs, each planned from what the last one stored."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from dray.model import (
    AttemptState,
    Availability,
    ConstraintOp,
    Dependency,
    GpuRequest,
    Mount,
    MountKind,
    NetworkMode,
    Placement,
    PlacementConstraint,
    Platform,
    ProjectSpec,
    PublishedPort,
    PublishMode,
    ResourceReservations,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    ServiceRecord,
    SlotKey,
    UpdateOrder,
    UpdatePolicy,
)
from dray.model.resources import Gpu
from dray.names import NodeId
from dray.scheduler.planning.reconcile import ActionReason, StopTask
from dray.scheduler.planning.reconcile.task_limits import TASK_CAPACITY_BOUND_MIN
from dray.scheduler.planning.round.events import task_action_events
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from tests.support.builders import (
    GIB,
    a_node,
    a_record,
    a_service,
    node_id,
    reserving,
)
from tests.unit.scheduler.planning.round.in_memory_leader import ROOM, ROUNDS, Leader, asking


def test_a_higher_priority_task_preempts_as_few_lower_priority_tasks_as_needed() -> None:
    """As few as it needs are told to stop; the room is its own, and what was displaced waits."""
    leader = Leader(1, ROOM)
    leader.ask(asking("batch", 4, 1.0, priority=-5))
    leader.settle()
    assert leader.running("batch") == [1, 2, 3, 4]
    leader.ask(asking("web", 1, 2.0, priority=5, preempt=True))
    planned = leader.round()
    stops = [step.action for step in planned.steps if isinstance(step.action, StopTask)]
    assert [(each.slot.slot, each.reason) for each in stops] == [
        (4, ActionReason.DISPLACED),
        (3, ActionReason.DISPLACED),
    ]
    leader.settle()
    assert (leader.running("web"), leader.running("batch")) == ([1], [1, 2])


def test_a_huge_replica_count_is_only_partly_planned_with_a_note() -> None:
    """What there is room for runs, a few more are tried, and a note tells of the others."""
    leader = Leader(2, ROOM)
    leader.ask(asking("web", 20_000, 1.0))
    planned = leader.round()
    assert len(planned.steps) + planned.unplaced_count == TASK_CAPACITY_BOUND_MIN
    [note] = planned.plan.notes
    assert note.subject == "shop/web"
    assert note.message.startswith("19000 of its 20000 replicas are not tried yet: ")
    leader.settle()
    assert leader.running("web") == list(range(1, 9))


@pytest.mark.parametrize("is_gang", [False, True])
def test_a_service_with_as_many_replicas_as_the_cluster_has_addresses_runs_them_all(
    is_gang: bool,
) -> None:
    """They are more than are tried without a look at the nodes."""
    leader = Leader(3, ROOM, ProjectSpec("shop", gang=is_gang))
    leader.ask(asking("web", 3 * ROOM.tasks_max, 0.0))
    leader.settle()
    assert len(leader.tasks()) == 3 * ROOM.tasks_max > TASK_CAPACITY_BOUND_MIN


@pytest.mark.parametrize("order", UpdateOrder)
@pytest.mark.parametrize("zones", ["aa", "aabb"])
def test_an_update_keeps_replicas_apart(order: UpdateOrder, zones: str) -> None:
    """What is replaced takes no place away from what replaces it, on nodes or in zones."""
    leader = Leader(len(zones), ROOM)
    zone_of = {node_id(number): zone for number, zone in enumerate(zones, 1)}
    nodes = {each: a_node(n, labels={"zone": zone_of[each]}) for n, each in enumerate(zone_of, 1)}
    leader.snapshot = replace(leader.snapshot, nodes=nodes)
    update = UpdatePolicy(order=order, monitor_s=0.0)
    for revision in (1, 2, 3):
        spec = a_service("web", replicas=2, image=f"web:{revision}", update=update)
        leader.ask(a_record(spec, revision=revision))
        for _ in range(3):
            leader.settle()
        assignments = leader.snapshot.assignments.items()
        homes = [home for home, each in assignments for task in each.tasks]
        assert {task.service_revision for task in leader.tasks()} == {revision}
        assert len(set(homes)) == len(homes) == 2
        assert {zone_of[home] for home in homes} == set(zones)


def test_stopping_tasks_do_not_skew_the_spread_of_new_ones() -> None:
    """A service that is shrunk and grown at once ends with one replica on each node again."""
    leader = Leader(6, ROOM)
    update = UpdatePolicy(order=UpdateOrder.START_FIRST)
    leader.ask(a_record(a_service("web", replicas=6, update=update)))
    leader.settle()
    for revision, replicas in ((2, 3), (3, 6)):
        spec = a_service("web", replicas=replicas, update=update)
        leader.ask(a_record(spec, revision=revision))
        leader.round(is_slow=True)
    assert len(leader.tasks()) == 9
    leader.settle()
    assert [len(each.tasks) for each in leader.snapshot.assignments.values()] == [1] * 6


def test_nothing_is_preempted_without_the_preempt_key() -> None:
    """Without `preempt` a higher priority only has the first turn."""
    leader = Leader(1, ROOM)
    leader.ask(asking("batch", 4, 1.0, priority=-5))
    leader.settle()
    leader.ask(asking("web", 1, 2.0, priority=5))
    leader.settle()
    assert (leader.running("web"), leader.running("batch")) == ([], [1, 2, 3, 4])


def test_a_gang_starts_all_of_its_tasks_or_none() -> None:
    """One task too many keeps all waiting, whatever depends on what; with room all begin."""
    web = asking("web", 2, 1.0)
    web = replace(web, spec=replace(web.spec, depends_on=(Dependency("db"),)))
    leader = Leader(1, ROOM, ProjectSpec("shop", gang=True))
    leader.ask(web, asking("db", 3, 1.0))
    leader.settle()
    assert leader.tasks() == []
    leader.ask(asking("db", 2, 1.0))
    leader.round()
    assert (leader.running("web"), leader.running("db")) == ([1, 2], [1, 2])
    alone = Leader(1, ROOM, ProjectSpec("shop"))
    alone.ask(web, asking("db", 3, 1.0))
    alone.settle()
    assert (alone.running("web"), alone.running("db")) == ([1], [1, 2, 3])


def test_services_linked_by_volumes_start_on_one_node() -> None:
    """Each volume is pinned once, to that node; who may end others makes room for what follows."""
    volumes = {"a": ["v1"], "b": ["v2"], "c": ["v1", "v2"]}
    leader = Leader(2, ROOM)
    leader.ask(asking("batch", 6, 1.0, priority=-5))
    leader.settle()
    for name, sources in volumes.items():
        record = asking(name, 1, 1.0, preempt=True)
        mounts = tuple(Mount(MountKind.VOLUME, each, f"/{each}") for each in sources)
        container = replace(record.spec.task.container, mounts=mounts)
        task = replace(record.spec.task, container=container)
        leader.ask(replace(record, spec=replace(record.spec, task=task)))
    pins: dict[str, NodeId] = {}
    for _ in range(ROUNDS):
        pins |= {
            pin.volume: pin.node_id for step in leader.round().steps for _, pin in step.volume_pins
        }
        stored = {
            VolumeKey("shop", each): VolumePin("shop", each, home) for each, home in pins.items()
        }
        leader.snapshot = replace(leader.snapshot, volume_pins=stored)
    assert pins.keys() == {"shop_v1", "shop_v2"}
    assert leader.homes("a") == leader.homes("b") == leader.homes("c") == set(pins.values())


def test_tasks_get_whole_or_shared_gpus_without_overcommitting() -> None:
    """Each task has a device of its own, halves share one, and a third finds none."""
    gpus = tuple(Gpu(f"GPU-{number}", "a", 16 * GIB) for number in (1, 2))
    leader = Leader(1, replace(ROOM, gpus=gpus))

    def train(replicas: int, millis: int) -> ServiceRecord:
        asked = ResourceReservations(gpu=GpuRequest(1, millis_per_gpu=millis))
        return a_record(a_service("train", replicas=replicas, reservations=asked))

    leader.ask(train(3, 1_000))
    leader.settle()
    assert sorted(task.gpu_ids for task in leader.tasks()) == [("GPU-1",), ("GPU-2",)]
    halves = Leader(1, replace(ROOM, gpus=gpus))
    halves.ask(train(5, 500))
    halves.settle()
    devices = sorted(task.gpu_ids for task in halves.tasks())
    assert devices == [("GPU-1",), ("GPU-1",), ("GPU-2",), ("GPU-2",)]


ONE_PORT = (PublishedPort(80, 8080, mode=PublishMode.HOST),)


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"placement": Placement(replicas_per_node_max=1)}, "max_replicas_per_node"),
        ({"reservations": reserving(cpus=3)}, "CPU"),
    ],
)
def test_a_start_first_update_without_capacity_falls_back_to_stop_first(
    change: dict[str, Any], why: str
) -> None:
    """Start-first, and every node is full of the service itself: it does not wait forever."""
    leader = Leader(2, ROOM)
    policy = UpdatePolicy(order=UpdateOrder.START_FIRST, parallelism=1, monitor_s=0.0)
    old = a_service(replicas=2, update=policy, **change)
    leader.ask(a_record(old))
    leader.settle()
    assert leader.running("web") == [1, 2]
    leader.ask(a_record(a_service(replicas=2, update=policy, image="web:2", **change), revision=2))
    planned = leader.round()
    told = [note.message for note in planned.plan.notes]
    assert told == [f"the update stops old tasks first: old and new do not both fit ({why})"]
    assert leader.running("web") == [2]
    for _ in range(2 * ROUNDS):
        leader.round()
        assert len(leader.running("web")) >= 1
    assert {task.service_revision for task in leader.tasks()} == {2}
    assert leader.running("web") == [1, 2]


NOWHERE = Placement((PlacementConstraint("node.hostname", ConstraintOp.EQUAL, "n99"),))


@pytest.mark.parametrize("is_singleton", [False, True])
@pytest.mark.parametrize("change", [{"placement": NOWHERE}, {"reservations": reserving(cpus=5)}])
def test_a_stop_first_update_that_fits_nowhere_keeps_the_old_task(change, is_singleton) -> None:
    """The slot is reported as unplaced, and a corrected revision replaces the task."""
    leader = Leader(2, ROOM)
    dray = ServiceExtensions(singleton=is_singleton)
    leader.ask(a_record(a_service(dray=dray)))
    leader.settle()
    before = leader.tasks()
    leader.ask(a_record(a_service(image="web:2", dray=dray, **change), revision=2))
    planned = leader.round()
    assert leader.tasks() == before
    assert [group.slots for group in planned.placement.unplaced] == [planned.pending_slots]
    assert planned.pending_slots == (before[0].slot,)
    leader.ask(a_record(a_service(image="web:2", dray=dray), revision=3))
    leader.settle()
    assert [task.service_revision for task in leader.tasks()] == [3]


def test_an_update_that_fits_nowhere_keeps_a_restarting_old_task() -> None:
    """After a crash or a reboot it is not healthy for a moment, and nothing could replace it."""
    leader = Leader(1, ROOM)
    leader.ask(asking("web", 1, 1))
    leader.settle()
    before = leader.tasks()
    leader.ask(replace(asking("web", 1, 5), revision=2))
    leader.round(state=AttemptState.STARTING)
    assert leader.tasks() == before


def test_the_update_of_a_global_service_waits_for_a_paused_node() -> None:
    """The node would lose its task, and the update would count as complete."""
    leader = Leader(1, ROOM)
    mode = ServiceMode(ServiceModeKind.GLOBAL, 0)
    leader.ask(a_record(a_service(mode=mode)))
    leader.settle()
    before, active = leader.tasks(), leader.snapshot.nodes
    paused = {node_id(1): a_node(1, availability=Availability.PAUSE)}
    leader.snapshot = replace(leader.snapshot, nodes=paused)
    leader.ask(a_record(a_service(mode=mode, image="web:2"), revision=2))
    leader.settle()
    assert leader.tasks() == before
    leader.snapshot = replace(leader.snapshot, nodes=active)
    leader.settle()
    assert [task.service_revision for task in leader.tasks()] == [2]


def test_an_update_in_which_two_services_swap_cpu_reservations_completes() -> None:
    """Each new task fits only when both old ones have exited."""
    leader = Leader(1, ROOM)
    leader.ask(asking("a", 1, 3), asking("b", 1, 1))
    leader.settle()
    leader.ask(*(replace(record, revision=2) for record in (asking("a", 1, 1), asking("b", 1, 3))))
    assert leader.round().pending_slots == ()
    leader.settle()
    assert [task.service_revision for task in leader.tasks()] == [2, 2]


def test_an_update_with_room_starts_the_new_task_first() -> None:
    """One more node: nothing is stopped before its successor runs."""
    leader = Leader(3, ROOM)
    policy = UpdatePolicy(order=UpdateOrder.START_FIRST, monitor_s=0.0)
    apart = Placement(replicas_per_node_max=1)
    leader.ask(a_record(a_service(replicas=2, update=policy, placement=apart)))
    leader.settle()
    newer = a_service(replicas=2, update=policy, placement=apart, image="web:2")
    leader.ask(a_record(newer, revision=2))
    for _ in range(2 * ROUNDS):
        leader.round()
        assert len(set(leader.running("web"))) == 2
    assert {task.service_revision for task in leader.tasks()} == {2}


def test_a_host_network_update_stops_the_old_task_first() -> None:
    """Both would listen on the node's own network: no placement can see that."""
    leader = Leader(2, ROOM)
    policy = UpdatePolicy(order=UpdateOrder.START_FIRST, monitor_s=0.0)
    web = a_service(update=policy)
    on_host = replace(web, task=replace(web.task, network_mode=NetworkMode.HOST))
    leader.ask(a_record(on_host))
    leader.settle()
    leader.ask(a_record(replace(on_host, task=replace(on_host.task, force=1)), revision=2))
    planned = leader.round()
    assert leader.running("web") == []
    assert "network_mode: host" in planned.plan.notes[0].message
    leader.settle()
    assert leader.running("web") == [1]


def test_a_host_port_update_stops_the_old_task_first() -> None:
    """Even with another node whose port is free: the file decides, not today's room."""
    leader = Leader(2, ROOM)
    policy = UpdatePolicy(order=UpdateOrder.START_FIRST, monitor_s=0.0)
    leader.ask(a_record(a_service(update=policy, ports=ONE_PORT)))
    leader.settle()
    leader.ask(a_record(a_service(update=policy, ports=ONE_PORT, image="web:2"), revision=2))
    planned = leader.round()
    assert leader.running("web") == []
    assert "port 8080 of the node" in planned.plan.notes[0].message
    leader.settle()
    assert leader.running("web") == [1]


def test_a_task_constrained_to_managers_moves_when_its_node_is_demoted() -> None:
    """Those that ask for a manager start on one, and leave it when it is none any more."""
    leader = Leader(3, ROOM)
    leader.set_managers(2)
    asks = PlacementConstraint("node.role", ConstraintOp.EQUAL, "manager")
    leader.ask(a_record(a_service(placement=Placement((asks,)))))
    leader.settle()
    assert leader.homes("web") == {node_id(2)}
    leader.set_managers(2, 3)
    leader.settle()
    assert leader.homes("web") == {node_id(2)}
    leader.set_managers(3)
    leader.settle()
    assert leader.homes("web") == {node_id(3)}


def test_engine_constraints_move_no_task_while_docker_is_unavailable() -> None:
    """A daemon that starts without its engine knows neither platform nor labels of it."""
    leader = Leader(2, ROOM)
    arm, labels = Platform(architecture="arm64"), (("storage", "nvme"),)
    leader.infos = {
        key: replace(info, platform=arm, engine_labels=labels) for key, info in leader.infos.items()
    }
    asks = (
        PlacementConstraint("engine.labels.storage", ConstraintOp.EQUAL, "nvme"),
        PlacementConstraint("node.platform.arch", ConstraintOp.EQUAL, "aarch64"),
    )
    leader.ask(a_record(a_service(placement=Placement(asks, platforms=("linux/arm64",)))))
    leader.settle()
    (home,) = leader.homes("web")
    full = leader.infos[home]
    away = replace(full, platform=Platform(), engine_version="", engine_labels=())
    leader.infos[home] = away
    leader.settle()
    assert leader.homes("web") == {home}
    leader.infos[home] = replace(full, engine_labels=())
    leader.settle()
    assert leader.homes("web") == leader.infos.keys() - {home}


DB = SlotKey("shop", "db", 1)


@pytest.mark.parametrize(("home", "other"), [(1, 2), (2, 3), (3, 1)])
def test_a_slot_returns_to_its_anonymous_volumes(home, other) -> None:
    """To those that it used last; also in an update, with no capacity for two tasks."""
    leader = Leader(3, ROOM)
    leader.anonymous_volumes = {node_id(home): {DB: 20.0}, node_id(other): {DB: 10.0}}
    leader.ask(asking("db", 1, 3.0))
    leader.settle()
    assert leader.homes("db") == {node_id(home)}
    leader.ask(a_record(asking("db", 1, 3.5).spec, revision=2))
    leader.settle()
    assert [task.service_revision for task in leader.tasks()] == [2]
    assert leader.homes("db") == {node_id(home)}


def test_a_task_that_does_not_fit_beside_its_anonymous_volumes_moves_with_a_warning() -> None:
    """A task that does not fit beside them starts elsewhere, with a warning."""
    leader = Leader(2, ROOM)
    leader.ask(asking("batch", 1, 3.0))
    leader.settle()
    (full,) = leader.homes("batch")
    leader.anonymous_volumes = {full: {DB: 20.0}}
    leader.ask(asking("db", 1, 3.0))
    planned = leader.round()
    assert leader.homes("db") == leader.infos.keys() - {full}
    assert len(list(task_action_events(planned, planned.steps))) == 1, "they are empty"
    nodes = dict(planned.observed.nodes)
    nodes[full] = replace(nodes[full], anonymous_data=frozenset({(DB, "/data")}))
    planned = replace(planned, observed=replace(planned.observed, nodes=nodes))
    _, warning = task_action_events(planned, planned.steps)
    name = leader.snapshot.nodes[full].name
    assert f"with empty anonymous volumes; the data on {name} is kept" in warning.message
