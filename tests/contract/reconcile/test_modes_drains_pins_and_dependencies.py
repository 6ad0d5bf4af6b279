"""`reconcile` plans every kind of service, and every reason to leave a node."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    AttemptReport,
    AttemptState,
    ConstraintOp,
    Dependency,
    DependencyCondition,
    Health,
    MountKind,
    NodeCondition,
    Placement,
    PlacementConstraint,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    ServiceSpec,
    Taint,
    TaintEffect,
    UpdateOrder,
    UpdatePolicy,
    VolumeLoss,
)
from dray.scheduler.planning.reconcile import (
    ActionReason,
    CreateTask,
    ForgetTask,
    MoveTask,
    Plan,
    StopTask,
    StoreVerdict,
)
from dray.scheduler.store.core.records import JobVerdict, VolumePin
from tests.contract.reconcile.builders import with_mount
from tests.contract.reconcile.world import World
from tests.support.builders import a_key, a_record, a_service, a_slot, node_id

GLOBAL = ServiceMode(ServiceModeKind.GLOBAL, 0)
GLOBAL_JOB = ServiceMode(ServiceModeKind.GLOBAL_JOB, 0)
START_FIRST = UpdatePolicy(order=UpdateOrder.START_FIRST)


def a_job(replicas: int = 3, parallel_max: int = 0) -> ServiceSpec:
    """Return a job of so many completions."""
    return a_service(mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, replicas, parallel_max))


def homes(world: World) -> dict[int, list[int]]:
    """Return the slots of the live tasks of every node that has any."""
    return {
        number: sorted(task.slot.slot for task in tasks if not task.stop)
        for number, tasks in world.tasks.items()
        if any(not task.stop for task in tasks)
    }


def say(world: World, number: int, state: AttemptState, **changes: object) -> None:
    """Let every task of a slot report a state."""
    for task in world.all_tasks():
        if task.slot.slot == number:
            report = AttemptReport(task.task_id, 1, state, **changes)  # type: ignore[arg-type]
            world.attempts[task.task_id] = report


# ---- one task a node


def test_a_global_service_has_one_task_on_every_node() -> None:
    """Each node's slot is its own; a node that joins gets one, one that is removed loses it."""
    world = World.of(a_record(a_service(mode=GLOBAL)), nodes=3)
    world.settle()
    assert homes(world) == {1: [2], 2: [3], 3: [4]}  # the builders' n1 has the second subnet
    world.removed.add(2)
    world.settle()
    assert homes(world) == {1: [2], 3: [4]}
    assert 2 not in world.tasks


def test_a_global_task_on_a_down_node_is_forgotten_and_recreated_when_it_returns() -> None:
    """Of a node that is down it is forgotten, and made again when the node is back."""
    world = World.of(a_record(a_service(mode=GLOBAL)), nodes=2)
    world.settle()
    world.conditions[1] = NodeCondition.DOWN
    (forget,) = world.plan().actions
    assert isinstance(forget, ForgetTask)
    world.settle()
    assert homes(world) == {2: [3]}
    world.conditions[1] = NodeCondition.READY
    world.settle()
    assert homes(world) == {1: [2], 2: [3]}


@pytest.mark.parametrize(
    "condition", [NodeCondition.UNKNOWN, NodeCondition.UNREACHABLE, NodeCondition.STALLED]
)
def test_global_tasks_neither_start_nor_stop_on_a_node_of_unknown_state(
    condition: NodeCondition,
) -> None:
    """A global service leaves an unknown node alone, with a task or without."""
    world = World.of(a_record(a_service(mode=GLOBAL)), nodes=2)
    world.conditions[1] = condition
    (create,) = world.plan().actions
    assert isinstance(create, CreateTask)
    assert create.pinned_to == node_id(2)
    world.conditions[1] = NodeCondition.READY
    world.settle()
    world.conditions[1] = condition
    assert world.plan().actions == ()


