"""Each condition of the stop gate, for each reason to stop a task before its successor starts."""

from dataclasses import replace

import pytest

from dray.model import (
    Health,
    Mount,
    MountKind,
    ProjectSpec,
    ServiceExtensions,
    UpdatePolicy,
    VolumeSpec,
)
from dray.scheduler.planning.reason_text import describe
from dray.scheduler.planning.reconcile.node_checks import (
    ImageCheck,
    ImageNeed,
)
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import VolumeOperation
from dray.views import RolloutState
from tests.support.builders import (
    a_container,
    a_key,
    a_service,
    a_slot,
    node_id,
    reserving,
)
from tests.support.fakes.present_images import confirm_all
from tests.unit.scheduler.planning.round.faulty_rounds import ROUNDS, FaultyRounds
from tests.unit.scheduler.planning.round.in_memory_leader import asking

SINGLETON = ServiceExtensions(singleton=True)
BUDGET = ServiceExtensions(unavailable_max=1)


def update():
    """Return a cluster whose only task gets a new image."""
    cluster = FaultyRounds(a_service())
    cluster.update(a_service(image="web:2"))
    return cluster


def update_singleton():
    """Return a cluster whose singleton gets a new image."""
    cluster = FaultyRounds(a_service(dray=SINGLETON))
    cluster.update(a_service(image="web:2", dray=SINGLETON))
    return cluster


def drain_singleton():
    """Return a cluster whose singleton must move."""
    cluster = FaultyRounds(a_service(dray=SINGLETON))
    cluster.drain()
    return cluster


def preempt():
    """Return a cluster whose only task is in the way of a more important one."""
    cluster = FaultyRounds(asking("web", 1, 3.0, priority=-5).spec, nodes=1)
    cluster.ask(asking("api", 1, 3.0, priority=5, preempt=True))
    return cluster


@pytest.mark.parametrize("is_reported", [True, False], ids=["reported", "new leader"])
@pytest.mark.parametrize("make", [update, update_singleton, drain_singleton, preempt])
def test_an_old_task_keeps_running_until_its_replacements_image_is_pulled(make, is_reported):
    """Neither a slow nor a failed pull stops it, and the wait has a reason."""
    cluster = make()
    cluster.unreported = set() if is_reported else set(cluster.first.values())
    planned = cluster.run()
    [need] = (need for need in planned.node_needs if isinstance(need, ImageNeed))
    assert cluster.kept() == [1]
    assert "is pulling the image" in planned.plan.notes[-1].message
    cluster.checks[need] = ImageCheck("cannot pull web:2: no space left")
    assert "no space left" in describe(next(iter(cluster.run().wait_by_slot.values())))
    assert cluster.kept() == [1]
    cluster.checks[need], cluster.unreported = ImageCheck(), set()
    cluster.checks |= confirm_all(cluster.run(1).node_needs)  # a victim's container is inspected
    cluster.run()
    assert cluster.kept() == []
    assert cluster.homes(need.service.service) == {need.node_id}


def test_an_update_with_an_unchanged_image_needs_no_image_check():
    """Its node runs it already."""
    cluster = FaultyRounds(a_service())
    spec = a_service()
    container = replace(spec.task.container, hostname="other")
    cluster.update(replace(spec, task=replace(spec.task, container=container)))
    cluster.run()
    assert cluster.kept() == []


def test_an_image_that_does_not_exist_rolls_the_update_back():
    """Waiting cannot help, and the old task never stops."""
    cluster = update()
    [need] = cluster.run().node_needs
    cluster.checks[need] = ImageCheck("cannot pull web:2: not found", is_final=True)
    assert not cluster.run().node_needs
    rollout = cluster.snapshot.rollouts[a_key()]
    assert (rollout.state, cluster.kept()) == (RolloutState.ROLLED_BACK, [1])
    assert "cannot pull web:2: not found" in rollout.message


def test_a_task_stays_while_no_node_can_take_its_successor():
    """That holds for a drain as for an update."""
    drained = FaultyRounds(a_service(dray=SINGLETON), nodes=1)
    drained.drain()
    updated = FaultyRounds(a_service())
    updated.update(a_service(image="web:2", reservations=reserving(cpus=64)))
    for cluster in (drained, updated):
        assert (cluster.run().pending_slots, cluster.kept()) == ((a_slot(),), [1])


def test_scaling_to_zero_stops_a_task_even_while_its_update_waits_for_an_image():
    """Also while an update waits."""
    cluster = update()
    cluster.run()
    cluster.update(a_service(image="web:2", replicas=0))
    cluster.run()
    assert cluster.kept() == []


