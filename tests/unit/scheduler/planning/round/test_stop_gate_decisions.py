"""The stop gate alone, for plans that whole rounds rarely produce."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.node_messages import LayerDatabase, TaskLayer
from dray.model import (
    Affinity,
    AffinityTarget,
    AttemptState,
    Health,
    Mount,
    MountKind,
    NetworkMode,
    ProjectSpec,
    PublishedPort,
    PublishMode,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    SetOptions,
    UpdateOrder,
    VolumeSpec,
)
from dray.scheduler.planning import reasons
from dray.scheduler.planning.placement import Eviction
from dray.scheduler.planning.reconcile import ActionReason, CreateTask, MoveTask, StopTask
from dray.scheduler.planning.reconcile.node_checks import (
    ImageCheck,
    ImageNeed,
    ImageProgress,
    LayerNeed,
)
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.planning.round.stop_gate import StopGate, eviction_stops
from dray.scheduler.store.core.records import ProjectRecord, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import VolumeOperation
from dray.views import EntryDecision, EntryNode
from tests.support.builders import (
    a_container,
    a_key,
    a_node,
    a_record,
    a_service,
    a_slot,
    a_snapshot,
    a_task,
    reserving,
    task_id,
)
from tests.unit.scheduler.planning.round.faulty_rounds import FaultyRounds
from tests.unit.scheduler.planning.round.in_memory_leader import asking
from tests.unit.scheduler.planning.round.planning_states import N1, N2, N3, build_context

SET = ServiceExtensions(member_set=SetOptions(name="db"))
DATA = replace(a_container(), mounts=(Mount(MountKind.VOLUME, "data", "/data"),))
BESIDE_DB = Affinity(AffinityTarget.SERVICE, "db", required=True)
PROXY_PORTS = (PublishedPort(80, 80, mode=PublishMode.HOST),)


def store(specs, tasks, **fields):
    """Return a store with these revisions of web, the newest last."""
    *older, newest = (a_record(spec, revision=n) for n, spec in enumerate(specs, 1))
    snapshot = a_snapshot([newest], tasks, nodes=[a_node(1), a_node(2)])
    revisions = {(a_key(), record.revision): record for record in older}
    return replace(snapshot, revisions=revisions, **fields)


def update(number, slot=1, revision=2):
    """Return the stop-first update of a task on n1."""
    reason, order = ActionReason.NEW_REVISION, UpdateOrder.STOP_FIRST
    old, new = task_id(number), task_id(100 + number)
    return MoveTask(a_slot(slot), old, N1, new, revision, reason, order, pinned_to=N1)


def decide(snapshot, actions, evictions=(), *, checks=(), **reports):
    """Return the gate's decision."""
    context = build_context(snapshot, checks=None if checks is None else dict(checks), **reports)
    return StopGate(context, ClusterViewBuilder()).decide(actions, evictions)


def test_a_job_is_replaced_without_waiting_for_the_image():
    """It serves nobody meanwhile."""
    job = a_service(mode=ServiceMode(ServiceModeKind.REPLICATED_JOB))
    snapshot = store([job, replace(job, task=a_service(image="web:2").task)], {1: [a_task(1)]})
    assert decide(snapshot, [update(1)]).actions == (update(1),)


def test_the_image_is_that_of_the_task_which_stops():
    """Its slot may have another task, with the new image, on another node."""
    tasks = {2: [a_task(2, revision=2, stop=True)], 1: [a_task(1)]}
    snapshot = store([a_service(), a_service(image="web:2")], tasks)
    for order in (sorted, reversed):
        assignments = {key: snapshot.assignments[key] for key in order((N1, N2))}
        assert not decide(replace(snapshot, assignments=assignments), [update(1)]).actions


def test_a_task_of_a_forgotten_revision_waits_for_the_image():
    """Nothing shows that its node has it."""
    spec = a_service(dray=ServiceExtensions(affinities=(BESIDE_DB,)))
    snapshot = replace(store([spec, spec], {1: [a_task(1)]}), revisions={})
    assert decide(snapshot, [update(1)]).wait_by_slot == {a_slot(): reasons.ImagePending("n1", "")}