def test_a_global_service_runs_only_on_nodes_that_meet_its_constraints() -> None:
    """Nodes that do not suit get no task, and lose the one that they have."""
    only_n1 = Placement((PlacementConstraint("node.hostname", ConstraintOp.EQUAL, "n1"),))
    world = World.of(a_record(a_service(mode=GLOBAL)), nodes=3)
    world.settle()
    world.services[a_key()] = a_record(a_service(mode=GLOBAL, placement=only_n1))
    plan = world.plan()
    assert {action.reason for action in plan.actions} == {ActionReason.NODE_UNSUITABLE}
    world.settle()
    assert homes(world) == {1: [2]}


# ---- jobs


def test_a_job_runs_its_completions_and_then_stops() -> None:
    """An end is concluded first and forgotten after that; nothing runs twice."""
    world = World.of(a_record(a_job(2)))
    world.carry_out(world.plan())
    say(world, 1, AttemptState.COMPLETED, exit_code=0)
    say(world, 2, AttemptState.RUNNING)
    plan = world.plan()
    assert plan.actions == ()
    (put,) = plan.verdicts
    assert isinstance(put, StoreVerdict)
    (home,) = [number for number, slots in homes(world).items() if 1 in slots]
    tasks = world.snapshot().assignments[node_id(home)].tasks
    (ran,) = [task.task_id for task in tasks if task.slot == a_slot(1)]
    assert put.verdict == JobVerdict(
        a_slot(1), a_record().revision, 0, node_id=node_id(home), task_id=ran, attempt=1
    )
    world.carry_out(plan)
    (forget,) = world.plan().actions
    assert isinstance(forget, ForgetTask)
    say(world, 2, AttemptState.FAILED, exit_code=3)
    world.carry_out(world.plan())
    world.carry_out(world.plan())
    assert world.all_tasks() == []
    assert world.plan() == Plan(world.snapshot().revision)
    assert [v.exit_code for v in world.stored.values() if isinstance(v, JobVerdict)] == [0, 3]


def test_a_job_respects_its_max_concurrency() -> None:
    """The next completion begins when one ended."""
    world = World.of(a_record(a_job(5, parallel_max=2)))
    for expected in ([1, 2], [2, 3], [3, 4], [4, 5], [5], []):
        for _ in range(3):
            world.carry_out(world.plan())
        live = sorted(task.slot.slot for task in world.all_tasks())
        assert live == expected
        if expected:
            say(world, expected[0], AttemptState.COMPLETED, exit_code=0)


def test_a_jobs_failure_reason_is_stored() -> None:
    """Its task goes, and what its node told of the end stays; a success has nothing to say."""
    world = World.of(a_record(a_job(2)))
    world.carry_out(world.plan())
    say(world, 1, AttemptState.FAILED, exit_code=3, reason="it ended with exit code 3: no table")
    say(world, 2, AttemptState.COMPLETED, exit_code=0)
    world.carry_out(world.plan())
    verdicts = [v for v in world.stored.values() if isinstance(v, JobVerdict)]
    assert {v.slot.slot: (v.exit_code, v.reason) for v in verdicts} == {
        1: (3, "it ended with exit code 3: no table"),
        2: (0, ""),
    }


def test_on_a_lost_node_unfinished_job_tasks_wait_and_completed_ones_are_recorded() -> None:
    """What was not reported to have ended may still run; what was is concluded."""
    world = World.of(a_record(a_job(2)), nodes=2)
    world.carry_out(world.plan())
    world.report()
    lost = next(number for number, slots in homes(world).items() if 1 in slots)
    say(world, 1, AttemptState.COMPLETED, exit_code=0)
    world.conditions[lost] = NodeCondition.DOWN
    plan = world.plan()
    assert plan.actions == ()
    assert any(isinstance(change, StoreVerdict) for change in plan.verdicts)


