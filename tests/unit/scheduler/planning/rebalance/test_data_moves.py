"""Rebalancing moves a service with its replicated volume: last, alone, and only if it may."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    AttemptReport,
    AttemptState,
    Mount,
    MountKind,
    PackingPolicy,
    ProjectSpec,
    RebalanceMode,
    ServiceExtensions,
    VolumeSpec,
)
from dray.scheduler.features.volumes.core.promotion import find_rebalancing_target
from dray.scheduler.planning.reconcile.inputs.planning_context import leaving_tasks
from dray.scheduler.planning.replication.groups import list_groups
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.records import (
    JobVerdict,
    MovesRecord,
    ProjectRecord,
    RebalancingRecord,
    VolumePin,
)
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import VolumeReplication
from tests.support.builders import (
    a_container,
    a_node,
    a_record,
    a_service,
    a_slot,
    a_snapshot,
    a_task,
    node_id,
    task_id,
)
from tests.unit.scheduler.planning.rebalance.builders import (
    NOW_S,
    ON,
    ORDER,
    a_situation,
    step,
    with_tasks,
)

WITHOUT_PAUSES = RebalancingRecord(order=replace(ORDER, avoids_pauses=True))
POOLED = VolumeReplication(is_pooled=True)


def crowd_first_node(databases="ab", stateless="", mode=None, state=POOLED, *, is_automatic=False):
    """Return services with one task each on the first of two nodes; they form no group."""
    specs = [a_service(name, replicas=1) for name in stateless]
    for name in databases:
        container = replace(a_container(), mounts=(Mount(MountKind.VOLUME, name, "/data"),))
        extensions = ServiceExtensions(rebalance=mode)
        specs.append(a_service(name, replicas=1, container=container, dray=extensions))
    tasks = [a_task(number, a_slot(1, spec.name)) for number, spec in enumerate(specs)]
    volumes = tuple(VolumeSpec(name, f"shop_{name}", copies=2) for name in databases)
    pins = (VolumePin("shop", v.name, node_id(1), is_made=True, replication=state) for v in volumes)
    return replace(
        a_snapshot(map(a_record, specs), {1: tasks}, nodes=[a_node(2)]),
        projects={
            "shop": ProjectRecord(ProjectSpec("shop", volumes=volumes, policy=PackingPolicy.SPREAD))
        },
        volume_pins={VolumeKey("shop", pin.volume): pin for pin in pins},
        rebalancing=RebalancingRecord(ON) if is_automatic else RebalancingRecord(order=ORDER),
        moves=MovesRecord(node_ids=(node_id(1),)),
    )


def advance(snapshot, **options):
    """Return the store after one step."""
    return replace(snapshot, moves=step(a_situation(snapshot, **options)).record)


def change_pin(snapshot, **changes):
    """Return the store with another pin of the volume `a`."""
    key = VolumeKey("shop", "shop_a")
    pin = replace(snapshot.volume_pins[key], **changes)
    return replace(snapshot, volume_pins={**snapshot.volume_pins, key: pin})


@pytest.mark.parametrize(
    ("snapshot", "moved"),
    [
        (crowd_first_node(), "a"),
        (crowd_first_node("abcd"), "a"),
        (crowd_first_node("ab", "yz"), "yz"),
        (crowd_first_node(mode=RebalanceMode.OFF), ""),
        (crowd_first_node(is_automatic=True), ""),
        (replace(crowd_first_node(), rebalancing=WITHOUT_PAUSES), ""),
        (crowd_first_node(mode=RebalanceMode.ON, is_automatic=True), "a"),
        (crowd_first_node(state=VolumeReplication()), ""),
        (crowd_first_node(state=replace(POOLED, problem="its pool is full")), ""),
    ],
)
def test_only_one_eligible_service_with_data_moves_at_a_time(snapshot, moved):
    """One with data at a time, and none if others do, if it has not agreed, or is degraded."""
    run = advance(snapshot).moves.run
    moves = run.moves if run else ()
    assert "".join(move.slot.service for move in moves) == moved
    assert all(move.is_with_data == (moved == "a") for move in moves)


@pytest.mark.parametrize(("loss_max_s", "moves"), [(0, True), (60, False)])
def test_data_with_automatic_failover_stays_off_the_only_manager(loss_max_s, moves):
    """No leader would be left to promote its replica."""
    snapshot, extensions = crowd_first_node(), ServiceExtensions(volume_loss_max_s=loss_max_s)
    services = {
        key: replace(record, spec=replace(record.spec, dray=extensions))
        for key, record in snapshot.services.items()
    }
    nodes = {key: replace(n, is_manager=key == node_id(2)) for key, n in snapshot.nodes.items()}
    run = advance(replace(snapshot, services=services, nodes=nodes)).moves.run
    assert bool(run and run.moves) == moves


def test_a_data_move_is_left_to_replication_and_fails_on_a_replication_problem():
    """The planner starts no second task; a failure of the copy ends the move."""
    snapshot = advance(crowd_first_node())
    context = a_situation(snapshot)
    assert not leaving_tasks(snapshot.moves, context.assigned_tasks, lambda _: False)
    view = ReplicationView(snapshot, context.observed, NOW_S)
    targets = [find_rebalancing_target(view, group) for group in list_groups(snapshot)]
    assert targets == [node_id(2), None]
    assert advance(snapshot, now_s=NOW_S + 3_000).moves == snapshot.moves
    run = advance(change_pin(snapshot, replication=replace(POOLED, problem="full"))).moves.run
    assert (run.failed, [move.slot.service for move in run.moves]) == (1, ["b"])


@pytest.mark.parametrize(("attempt", "counts"), [(1, (1, 0)), (2, (0, 1))])
def test_a_data_move_finishes_only_when_the_new_task_runs_or_fails(attempt, counts):
    """Not already when its data has arrived."""
    snapshot = change_pin(advance(crowd_first_node()), node_id=node_id(2))
    first = snapshot.assignments[node_id(1)]
    snapshot = replace(snapshot, assignments={node_id(1): replace(first, tasks=first.tasks[1:])})
    snapshot = advance(advance(snapshot))
    assert snapshot.moves.run.moves
    snapshot = with_tasks(snapshot, 2, [a_task(9, a_slot(1, "a"))], snapshot.moves)
    state = AttemptState.RUNNING if attempt == 1 else AttemptState.STARTING
    reports = {task_id(9): AttemptReport(task_id(9), attempt, state)}
    run = advance(snapshot, reports=reports).moves.run
    assert (run.moved, run.failed) == counts
    assert run.ended_unix_s


def test_a_data_move_of_a_completed_service_awaits_no_new_task():
    """It gets none, so the move would count as failed."""
    snapshot = change_pin(advance(crowd_first_node()), node_id=node_id(2))
    first, slot = snapshot.assignments[node_id(1)], a_slot(1, "a")
    assignments = {node_id(1): replace(first, tasks=first.tasks[1:])}
    results = {slot: JobVerdict(slot, 1, 0)}
    snapshot = replace(snapshot, assignments=assignments, job_verdicts=results)
    run = advance(advance(snapshot)).moves.run
    assert (run.moved, run.failed) == (1, 0)