@pytest.mark.parametrize("end", ["a successor serves", "the task breaks", "the user stops it"])
def test_a_stopping_task_stays_assigned_while_its_replacement_has_not_reported(end):
    """The successor fails after the stop was ordered, and before the node has begun it."""
    cluster = FaultyRounds(a_service())
    cluster.is_doubting = True
    cluster.drain()
    cluster.run(3)  # the first round only has the container inspected
    assert cluster.kept() == []
    cluster.unreported = {task.task_id for task in cluster.tasks() if not task.stop}
    cluster.run()
    assert [task.task_id for task in cluster.tasks() if task.needs_successor] == [cluster.first[1]]
    if end == "a successor serves":
        cluster.unreported = set()
    elif end == "the task breaks":
        cluster.broken = {cluster.first[1]}
    else:
        cluster.update(a_service(replicas=0))
    cluster.run()
    assert cluster.first[1] not in {task.task_id for task in cluster.tasks()}


def test_updating_unhealthy_tasks_waits_for_the_image_but_not_for_the_budget():
    """An unhealthy database may still work; the budget never blocks a repair."""
    cluster = FaultyRounds(a_service(replicas=2, dray=BUDGET))
    cluster.broken = set(cluster.first.values())
    cluster.update(a_service(replicas=2, image="web:2", dray=BUDGET))
    cluster.run()
    assert cluster.kept() == [1, 2]
    cluster.confirm_images(2)
    cluster.run()
    assert cluster.kept() == []


@pytest.mark.parametrize("replicas", [1, 2])
def test_an_update_neither_completes_nor_continues_while_its_node_is_stalled(replicas):
    """A stalled node reports no exit: the update neither completes nor stops another task."""
    cluster = FaultyRounds(a_service(replicas=replicas))
    cluster.health, cluster.is_stalled = Health.NONE, True
    cluster.update(a_service(replicas=replicas, image="web:2"))
    cluster.confirm_images(2)
    for is_stalled, state in ((True, RolloutState.RUNNING), (False, RolloutState.COMPLETED)):
        cluster.is_stalled = is_stalled
        for _ in range(3):
            cluster.run()
            cluster.now_s += 10
        assert cluster.snapshot.rollouts[a_key()].state is state
        assert cluster.kept() == ([2] if is_stalled and replicas == 2 else [])
        notes = [note.message for note in cluster.run().plan.notes]
        assert sum("use `dray node drain n" in note for note in notes) == is_stalled


def test_an_update_waits_while_another_replicas_state_is_unknown():
    """Its state is unknown, so it counts as down; the update continues when it is back."""
    cluster = FaultyRounds(a_service(replicas=3, dray=BUDGET))
    cluster.unreported = {cluster.first[3]}
    cluster.update(a_service(replicas=3, image="web:2", dray=BUDGET))
    cluster.confirm_images(2)
    assert describe(cluster.run().wait_by_slot[a_slot(1)]).startswith("web.3 must serve first")
    assert cluster.kept() == [1, 2, 3]
    cluster.unreported = set()
    cluster.run()
    assert cluster.kept() == []


@pytest.mark.parametrize("delay_s", [0.0, 3.0])
@pytest.mark.parametrize("rounds_before", [0, 3])
def test_a_broken_replica_is_updated_first(rounds_before, delay_s):
    """Also if it breaks after another one's turn has come; never are two down."""
    policy = UpdatePolicy(delay_s=delay_s)
    cluster = FaultyRounds(a_service(replicas=3, dray=BUDGET))
    cluster.update(a_service(replicas=3, image="web:2", dray=BUDGET, update=policy))
    if rounds_before:
        cluster.run(rounds_before)
    cluster.broken = {cluster.first[3]}
    cluster.confirm_images(2)
    for _ in range(ROUNDS):
        cluster.run(1)
        cluster.now_s += 1
        assert sum(not t.stop and t.task_id not in cluster.broken for t in cluster.tasks()) >= 2
    assert cluster.kept() == []


def test_unavailable_max_limits_an_update_with_unlimited_parallelism():
    """The stops of one round count against each other."""
    cluster = FaultyRounds(a_service(replicas=3, dray=BUDGET))
    cluster.update(a_service(replicas=3, image="web:2", dray=BUDGET, update=UpdatePolicy(0)))
    cluster.confirm_images(2)
    cluster.run(1)
    assert cluster.kept() == [2, 3]