def test_a_changed_job_runs_again_but_a_scaled_one_runs_only_the_new_slots() -> None:
    """Other work is a new run; the number of completions alone is none."""
    world = World.of(a_record(a_job(1)))
    world.revisions[a_key(), a_record().revision] = a_record(a_job(1))
    world.carry_out(world.plan())
    say(world, 1, AttemptState.COMPLETED, exit_code=0)
    for _ in range(3):
        world.carry_out(world.plan())
    world.services[a_key()] = a_record(a_job(2), revision=2)
    assert [action.slot.slot for action in world.plan().actions] == [2]
    changed = replace(a_job(1), task=replace(a_job(1).task, force=1))
    world.services[a_key()] = a_record(changed, revision=3)
    assert [action.slot.slot for action in world.plan().actions] == [1]


def test_a_global_job_runs_once_on_every_node() -> None:
    """Each node's slot ends for itself."""
    world = World.of(a_record(a_service(mode=GLOBAL_JOB)), nodes=2)
    world.carry_out(world.plan())
    assert homes(world) == {1: [2], 2: [3]}
    say(world, 2, AttemptState.COMPLETED, exit_code=0)
    say(world, 3, AttemptState.COMPLETED, exit_code=0)
    for _ in range(2):
        world.carry_out(world.plan())
    assert world.all_tasks() == []
    assert world.plan().actions == ()


def test_a_global_job_is_not_run_again_on_a_node_that_returns() -> None:
    """What a node has completed stays so while it is down, and before it was heard of."""
    world = World.of(a_record(a_service(mode=GLOBAL_JOB)), nodes=2)
    world.carry_out(world.plan())
    for number in (2, 3):
        say(world, number, AttemptState.COMPLETED, exit_code=0)
    world.carry_out(world.plan())
    for conditions in ({1: NodeCondition.READY, 2: NodeCondition.DOWN}, {}, world.conditions):
        world.conditions = dict(conditions)
        world.carry_out(world.plan())
    assert world.all_tasks() == []
    assert sum(isinstance(each, JobVerdict) for each in world.stored.values()) == 2


# ---- leaving a node


def test_a_job_that_waits_for_its_image_stops_on_a_drained_node_before_it_moves() -> None:
    """Two tasks at once would do its work twice."""
    world = World.of(a_record(a_job(1)), nodes=2)
    world.settle()
    (home,) = (number for number, tasks in world.tasks.items() if tasks)
    say(world, 1, AttemptState.PULLING)
    world.drained.add(home)
    for _ in range(4):
        world.carry_out(world.plan())
        assert len(world.all_tasks()) == 1
        world.report()
    assert [number for number, tasks in world.tasks.items() if tasks] == [3 - home]


def test_tasks_move_off_a_drained_node_start_first() -> None:
    """Its tasks run elsewhere before they end there, whatever order the service asks for."""
    world = World.of(a_record(a_service(replicas=2)), nodes=2)
    world.settle()
    world.drained.add(1)
    plan = world.plan()
    (move,) = plan.actions
    assert isinstance(move, MoveTask)
    assert (move.reason, move.order) == (ActionReason.NODE_DRAINED, UpdateOrder.START_FIRST)
    world.carry_out(plan)
    assert world.live()[move.slot] == 2
    assert world.plan().actions == ()
    world.report()
    (stop,) = world.plan().actions
    assert isinstance(stop, StopTask)
    assert stop.task_id == move.old_task_id
    world.settle()
    assert set(homes(world)) == {2}


def test_tasks_move_off_an_isolated_node_start_first() -> None:
    """Its tasks move; once it is ready again nothing is undone."""
    world = World.of(a_record(a_service(replicas=2)), nodes=2)
    world.settle()
    world.conditions[1] = NodeCondition.ISOLATED
    (move,) = world.plan().actions
    assert isinstance(move, MoveTask)
    assert (move.reason, move.order) == (ActionReason.NODE_ISOLATED, UpdateOrder.START_FIRST)
    world.settle()
    assert world.live() == dict.fromkeys(world.wanted(), 1)