def test_a_task_that_its_budget_holds_is_not_placed():
    """It frees no capacity for the successors of others, and that is the reason it gives."""
    budget = ServiceExtensions(unavailable_max=1)
    specs = [a_service(replicas=2, image=image, dray=budget) for image in ("web:1", "web:2")]
    snapshot = store(specs, {1: [a_task(1), a_task(2, a_slot(2))]})
    decision = decide(snapshot, [update(1), update(2, slot=2)])
    assert decision.target_by_slot.keys() == {a_slot(1)}
    assert isinstance(decision.wait_by_slot[a_slot(2)], reasons.ReplicasDown)


TRANSFER = VolumeOperation("1", "transfer", "stop", is_holding=True, node_id=N2)


@pytest.mark.parametrize(
    ("operation", "check", "stops"),
    [
        (TRANSFER, None, False),
        (TRANSFER, ImageCheck(), True),
        (replace(TRANSFER, kind="move"), None, True),
        (replace(TRANSFER, node_id=None), None, True),
        (None, None, True),
    ],
    ids=["no image", "confirmed", "a move checks it itself", "no target", "another volume moves"],
)
def test_a_member_stops_for_a_transfer_only_when_the_target_has_its_image(operation, check, stops):
    """It could not start there."""
    snapshot = store(
        [a_service(container=DATA)],
        {1: [a_task(1)]},
        projects={"shop": ProjectRecord(ProjectSpec("shop", volumes=(VolumeSpec("data", "d"),)))},
        volume_pins={VolumeKey("shop", "d"): VolumePin("shop", "d", N1, operation=operation)},
    )
    stop = StopTask(a_slot(), task_id(1), N1, ActionReason.MEMBER_VOLUME_MOVED)
    checks = {ImageNeed(a_key(), 1, N2): check} if check else {}
    assert bool(decide(snapshot, [stop], checks=checks).actions) == stops


def test_only_a_stop_counts_as_a_members_pause():
    """Its start after the move has the same reason, and takes nothing down."""
    specs = [a_service(replicas=2, dray=ServiceExtensions(unavailable_max=1))]
    create = CreateTask(a_slot(), task_id(1), 1, ActionReason.MEMBER_VOLUME_MOVED)
    assert decide(store(specs, {1: []}), [create]).actions == (create,)


@pytest.mark.parametrize(
    "changes",
    [{"order": UpdateOrder.START_FIRST}, {"reason": ActionReason.NODE_DOWN}],
    ids=["it starts first", "a repair"],
)
def test_a_move_that_stops_no_serving_task_does_not_wait(changes):
    """Its new task pulls the image itself."""
    snapshot = store([a_service(), a_service(image="web:2")], {1: [a_task(1)]})
    assert decide(snapshot, [replace(update(1), **changes)]).actions


@pytest.mark.parametrize(
    ("check", "failure", "progress"),
    [(ImageCheck("no space"), "no space", ""), (ImageProgress("40 %"), "", "40 %")],
)
def test_a_pull_that_has_not_succeeded_holds_the_stop(check, failure, progress):
    """The reason names the node, and what it has reported."""
    snapshot = store([a_service(), a_service(image="web:2")], {1: [a_task(1)]})
    decision = decide(snapshot, [update(1)], checks={ImageNeed(a_key(), 2, N1): check})
    assert decision.wait_by_slot == {a_slot(): reasons.ImagePending("n1", failure, progress)}


def test_a_node_that_was_just_removed_is_named_by_its_id():
    """The round must go on for the other services."""
    spec = a_service(image="web:2", dray=ServiceExtensions(affinities=(BESIDE_DB,)))
    snapshot = store([a_service(), spec], {1: [a_task(1)]})
    decision = decide(snapshot, [replace(update(1), pinned_to=N3)])
    assert decision.wait_by_slot[a_slot()].node == N3


HUGE = a_service(reservations=reserving(cpus=10_000))
IN_NAMESPACE = replace(HUGE.task, network_mode=NetworkMode.SERVICE, network_mode_target="db")


