"""Plans of moves empty nodes or balance them, and every step is possible."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.scheduler.placement.compaction import exact_freed, half_empty
from dray.model import (
    ConstraintOp,
    Placement,
    PlacementConstraint,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    ServiceSpec,
)
from dray.names import NodeId
from dray.scheduler.planning.placement import (
    MoveGoal,
    MovePlan,
    PlacementNode,
    RunningTasks,
    TaskGroup,
    build_placement_view,
    place,
    plan_moves,
)
from tests.support.builders import a_key, a_placement_node, a_service, a_slot, node_id, reserving


def share(of: ServiceSpec, count: int = 1, *, pinned: bool = False) -> RunningTasks:
    """Return running tasks of a service."""
    return RunningTasks(a_key(of.name), count, of.task.reservations, of, is_pinned_by_volume=pinned)


def carried_out(nodes: list[PlacementNode], plan: MovePlan) -> dict[NodeId, PlacementNode]:
    """Return the nodes after all moves, each of which found room while the old task was there."""
    now = {node.node_id: node for node in nodes}
    for move in plan.moves:
        old = next(s for s in now[move.from_node].running_tasks if s.service == move.service)
        assert old.spec is not None
        assert move.to_node != move.from_node
        group = TaskGroup(
            move.service, old.spec, (a_slot(99, move.service.service),), 99, move.to_node
        )
        result = place(build_placement_view(list(now.values())), (group,))
        assert result.placed, f"{move} finds no room: {result.unplaced[0].explanation}"
        rest = tuple(s for s in now[move.from_node].running_tasks if s is not old)
        less = (replace(old, count=old.count - 1),) if old.count > 1 else ()
        now[move.from_node] = replace(now[move.from_node], running_tasks=(*rest, *less))
        target = now[move.to_node]
        now[move.to_node] = replace(
            target, running_tasks=(*target.running_tasks, replace(old, count=1))
        )
    return now


def test_compaction_packs_three_lightly_used_nodes_onto_one() -> None:
    """Three nodes with a third of their room in use become one."""
    spec = a_service(reservations=reserving(cpus=1))
    nodes = [a_placement_node(number, running=(share(spec),)) for number in (1, 2, 3)]
    plan = plan_moves(build_placement_view(nodes), budget_moves=10)
    assert len(plan.moves) == 2
    after = carried_out(nodes, plan)
    assert [after[node].running_tasks for node in plan.emptied_nodes] == [(), ()]


def test_compaction_never_empties_a_manager() -> None:
    """They could not be switched off, so their tasks would move for nothing."""
    spec = a_service(reservations=reserving(cpus=1))
    nodes = [a_placement_node(number, running=(share(spec),)) for number in (1, 2)]
    plan = plan_moves(build_placement_view([replace(nodes[0], is_manager=True), nodes[1]]), 10)
    assert plan.emptied_nodes == (nodes[1].node_id,)
    managers = [replace(node, is_manager=True) for node in nodes]
    assert not plan_moves(build_placement_view(managers), 10).moves


def test_compaction_keeps_within_its_budget() -> None:
    """With one move only the node with one task is emptied; with none nothing is."""
    spec = a_service(reservations=reserving(cpus=0.5))
    counts = {1: 3, 2: 1, 3: 2}
    nodes = [a_placement_node(n, running=(share(spec, count),)) for n, count in counts.items()]
    plan = plan_moves(build_placement_view(nodes), budget_moves=1)
    assert plan.emptied_nodes == (node_id(2),)
    assert plan_moves(build_placement_view(nodes), budget_moves=0).moves == ()


@pytest.mark.parametrize("kind", ["pinned", "singleton", "job", "unknown", "ending"])
def test_pinned_singleton_job_stopping_and_unknown_tasks_are_not_moved(kind: str) -> None:
    """Data, single copies, jobs, what is ending and what nothing is known of are not moved."""
    spec = a_service(reservations=reserving(cpus=1))
    if kind == "singleton":
        spec = replace(spec, dray=ServiceExtensions(singleton=True))
    if kind == "job":
        spec = replace(spec, mode=ServiceMode(ServiceModeKind.REPLICATED_JOB))
    held = share(spec, pinned=kind == "pinned")
    if kind == "unknown":
        held = replace(held, spec=None)
    if kind == "ending":
        held = replace(held, stopping_count=1)
    nodes = [a_placement_node(number, running=(held,)) for number in (1, 2)]
    view = build_placement_view(nodes)
    assert plan_moves(view, 10).moves == ()
    assert plan_moves(view, 10, MoveGoal.REBALANCE).moves == ()


def test_compaction_respects_placement_constraints() -> None:
    """A task goes only where it may run."""
    rule = PlacementConstraint("node.labels.disk", ConstraintOp.EQUAL, "ssd")
    spec = a_service(reservations=reserving(cpus=1), placement=Placement((rule,)))
    other = a_service("db", reservations=reserving(cpus=1.5))
    nodes = [
        a_placement_node(1, labels={"disk": "ssd"}, running=(share(spec),)),
        a_placement_node(2, running=(share(other),)),
        a_placement_node(3, labels={"disk": "ssd"}, running=(share(other),)),
    ]
    plan = plan_moves(build_placement_view(nodes), 10)
    after = carried_out(nodes, plan)
    assert len(plan.emptied_nodes) == 2
    assert [len(after[node_id(3)].running_tasks)] == [3]


def test_rebalancing_moves_half_of_the_tasks_to_an_empty_node() -> None:
    """Half of the load goes over, and not one task more."""
    spec = a_service(reservations=reserving(cpus=1))
    nodes = [a_placement_node(1, running=(share(spec, 4),)), a_placement_node(2)]
    plan = plan_moves(build_placement_view(nodes), 10, MoveGoal.REBALANCE)
    assert len(plan.moves) == 2
    assert (plan.load_max_before, plan.load_max_after) == (1.0, 0.5)
    after = carried_out(nodes, plan)
    assert (
        plan_moves(build_placement_view(list(after.values())), 10, MoveGoal.REBALANCE).moves == ()
    )


def test_a_service_under_rollout_is_not_rebalanced() -> None:
    """Tasks of two revisions on one node are left to the rollout."""
    specs = [a_service(reservations=reserving(cpus=size)) for size in (1, 2)]
    nodes = [
        a_placement_node(1, running=tuple(share(spec) for spec in specs)),
        a_placement_node(2),
    ]
    assert plan_moves(build_placement_view(nodes), 10, MoveGoal.REBALANCE).moves == ()


def replicas(count: int, of: ServiceSpec) -> ServiceSpec:
    """Return a service that wants so many replicas."""
    return replace(of, mode=ServiceMode(replicas=count))


def test_spreading_replicas_takes_precedence_over_load() -> None:
    """A full node without a replica gets one from an emptier node that has two."""
    web = replicas(3, a_service(reservations=reserving(cpus=0.5)))
    db = a_service("db", reservations=reserving(cpus=3))
    nodes = [
        a_placement_node(1, running=(share(web, 2),)),
        a_placement_node(2, running=(share(web),)),
        a_placement_node(3, running=(share(db, pinned=True),)),
    ]
    (move,) = plan_moves(build_placement_view(nodes), 10, MoveGoal.REBALANCE).moves
    assert (move.from_node, move.to_node) == (node_id(1), node_id(3))


def test_tasks_without_reservations_are_balanced_by_count() -> None:
    """Most Compose files reserve nothing."""
    specs = [a_service(f"s{number}") for number in range(6)]
    nodes = [a_placement_node(1, running=tuple(map(share, specs))), a_placement_node(2)]
    plan = plan_moves(build_placement_view(nodes), 10, MoveGoal.REBALANCE)
    assert len(plan.moves) == 3
    after = carried_out(nodes, plan)
    assert (
        plan_moves(build_placement_view(list(after.values())), 10, MoveGoal.REBALANCE).moves == ()
    )


def test_rebalancing_skips_small_tasks_that_would_barely_change_the_load() -> None:
    """Beside a large task that cannot move, small ones would hardly make a difference."""
    large = a_service("large", reservations=reserving(cpus=3))
    small = a_service("small", reservations=reserving(cpus=0.1))
    nodes = [
        a_placement_node(1, running=(share(large, pinned=True), share(small))),
        a_placement_node(2, running=(share(a_service("other", reservations=reserving(cpus=2))),)),
    ]
    assert plan_moves(build_placement_view(nodes), 10, MoveGoal.REBALANCE).moves == ()


def test_the_most_expensive_nodes_are_emptied_first() -> None:
    """Of two nodes with a task each the one that costs more goes; the third has too many."""
    spec = a_service(reservations=reserving(cpus=1))
    prices = {1: ("0.10", 1), 2: ("0.50", 1), 3: ("0.10", 3)}
    nodes = [
        a_placement_node(number, labels={"price": price}, running=(share(spec, count),))
        for number, (price, count) in prices.items()
    ]
    assert plan_moves(build_placement_view(nodes), budget_moves=1).emptied_nodes == (node_id(2),)


def test_a_node_is_emptied_only_if_the_saving_justifies_the_moves() -> None:
    """A tenth of the price is no reason to move half of all tasks."""
    spec = a_service(reservations=reserving(cpus=0.1))
    prices = {1: ("1", 5), 2: ("9", 5)}
    nodes = [
        a_placement_node(number, labels={"price": price}, running=(share(spec, count),))
        for number, (price, count) in prices.items()
    ]
    assert plan_moves(build_placement_view(nodes), 10).emptied_nodes == (node_id(2),)
    nodes[1] = replace(nodes[1], running_tasks=(share(spec, 5, pinned=True),))
    assert plan_moves(build_placement_view(nodes), 10).emptied_nodes == ()


def test_compaction_keeps_two_replicas_on_separate_nodes() -> None:
    """Two replicas stay on two machines, though one has room for both."""
    spec = replicas(2, a_service(reservations=reserving(cpus=0.1)))
    nodes = [a_placement_node(number, running=(share(spec),)) for number in (1, 2)]
    assert plan_moves(build_placement_view(nodes), 10).moves == ()


def test_global_services_do_not_prevent_emptying_a_node() -> None:
    """An agent that runs everywhere ends with its node."""
    agent = a_service("agent", mode=ServiceMode(ServiceModeKind.GLOBAL, 0))
    spec = a_service(reservations=reserving(cpus=1))
    nodes = [a_placement_node(number, running=(share(agent), share(spec))) for number in (1, 2)]
    (move,) = (plan := plan_moves(build_placement_view(nodes), 10)).moves
    assert move.service == a_key()
    assert plan.emptied_nodes == (move.from_node,)


def test_tasks_on_a_paused_node_are_not_moved() -> None:
    """What runs on a paused node stays, and a service that is named stays as well."""
    spec = a_service(reservations=reserving(cpus=1))
    paused = a_placement_node(1, accepts_new=False, running=(share(spec, 4),))
    for goal in MoveGoal:
        assert plan_moves(build_placement_view([paused, a_placement_node(2)]), 10, goal).moves == ()
        nodes = [a_placement_node(1, running=(share(spec, 4),)), a_placement_node(2)]
        assert plan_moves(build_placement_view(nodes), 10, goal, {a_key()}).moves == ()


fleets = st.lists(
    st.lists(st.tuples(st.integers(1, 5), st.integers(1, 2)), max_size=3), min_size=1, max_size=5
)


@given(loads=fleets, budget=st.integers(0, 8), goal=st.sampled_from(MoveGoal))
def test_every_planned_move_fits_and_stays_within_the_budget(
    loads: list[list[tuple[int, int]]], budget: int, goal: MoveGoal
) -> None:
    """Whatever the fleet: moves stay within the budget, each finds room, and the goal is served."""
    nodes = []
    for number, tasks in enumerate(loads, start=1):
        made = tuple(
            share(a_service(f"s{size}", reservations=reserving(size / 4)), count)
            for size, count in {size: (size, count) for size, count in tasks}.values()
        )
        nodes.append(a_placement_node(number, cpus=8, running=made))
    plan = plan_moves(build_placement_view(nodes), budget, goal)
    assert len(plan.moves) <= budget
    after = carried_out(nodes, plan)
    assert all(not after[node].running_tasks for node in plan.emptied_nodes)
    view = build_placement_view(list(after.values()))
    assert (view.free >= 0).all()
    if goal is MoveGoal.REBALANCE:
        assert plan.load_max_after <= plan.load_max_before


@pytest.mark.slow
@given(counts=st.lists(st.lists(st.integers(0, 4), min_size=3, max_size=3), min_size=2, max_size=5))
def test_rebalancing_converges(counts: list[list[int]]) -> None:
    """No move undoes another: after a few looks there is nothing left to do."""
    wanted = [sum(each) for each in zip(*counts, strict=True)]
    specs = [
        replicas(wanted[size], a_service(f"s{size}", reservations=reserving(cpus=size / 4)))
        for size in range(3)
    ]
    nodes = [
        a_placement_node(
            number,
            cpus=8,
            running=tuple(
                share(spec, count) for spec, count in zip(specs, held, strict=True) if count
            ),
        )
        for number, held in enumerate(counts, start=1)
    ]
    for _ in range(6):
        plan = plan_moves(build_placement_view(nodes), 100, MoveGoal.REBALANCE)
        if not plan.moves:
            return
        nodes = list(carried_out(nodes, plan).values())
    raise AssertionError(f"still {plan.moves}")


def test_compaction_frees_at_least_90_percent_of_the_optimum() -> None:
    """On half-empty fleets it frees nine tenths of what a solver frees within the same budget."""
    freed = exact = 0
    for seed in (1, 2):
        view = half_empty(seed, 10, 0.5)
        plan = plan_moves(view, view.task_count // 4)
        carried_out(list(view.nodes), plan)
        found, is_proven = exact_freed(view, view.task_count // 4)
        assert is_proven
        freed += len(plan.emptied_nodes)
        exact += found
    assert freed >= 0.9 * exact > 0