@pytest.mark.parametrize("mode", [ServiceMode(replicas=2), GLOBAL], ids=["replicated", "global"])
def test_no_execute_evicts_tasks_and_no_schedule_does_not(mode: ServiceMode) -> None:
    """NO_SCHEDULE keeps new tasks away; NO_EXECUTE moves what does not bear it."""
    world = World.of(a_record(a_service(mode=mode)), nodes=2)
    world.settle()
    before = homes(world)
    world.taints[1] = (Taint("gpu"),)
    assert world.plan().actions == ()
    world.taints[1] = (Taint("gpu", effect=TaintEffect.NO_EXECUTE),)
    reasons = {action.reason for action in world.plan().actions}
    assert reasons == {ActionReason.NODE_UNSUITABLE}
    world.settle()
    assert set(homes(world)) == {2}
    world.taints[1] = ()
    world.settle()
    assert set(homes(world)) == ({1, 2} if mode is GLOBAL else {2})
    assert set(before) == {1, 2}


def test_tasks_move_start_first_when_their_node_loses_a_required_label() -> None:
    """A label that is taken away moves the tasks whose constraint it met, where there is room."""
    ssd = Placement((PlacementConstraint("node.labels.disk", ConstraintOp.EQUAL, "ssd"),))
    world = World.of(a_record(a_service(replicas=2, placement=ssd)), nodes=3)
    world.labels = {1: {"disk": "ssd"}, 2: {"disk": "ssd"}}
    world.settle()
    assert set(homes(world)) == {1, 2}
    world.labels[2] = {}
    (move,) = world.plan().actions
    assert isinstance(move, MoveTask)
    assert (move.reason, move.order) == (ActionReason.NODE_UNSUITABLE, UpdateOrder.START_FIRST)
    world.settle()
    assert set(homes(world)) == {1}


@pytest.mark.parametrize(("budget", "at_once"), [(0, 0), (1, 1), (2, 2), (None, 4)])
def test_unavailable_max_limits_how_many_tasks_a_drain_moves_at_once(
    budget: int | None, at_once: int
) -> None:
    """No more slots are on the move or away at once; in the end the node is empty, but for 0."""
    extensions = ServiceExtensions(unavailable_max=budget)
    world = World.of(a_record(a_service(replicas=4, dray=extensions)), nodes=2)
    world.conditions[2] = NodeCondition.DOWN
    world.settle()
    world.conditions[2] = NodeCondition.READY
    world.drained.add(1)
    moved = [each for each in world.plan().actions if isinstance(each, MoveTask)]
    assert len(moved) == at_once
    assert {each.reason for each in moved} <= {ActionReason.NODE_DRAINED}
    say(world, 4, AttemptState.STARTING)
    moved = [each for each in world.plan().actions if isinstance(each, MoveTask)]
    assert 4 in {each.slot.slot for each in moved}, "what does not serve loses nothing"
    assert len(moved) == max(1, at_once)
    say(world, 4, AttemptState.RUNNING)
    world.settle()
    assert homes(world) == ({1: [1, 2, 3, 4]} if budget == 0 else {2: [1, 2, 3, 4]})


def test_a_drain_without_capacity_elsewhere_stops_no_task() -> None:
    """What finds no other node stays where it is."""
    world = World.of(a_record(a_service(replicas=2)), nodes=1)
    world.settle()
    world.drained.add(1)
    assert len(world.settle()) == 2
    assert homes(world) == {1: [1, 2]}


def test_tasks_of_a_removed_node_are_replaced_and_its_assignment_is_deleted() -> None:
    """Nothing of a node that its operator removed is awaited."""
    world = World.of(a_record(a_service(replicas=3)), nodes=3)
    world.settle()
    world.removed.add(1)
    assert {action.reason for action in world.plan().actions} == {ActionReason.NODE_REMOVED}
    world.settle()
    assert world.live() == dict.fromkeys(world.wanted(), 1)
    assert 1 not in world.tasks


# ---- singletons