@pytest.mark.parametrize(
    ("rule", "task", "is_placed"),
    [
        (BESIDE_DB, HUGE.task, False),
        (None, IN_NAMESPACE, False),
        (replace(BESIDE_DB, required=False), HUGE.task, True),
        (replace(BESIDE_DB, anti=True), HUGE.task, True),
        (replace(BESIDE_DB, target=AffinityTarget.NODE_LABEL), HUGE.task, True),
    ],
    ids=["beside a service", "in its namespace", "preferred", "apart", "on a kind of node"],
)
def test_only_a_successor_that_must_follow_another_service_skips_the_trial(rule, task, is_placed):
    """The trial may have taken that service away. Here it would find no node for any of them."""
    spec = replace(HUGE, task=task, dray=ServiceExtensions(affinities=(rule,) if rule else ()))
    decision = decide(store([a_service(), spec], {1: [a_task(1)]}), [update(1)], checks=None)
    assert (bool(decision.unplaced), bool(decision.actions)) == (is_placed, not is_placed)


# ---- sets


def store_set(*images, tasks, unavailable_max=None):
    """Return a store with a set of three replicas, and a revision for each image."""
    dray = replace(SET, unavailable_max=unavailable_max)
    return store([a_service(replicas=3, image=image, dray=dray) for image in images], tasks)


MEMBERS = [a_task(number, a_slot(number)) for number in (1, 2, 3)]


def test_a_member_that_waits_for_its_image_uses_up_no_budget():
    """Otherwise one node without the image would block the update of all others."""
    tasks = {1: MEMBERS[1:], 2: MEMBERS[:1]}
    snapshot = store_set("web:1", "web:2", tasks=tasks, unavailable_max=1)
    on_n2 = replace(update(1), old_node_id=N2, pinned_to=N2)
    checks = {ImageNeed(a_key(), 2, N1): ImageCheck()}
    actions = decide(snapshot, [on_n2, update(2, slot=2)], checks=checks).actions
    assert actions == (update(2, slot=2),)


def test_a_broken_member_is_repaired_although_its_slot_has_a_healthy_task_too():
    """Only the task that stops is judged."""
    tasks = {1: MEMBERS, 2: [a_task(4, a_slot(1))]}
    attempts = {task_id(number): {"health": Health.UNHEALTHY} for number in (1, 2)}
    decision = decide(store_set("web:1", "web:1", tasks=tasks), [update(1)], attempts=attempts)
    assert (decision.actions, decision.wait_by_slot) == ((update(1),), {})


# ---- proxies


@pytest.mark.parametrize(
    ("ports", "health", "waits"),
    [
        (PROXY_PORTS, Health.HEALTHY, True),
        (PROXY_PORTS, None, False),
        ((), Health.HEALTHY, False),
    ],
    ids=["it takes over", "it has not reported", "it is no proxy"],
)
def test_the_last_proxy_waits_only_for_a_successor_that_can_take_its_visitors(ports, health, waits):
    """Without one, the wait would never end."""
    specs = [a_service(ports=PROXY_PORTS), a_service(ports=ports)]
    entry = EntryDecision(nodes=(EntryNode(N1),), is_last_resort=True)
    snapshot = store(specs, {1: [a_task(1)], 2: [a_task(2, revision=2)]}, entry_decision=entry)
    stop = StopTask(a_slot(), task_id(1), N1, ActionReason.NODE_DRAINED)
    decision = decide(snapshot, [stop], attempts={task_id(2): health and {"health": health}})
    assert (not decision.actions) == waits


DRAIN = StopTask(a_slot(), task_id(1), N1, ActionReason.NODE_DRAINED)


def decide_for_proxy(action, *, spec=None, **options):
    """Return the decision for a proxy on n1, to which visitors are still sent."""
    entry = EntryDecision(nodes=(EntryNode(N1), EntryNode(N2)))
    spec = spec or a_service(ports=PROXY_PORTS)
    newest = replace(spec, task=a_service(image="web:2").task)
    return decide(
        store([spec, newest], {1: [a_task(1)]}, entry_decision=entry), [action], **options
    )