@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("is_reported", [True, False], ids=["exited", "new leader"])
def test_an_update_waits_while_its_first_new_task_no_longer_serves(replicas, is_reported):
    """Until the engine confirms an exit, a node reports the task's health as starting."""
    cluster = FaultyRounds(a_service(replicas=replicas))
    cluster.health = Health.NONE
    cluster.update(a_service(replicas=replicas, image="web:2"))
    cluster.confirm_images(2)
    cluster.run()
    if is_reported:
        cluster.health = Health.STARTING
    else:
        cluster.unreported = {task.task_id for task in cluster.tasks()}
    for _ in range(2):
        cluster.run()
        assert cluster.kept() == [2][: replicas - 1]
        assert cluster.snapshot.rollouts[a_key()].state is RolloutState.RUNNING
        cluster.now_s += 10
    cluster.health, cluster.unreported = Health.NONE, set()
    for _ in range(2):
        cluster.run()
        cluster.now_s += 10
    assert cluster.snapshot.rollouts[a_key()].state is RolloutState.COMPLETED


def test_without_a_health_check_only_the_first_task_waits_for_the_monitor_period():
    """The others follow without a pause."""
    cluster = FaultyRounds(a_service(replicas=3))
    cluster.health = Health.NONE
    cluster.update(a_service(replicas=3, image="web:2"))
    cluster.confirm_images(2)
    assert cluster.run().plan.wake_at_unix_s == cluster.now_s + UpdatePolicy().monitor_s
    assert cluster.kept() == [2, 3]
    cluster.now_s += UpdatePolicy().monitor_s
    cluster.run()
    assert cluster.kept() == []


def test_an_image_failure_after_a_task_was_replaced_pauses_instead_of_rolling_back():
    """A rollback would downgrade that task."""
    cluster = FaultyRounds(a_service(replicas=2))
    cluster.update(a_service(replicas=2, image="web:2"))
    cluster.confirm_images(2)
    while not any(task.service_revision == 2 for task in cluster.tasks()):
        cluster.run(1)
    cluster.checks = dict.fromkeys(cluster.checks, ImageCheck("is full", is_final=True))
    cluster.run()
    assert (cluster.snapshot.rollouts[a_key()].state, cluster.kept()) == (RolloutState.PAUSED, [2])


@pytest.mark.parametrize(
    ("prefers_rollback", "mounts", "state"),
    [
        (True, (), RolloutState.ROLLING_BACK),
        (True, (Mount(MountKind.BIND, "/srv/conf", "/conf", True),), RolloutState.ROLLING_BACK),
        (True, (Mount(MountKind.VOLUME, "data", "/data"),), RolloutState.PAUSED),
        (False, (), RolloutState.PAUSED),
    ],
    ids=["no data", "read-only", "data", "explicit pause"],
)
def test_a_failed_update_rolls_back_by_default_only_without_writable_volumes(
    prefers_rollback, mounts, state
):
    """The old release may not understand what the new one has written."""
    cluster = FaultyRounds(a_service())
    container = replace(a_container(), mounts=mounts, hostname="new")
    policy = UpdatePolicy(prefers_rollback=prefers_rollback)
    cluster.update(a_service(container=container, update=policy))
    cluster.confirm_images(2)
    for _ in range(ROUNDS):
        cluster.broken = {task.task_id for task in cluster.tasks() if task.service_revision == 2}
        cluster.run(1)
    assert cluster.snapshot.rollouts[a_key()].state is state


def hold_volumes(cluster, kind, *names):
    """Let an operation of its own stop the user of each volume."""
    pins = {
        VolumeKey("shop", name): VolumePin(
            "shop", name, node_id(1), operation=VolumeOperation(name, kind, "stop", is_holding=True)
        )
        for name in names
    }
    cluster.snapshot = replace(cluster.snapshot, volume_pins=pins)


@pytest.mark.parametrize(
    ("kind", "name", "is_one_down", "kept"),
    [
        ("conversion", "data-{{.Task.Slot}}", False, [2, 3]),
        ("move", "data-{{.Task.Slot}}", True, [1, 2, 3]),
        ("restore", "data-{{.Task.Slot}}", True, [3]),
        ("move", "data-1", True, []),
    ],
    ids=["one at a time", "a member is down", "a restore passes", "one volume for all"],
)
def test_unavailable_max_limits_stops_for_operations_on_per_replica_volumes(
    kind, name, is_one_down, kept
):
    """It cannot limit an operation that needs all replicas stopped."""
    mounts = (Mount(MountKind.VOLUME, "data", "/data"),)
    container = replace(a_container(), mounts=mounts, placeholders=True)
    spec = a_service(replicas=3, container=container, dray=BUDGET)
    cluster = FaultyRounds(
        spec, nodes=1, project=ProjectSpec("shop", volumes=(VolumeSpec("data", name),))
    )
    cluster.unreported = {cluster.first[3]} if is_one_down else set()
    hold_volumes(cluster, kind, "data-1", "data-2")
    cluster.run(1)
    assert cluster.kept() == kept