@pytest.mark.parametrize("condition", [NodeCondition.DOWN, NodeCondition.UNREACHABLE])
def test_a_singleton_is_replaced_only_after_its_lease_expires(condition: NodeCondition) -> None:
    """That counts, not what its node is considered to be; until then its users are told of it."""
    world = World.of(a_record(a_service(dray=ServiceExtensions(singleton=True))), nodes=2)
    world.settle()
    (home,) = homes(world)
    world.conditions[home] = condition
    world.lapses[home] = until_unix_s = 1_500.0
    plan = world.plan()
    assert plan.actions == ()
    assert [note.message for note in plan.notes] == [
        f"node n{home} is unreachable and may run the task until 00:25:00 UTC: no replacement "
        "starts before then"
    ]
    world.now_unix_s = until_unix_s
    (move,) = world.plan().actions
    assert isinstance(move, MoveTask)


@pytest.mark.parametrize("reason", ["drain", "isolated", "revision"])
def test_a_singleton_has_no_second_task_during_a_drain_isolation_or_update(reason: str) -> None:
    """Whatever moves it, its last task has ended before the next one is made."""
    spec = a_service(dray=ServiceExtensions(singleton=True), update=START_FIRST)
    world = World.of(a_record(spec), nodes=2)
    world.settle()
    (home,) = homes(world)
    if reason == "drain":
        world.drained.add(home)
    elif reason == "isolated":
        world.conditions[home] = NodeCondition.ISOLATED
    else:
        world.services[a_key()] = a_record(spec, revision=2)
    for _ in range(12):
        world.carry_out(world.plan())
        assert len(world.all_tasks()) <= 1
        for task in world.all_tasks():
            state = AttemptState.STOPPED if task.stop else AttemptState.RUNNING
            world.attempts[task.task_id] = AttemptReport(task.task_id, 1, state)
        world.now_unix_s += 10
    assert list(world.live().values()) == [1]


# ---- data


@pytest.mark.parametrize(("kind", "source"), [(MountKind.VOLUME, "data"), (MountKind.BIND, "/srv")])
def test_a_volume_or_bind_mount_pins_all_replicas_to_one_node(kind: MountKind, source: str) -> None:
    """The first task decides, in the commit that assigns it; all others follow it."""
    world = World.of(a_record(with_mount(kind, source, replicas=3)))
    plan = world.plan()
    (first,) = plan.actions
    assert isinstance(first, CreateTask)
    assert [key.volume for key in first.pins] == ["shop_data" if source == "data" else source]
    world.settle()
    assert [len(slots) for slots in homes(world).values()] == [3]
    (pin,) = [verdict for verdict in world.stored.values() if isinstance(verdict, VolumePin)]
    assert node_id(*homes(world)) == pin.node_id


@pytest.mark.parametrize("source", ["/etc/localtime", "/var/run/docker.sock", "/sys/", "/"])
def test_common_system_paths_pin_no_service(source: str) -> None:
    """Many files mount the time zone into all services: they would share one node's fate."""
    world = World.of(a_record(with_mount(MountKind.BIND, source, replicas=3)))
    world.settle()
    assert len(homes(world)) > 1
    assert world.stored == {}


@pytest.mark.parametrize(
    ("source", "per_node_max", "first", "others"),
    [("/srv/{{.Task.Slot}}", 0, "/srv/1", "/srv/"), ("/srv/x", 2, "/srv/x", "/srv/x//")],
)
def test_per_slot_data_pins_only_its_own_replica(
    source: str, per_node_max: int, first: str, others: str
) -> None:
    """`{{.Task.Slot}}` in the source: each replica has its own, and they need not share a node.

    So do replicas that may not share one: under the same path, each finds its node's folder.
    """
    placement = Placement(replicas_per_node_max=per_node_max)
    spec = with_mount(MountKind.BIND, source, replicas=3, placement=placement)
    world = World.of(a_record(spec))
    world.settle()
    before = homes(world)
    assert len(before) > 1
    pins = [verdict for verdict in world.stored.values() if isinstance(verdict, VolumePin)]
    assert {(pin.volume, pin.node_id) for pin in pins} == {
        (first if slot == 1 else f"{others}{slot}", node_id(home))
        for home, slots in before.items()
        for slot in slots
    }
    home = min(before)
    world.conditions[home] = NodeCondition.DOWN
    plan = world.plan()
    assert plan.actions == ()
    assert len(plan.notes) == 1
    changed = with_mount(MountKind.BIND, source, replicas=3, placement=placement, image="web:2")
    world.services[a_key()] = a_record(changed, revision=2)
    world.conditions[home] = NodeCondition.READY
    world.settle()
    assert homes(world) == before