@pytest.mark.parametrize(
    ("action", "options", "waits"),
    [
        (DRAIN, {}, True),
        (replace(DRAIN, reason=ActionReason.DUPLICATE), {}, True),
        (update(1), {"checks": {ImageNeed(a_key(), 2, N1): ImageCheck()}}, True),
        (replace(DRAIN, reason=ActionReason.SCALED_DOWN), {}, False),
        (CreateTask(a_slot(), task_id(2), 2, ActionReason.NEW_REVISION), {}, False),
        (DRAIN, {"spec": a_service()}, False),
        (DRAIN, {"checks": None}, False),
    ],
    ids=["drain", "replaced", "update", "a user stops it", "a start", "no proxy", "a preview"],
)
def test_only_the_voluntary_stop_of_a_proxy_waits_for_visitors(action, options, waits):
    """A preview shows what happens in the end."""
    decision = decide_for_proxy(action, **options)
    assert decision.wait_by_slot == ({a_slot(): reasons.VisitorsLeaving("n1")} if waits else {})
    assert (not decision.actions) == waits


def test_visitors_stay_on_a_node_whose_proxy_waits_for_its_image():
    """That reason would withdraw the node, although the update may never begin."""
    assert isinstance(decide_for_proxy(update(1)).wait_by_slot[a_slot()], reasons.ImagePending)


# ---- evictions


@pytest.mark.parametrize("with_database", [1, 2], ids=["another task", "the victim"])
def test_only_a_database_in_the_victim_itself_prevents_an_eviction(with_database):
    """The preemptor is told nothing about it, since it may belong to another user."""
    records = [a_record(a_service(replicas=2)), a_record(a_service("api"))]
    snapshot = a_snapshot(records, {1: MEMBERS[:2]})
    slot = replace(a_slot(), service="api")
    checks = {ImageNeed(slot.service_key, 1, N1): ImageCheck()}
    for number in (1, 2):
        databases = (LayerDatabase("/a.db", "SQLite"),) if number == with_database else ()
        need = LayerNeed(slot.service_key, 1, N1, task_id(number))
        checks[need] = TaskLayer(task_id(number), databases)
    actions = [
        CreateTask(slot, task_id(9), 1, ActionReason.NEW_SLOT),
        StopTask(slot, task_id(8), N2, ActionReason.ENDED),
    ]
    decision = decide(snapshot, actions, [Eviction(slot, N1, a_key(), 1)], checks=checks)
    assert [stop.task_id for stop in decision.evictions] == [task_id(2)] * (with_database == 1)
    assert not decision.wait_by_slot


@pytest.mark.parametrize(
    "report", [None, {"state": AttemptState.STARTING}], ids=["unreported", "not running"]
)
def test_the_victim_is_the_least_useful_task_of_the_named_service(report):
    """One that is stopping already frees nothing more, and an unhealthy one may still work."""
    others = [a_task(4, a_slot(4), stop=True), a_task(5, replace(a_slot(5), service="api"))]
    snapshot = a_snapshot([a_record(), a_record(a_service("api"))], {1: [*MEMBERS, *others]})
    attempts = {task_id(number): report for number in (1, 4, 5)}
    attempts[task_id(2)] = {"health": Health.UNHEALTHY}
    observed = build_context(snapshot, attempts=attempts).observed
    evictions = [Eviction(a_slot(9), node, a_key(), 1) for node in (N1, N2)]
    assert [stop.task_id for stop in eviction_stops(snapshot, observed, evictions)] == [task_id(1)]


def test_a_successor_that_would_preempt_another_task_has_a_node():
    """Placement lists it as unplaced until its victim has exited."""
    small, large = (asking("web", 1, cpus, priority=5, preempt=True).spec for cpus in (0.5, 3.0))
    cluster = FaultyRounds(small, nodes=1)
    cluster.ask(asking("batch", 1, 3.0, priority=-5))
    cluster.run(3)
    cluster.update(large)
    cluster.confirm_images(2)
    cluster.run(3)
    assert cluster.kept() == []


def test_a_task_on_a_node_that_placement_does_not_know_still_gets_a_successor():
    """That node has just been removed."""
    snapshot = store([a_service(), a_service()], {3: [a_task(1)]})
    snapshot = replace(snapshot, nodes={N1: snapshot.nodes[N1]})
    move = replace(update(1), old_node_id=N3, pinned_to=None)
    assert decide(snapshot, [move], checks=None).target_by_slot == {a_slot(): N1}
