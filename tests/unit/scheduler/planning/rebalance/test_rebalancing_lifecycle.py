"""Rebalancing runs start for a reason, move a few tasks at a time, and finish."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from dray.model import (
    Affinity,
    AffinityTarget,
    AttemptReport,
    AttemptState,
    NodeCondition,
    PublishedPort,
    PublishMode,
    RebalanceMode,
    ServiceExtensions,
    SlotKey,
)
from dray.scheduler.planning.rebalance import (
    RebalancingStep,
    is_rebalancing_due,
    plan_allowed_moves,
    unmovable_services,
)
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.store.core.records import (
    MovesRecord,
    RebalancingRecord,
    TaskMove,
)
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RebalanceGoal, RebalanceSettings
from tests.support.builders import (
    a_key,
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

OLD = tuple(node_id(number) for number in (1, 2))  # the nodes before the third one came


def a_cluster(
    budget: int | None = 2, *, settings: RebalanceSettings | None = None, order: bool = False
) -> Snapshot:
    """Return six replicas of a service on two nodes, and a third node that has just joined."""
    spec = a_service(replicas=6, dray=ServiceExtensions(unavailable_max=budget))
    tasks = {
        number: [a_task(slot, a_slot(slot)) for slot in range(1, 7) if slot % 2 == number % 2]
        for number in (1, 2)
    }
    snapshot = a_snapshot([a_record(spec)], tasks, nodes=[a_node(3)])
    wish = RebalancingRecord(settings or RebalanceSettings(), ORDER if order else None)
    return replace(snapshot, rebalancing=wish, moves=MovesRecord(node_ids=OLD))


def moves_of(advance: RebalancingStep) -> tuple[TaskMove, ...]:
    """Return what is on the move."""
    assert advance.record.run is not None
    return advance.record.run.moves


@pytest.mark.parametrize("budget", [2, None])
def test_a_new_node_triggers_rebalancing_if_it_is_automatic(budget: int | None) -> None:
    """As many tasks begin to move as the budget allows, or a quarter; the event says why."""
    situation = a_situation(a_cluster(budget, settings=ON))
    assert is_rebalancing_due(situation)
    found = step(situation)
    assert [(move.to_node, move.is_given_up) for move in moves_of(found)] == [
        (node_id(3), False),
        (node_id(3), False),
    ]
    assert "a node has joined or returned" in found.events[0].message


def test_by_default_rebalancing_is_only_suggested() -> None:
    """Nothing moves, and the same is not said twice."""
    snapshot = a_cluster()
    found = step(a_situation(snapshot))
    assert found.record.run is None
    assert found.events[0].reason == "rebalancing suggested"
    assert not is_rebalancing_due(a_situation(replace(snapshot, moves=found.record)))


def test_the_initial_nodes_of_a_cluster_trigger_no_rebalancing() -> None:
    """Before there is any, nothing is noted; then those are that have been there for a while."""
    empty = replace(a_cluster(), nodes={}, moves=None)
    assert not is_rebalancing_due(a_situation(empty))
    first = replace(a_cluster(settings=ON), moves=None)
    assert is_rebalancing_due(a_situation(first))
    found = step(a_situation(first)).record
    assert found == MovesRecord(
        node_ids=(*OLD, node_id(3)), is_usage_reviewed=True, is_grouping_reviewed=True
    )


def test_rebalance_mode_off_suggests_nothing_but_a_service_can_opt_in() -> None:
    """Its own word counts, in both directions."""
    off = RebalanceSettings(RebalanceMode.OFF)
    assert step(a_situation(a_cluster(settings=off))).events == ()
    snapshot = a_cluster(settings=off)
    record = snapshot.services[a_key()]
    spec = replace(record.spec, dray=ServiceExtensions(rebalance=RebalanceMode.ON))
    snapshot = replace(snapshot, services={a_key(): replace(record, spec=spec)})
    assert moves_of(step(a_situation(snapshot)))


def test_a_stored_rebalancing_run_resumes_without_repeating_moves() -> None:
    """What is on the move is counted, and nothing begins twice."""
    snapshot = a_cluster(budget=1, order=True)
    begun = step(a_situation(snapshot)).record
    (move,) = begun.run.moves if begun.run else ()
    assert step(a_situation(replace(snapshot, moves=begun))).record == begun
    successor = a_task(50, move.slot)
    under_way = with_tasks(snapshot, 3, [successor], begun)
    assert step(a_situation(under_way)).record == begun
    source = under_way.assignments[move.from_node]
    left = tuple(task for task in source.tasks if task.task_id != move.task_id)
    done = {**under_way.assignments, move.from_node: replace(source, tasks=left)}
    after = step(a_situation(replace(under_way, assignments=done))).record.run
    assert after is not None
    assert after.moved == 1
    assert [each.slot for each in after.moves] != [move.slot]


def test_a_move_is_abandoned_when_its_replacement_task_fails() -> None:
    """The task stays; once the successor is gone, the run is over."""
    snapshot = a_cluster(budget=1, order=True)
    begun = step(a_situation(snapshot)).record
    (move,) = begun.run.moves if begun.run else ()
    successor = a_task(50, move.slot)
    under_way = with_tasks(snapshot, 3, [successor], begun)
    failed = {task_id(50): AttemptReport(task_id(50), 2, AttemptState.STARTING)}
    found = step(a_situation(under_way, reports=failed)).record
    assert moves_of(RebalancingStep(found)) == (replace(move, is_given_up=True),)
    over = step(a_situation(replace(snapshot, moves=found)))
    assert over.record.run is not None
    assert (over.record.run.failed, over.record.run.moved) == (1, 0)
    assert over.record.run.ended_unix_s == NOW_S
    assert over.events[0].message.endswith("1 failed to move")


def test_a_stopped_run_finishes_its_current_moves() -> None:
    """It begins nothing further, and ends when that is done."""
    snapshot = a_cluster(budget=1, order=True)
    begun = step(a_situation(snapshot)).record
    asked = replace(snapshot.rebalancing or RebalancingRecord(), stopped=ORDER.run_id)
    stopped = replace(snapshot, rebalancing=asked, moves=begun)
    run = step(a_situation(stopped)).record.run
    assert run is not None
    assert (len(run.moves), run.moves_left, run.ended_unix_s) == (1, 0, 0.0)
    over = step(a_situation(stopped, now_s=NOW_S + 20.0)).record.run  # it found no room
    assert over is not None
    assert over.ended_unix_s


def test_compaction_empties_the_node_with_the_fewest_tasks_first() -> None:
    """The one with the fewest tasks first, and nothing goes to a node that others leave."""
    specs = {name: a_service(name) for name in "abcdef"}
    homes = {1: "abc", 2: "de", 3: "f"}
    tasks = {
        number: [a_task(ord(name), a_slot(1, name)) for name in names]
        for number, names in homes.items()
    }
    order = replace(ORDER, goal=RebalanceGoal.COMPACT)
    snapshot = replace(
        a_snapshot(map(a_record, specs.values()), tasks),
        rebalancing=RebalancingRecord(order=order),
        moves=MovesRecord(node_ids=(*OLD, node_id(3))),
    )
    moves = moves_of(step(a_situation(snapshot)))
    assert [(move.slot.service, move.from_node) for move in moves] == [
        ("f", node_id(3)),
        ("d", node_id(2)),
        ("e", node_id(2)),
    ]
    assert {move.to_node for move in moves} == {node_id(1)}


@pytest.mark.parametrize(
    ("between", "is_looked"), [((22 * 60, 23 * 60), True), ((23 * 60, 4 * 60), False)]
)
def test_rebalancing_is_due_only_within_its_time_window(
    between: tuple[int, int], is_looked: bool
) -> None:
    """The cluster acts in it alone, and looks once whenever it begins."""
    snapshot = a_cluster(settings=replace(ON, from_minute=between[0], until_minute=between[1]))
    assert is_rebalancing_due(a_situation(snapshot)) is is_looked
    known = replace(snapshot, moves=MovesRecord(node_ids=(*OLD, node_id(3))))
    assert is_rebalancing_due(a_situation(known)) is is_looked
    looked = MovesRecord(node_ids=(*OLD, node_id(3)), looked_unix_s=NOW_S)
    assert not is_rebalancing_due(a_situation(replace(known, moves=looked), now_s=NOW_S + 60.0))


def test_an_automatic_run_stops_when_its_time_window_closes() -> None:
    """What is on the move is finished, and nothing further begins."""
    hour = replace(ON, from_minute=22 * 60, until_minute=23 * 60)
    snapshot = a_cluster(budget=1, settings=hour)
    begun = step(a_situation(snapshot)).record
    found = step(a_situation(replace(snapshot, moves=begun), now_s=NOW_S + 3_600.0)).record
    assert found.run is not None
    assert (found.run.moves_left, found.run.ended_unix_s) == (0, NOW_S + 3_600.0)


def test_exclusive_colocated_and_zero_budget_services_are_unmovable() -> None:
    """What cannot run twice, what others are beside, and what has no budget."""
    near = Affinity(AffinityTarget.SERVICE, "cache", required=True)
    specs = [
        a_service("edge", ports=(PublishedPort(80, 80, mode=PublishMode.HOST),)),
        a_service("web", dray=ServiceExtensions(affinities=(near,))),
        a_service("cache"),
        a_service("slow", dray=ServiceExtensions(unavailable_max=0)),
        a_service("still", dray=ServiceExtensions(rebalance=RebalanceMode.OFF)),
        a_service("db"),
        a_service("free"),
    ]
    snapshot = a_snapshot(map(a_record, specs))
    node = NodeObservation(
        NodeCondition.READY, 0.0, anonymous_volumes={SlotKey("shop", "db", 1): 0}
    )
    observed = ObservedState({node_id(1): node})
    found = unmovable_services(snapshot, observed, lambda mode: mode is not RebalanceMode.OFF)
    assert {key.service for key in found} == {"edge", "web", "cache", "slow", "still", "db"}


def a_crowded_cluster(rng: random.Random, goal: RebalanceGoal) -> Snapshot:
    """Return small services on the first two nodes, or to compact on all three."""
    nodes = (1, 2) if goal is RebalanceGoal.EVEN else (1, 2, 3)
    specs = [a_service(f"s{number}", replicas=rng.choice((1, 1, 2, 3))) for number in range(8)]
    slots = [a_slot(slot + 1, spec.name) for spec in specs for slot in range(spec.mode.replicas)]
    tasks = {node: [] for node in nodes}
    for number, slot in enumerate(slots):
        tasks[rng.choice(nodes)].append(a_task(number, slot))
    snapshot = a_snapshot(map(a_record, specs), tasks, nodes=[a_node(3)] if len(nodes) < 3 else [])
    order = RebalancingRecord(order=replace(ORDER, goal=goal))
    return replace(snapshot, rebalancing=order, moves=MovesRecord(node_ids=OLD))


def finish_run(snapshot: Snapshot) -> list[TaskMove]:
    """Return all moves of a run in which each old task takes three steps to stop."""
    made, stopped_at = [], {}
    for now in range(100):
        record = step(a_situation(snapshot, now_s=NOW_S + now)).record
        if record.run.ended_unix_s:
            return made
        snapshot = replace(snapshot, moves=record)
        for move in record.run.moves:
            made.append(move)
            stopped_at[move.task_id] = now
            target = next(number for number in (1, 2, 3) if node_id(number) == move.to_node)
            snapshot = with_tasks(snapshot, target, [a_task(100 + len(made), move.slot)], record)
        assignments = {
            node: replace(
                assignment,
                tasks=tuple(
                    replace(task, stop=task.task_id in stopped_at)
                    for task in assignment.tasks
                    if now < stopped_at.get(task.task_id, now) + 3
                ),
            )
            for node, assignment in snapshot.assignments.items()
        }
        snapshot = replace(snapshot, assignments=assignments)
    raise AssertionError("the run does not end")


@pytest.mark.unmeasured
@pytest.mark.parametrize("goal", [RebalanceGoal.EVEN, RebalanceGoal.COMPACT])
def test_a_run_makes_as_many_moves_as_its_preview_despite_slow_stops(goal) -> None:
    """A task that is stopping no longer counts as load, or more would leave its node and return."""
    for seed in range(8):
        snapshot = a_crowded_cluster(random.Random(seed), goal)
        observed = a_situation(snapshot).observed
        view = ClusterViewBuilder().current_view(snapshot, observed)
        preview = plan_allowed_moves(snapshot, observed, view, goal, ORDER.moves_max).plan.moves
        made = finish_run(snapshot)
        assert len(made) == len({move.slot for move in made}) == len(preview), seed