@pytest.mark.parametrize("source", ["/srv/{{.Node.Hostname}}", "/srv/{{.Task.ID}}"])
def test_bind_mounts_templated_by_hostname_or_task_id_pin_no_service(source: str) -> None:
    """Wherever a task goes it begins with what is there, as the file says."""
    world = World.of(a_record(with_mount(MountKind.BIND, source, replicas=3)))
    world.settle()
    home = min(homes(world))
    assert world.stored == {}
    world.conditions[home] = NodeCondition.DOWN
    world.settle()
    assert home not in homes(world)


def test_a_template_like_path_without_placeholders_enabled_is_pinned_literally() -> None:
    """Nothing was filled in when it was stored: the folder has that very name."""
    source = "/srv/{{.Task.Slot}}"
    spec = with_mount(MountKind.BIND, source, replicas=3)
    container = replace(spec.task.container, placeholders=False)
    world = World.of(a_record(replace(spec, task=replace(spec.task, container=container))))
    world.settle()
    assert len(homes(world)) == 1
    (pin,) = world.stored.values()
    assert isinstance(pin, VolumePin)
    assert pin.volume == source


def test_a_service_waits_for_the_node_that_has_its_data() -> None:
    """It starts nowhere else, empty; the plan says what it waits for."""
    world = World.of(a_record(with_mount(MountKind.VOLUME, "data")))
    world.settle()
    (home,) = homes(world)
    world.conditions[home] = NodeCondition.DOWN
    plan = world.plan()
    assert plan.actions == ()
    assert [note.message for note in plan.notes] == [
        f"web needs volume shop/shop_data, which is on n{home} (down); "
        f"it has no replica and no backup. Options: bring n{home} back, or "
        "dray volume failover shop/shop_data to give up its data and start empty"
    ]
    world.settle()
    world.conditions[home] = NodeCondition.READY
    world.settle()
    assert homes(world) == {home: [1]}


def test_volume_loss_accept_lets_a_service_start_elsewhere() -> None:
    """With volume_loss: accept the service starts elsewhere, and is pinned there."""
    lossy = ServiceExtensions(volume_loss=VolumeLoss.ACCEPT)
    world = World.of(a_record(with_mount(MountKind.VOLUME, "data", replicas=2, dray=lossy)))
    world.settle()
    (home,) = homes(world)
    world.conditions[home] = NodeCondition.DOWN
    world.settle()
    (now,) = homes(world)
    assert now != home
    (pin,) = [verdict for verdict in world.stored.values() if isinstance(verdict, VolumePin)]
    assert pin.node_id == node_id(now)


def test_a_missing_pin_is_written_by_the_next_plan() -> None:
    """A task whose commit left no pin behind gets one by the next plan."""
    world = World.of(a_record(with_mount(MountKind.VOLUME, "data")))
    world.settle()
    (home,) = homes(world)
    world.stored.clear()
    (put,) = world.plan().verdicts
    assert isinstance(put, StoreVerdict)
    assert isinstance(put.verdict, VolumePin)
    assert put.verdict.node_id == node_id(home)


def test_a_pinned_service_stays_on_a_drained_node() -> None:
    """Its data cannot move, so it does not either, and the plan says so."""
    world = World.of(a_record(with_mount(MountKind.VOLUME, "data")))
    world.settle()
    (home,) = homes(world)
    world.drained.add(home)
    plan = world.plan()
    assert plan.actions == ()
    assert "being drained. Options: dray volume move shop/" in plan.notes[0].message


# ---- what comes first


@pytest.mark.parametrize(
    ("condition", "almost", "enough"),
    [
        (DependencyCondition.STARTED, (AttemptState.STARTING, {}), (AttemptState.RUNNING, {})),
        (
            DependencyCondition.HEALTHY,
            (AttemptState.RUNNING, {"health": Health.STARTING}),
            (AttemptState.RUNNING, {"health": Health.HEALTHY}),
        ),
    ],
    ids=["started", "healthy"],
)
def test_a_service_starts_only_once_its_depends_on_condition_is_met(
    condition: DependencyCondition,
    almost: tuple[AttemptState, dict[str, object]],
    enough: tuple[AttemptState, dict[str, object]],
) -> None:
    """It waits for the condition once; later failures of the other service stop nothing."""
    web = replace(a_service("web"), depends_on=(Dependency("db", condition),))
    world = World.of(a_record(web), a_record(a_service("db")))
    plan = world.plan()
    assert [action.slot.service for action in plan.actions] == ["db"]
    assert [note.subject for note in plan.notes] == ["shop/web"]
    world.carry_out(plan)
    say(world, 1, almost[0], **almost[1])
    assert world.plan().actions == ()
    say(world, 1, enough[0], **enough[1])
    plan = world.plan()
    assert [action.slot.service for action in plan.actions] == ["web"]
    world.carry_out(plan)
    say(world, 1, AttemptState.PENDING)
    assert world.plan().actions == ()
    assert world.plan().notes == ()


@pytest.mark.parametrize("result", [Health.HEALTHY, Health.UNHEALTHY])
def test_a_dependent_waits_until_every_dependency_replica_has_a_health_result(
    result: Health,
) -> None:
    """A replica that fails its check holds nothing up while another one is healthy."""
    web = replace(a_service("web"), depends_on=(Dependency("db", DependencyCondition.HEALTHY),))
    world = World.of(a_record(web), a_record(a_service("db").scaled(2)))
    world.carry_out(world.plan())
    say(world, 1, AttemptState.RUNNING, health=Health.HEALTHY)
    say(world, 2, AttemptState.RUNNING, health=Health.STARTING)
    assert world.plan().actions == ()
    say(world, 2, AttemptState.RUNNING, health=result)
    assert [action.slot.service for action in world.plan().actions] == ["web"]


@pytest.mark.parametrize("is_required", [True, False])
def test_an_optional_dependency_is_awaited_until_it_fails(is_required: bool) -> None:
    """`required: false`: it is waited for while it may come to be, not after a failure."""
    dependency = Dependency("db", DependencyCondition.HEALTHY, required=is_required)
    web = replace(a_service("web"), depends_on=(dependency,))
    world = World.of(a_record(web), a_record(a_service("db")))
    world.carry_out(world.plan())
    say(world, 1, AttemptState.RUNNING, health=Health.STARTING)
    assert world.plan().actions == ()
    say(world, 1, AttemptState.RUNNING, health=Health.UNHEALTHY)
    begun = [action.slot.service for action in world.plan().actions]
    assert begun == ([] if is_required else ["web"])


def test_waiting_for_health_without_a_health_check_is_reported() -> None:
    """It would wait forever, and the file looks right."""
    dependency = Dependency("db", DependencyCondition.HEALTHY)
    web = replace(a_service("web"), depends_on=(dependency,))
    world = World.of(a_record(web), a_record(a_service("db")))
    world.carry_out(world.plan())
    say(world, 1, AttemptState.RUNNING, health=Health.NONE)
    (note,) = world.plan().notes
    assert "db to be healthy, but that has no health check" in note.message


def test_a_service_waits_for_a_job_to_complete() -> None:
    """The verdict counts, not the report; a failure is none."""
    dependency = Dependency("web", DependencyCondition.COMPLETED)
    after = replace(a_service("z"), depends_on=(dependency,))
    world = World.of(a_record(a_job(1)), a_record(after))
    world.carry_out(world.plan())
    say(world, 1, AttemptState.COMPLETED, exit_code=0)
    plan = world.plan()
    assert plan.actions == ()
    world.carry_out(plan)
    begun = [a for a in world.plan().actions if isinstance(a, CreateTask)]
    assert [action.slot.service for action in begun] == ["z"]
