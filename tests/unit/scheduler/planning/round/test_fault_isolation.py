"""A project or node that makes planning fail does not stop the others."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from dray.model import NodeCapacity, NodeCondition, ProjectSpec, ServiceMode, ServiceSpec
from dray.scheduler.planning.reason_text import describe_all
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, PlanScope, TaskIndex
from dray.scheduler.planning.round.fault_isolation import (
    RETRY_INTERVAL_S,
    FailingProjects,
    plan_with_fault_isolation,
)
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.planning.round.plan import RoundPlan, plan_round
from dray.scheduler.planning.round.transactions import WriteBatch, step_batches
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.snapshot import Snapshot
from tests.support.builders import (
    EPOCH,
    CountingIds,
    a_node,
    a_record,
    a_service,
    a_snapshot,
    an_info,
    node_id,
    reserving,
)

NODES = 3
NO_NUMBER: Any = "three"  # no API lets it through: it stands for whatever planning trips over


def failing_to_reconcile() -> ServiceSpec:
    """Return a service that `reconcile` raises for."""
    return a_service("odd", mode=ServiceMode(replicas=NO_NUMBER))


def failing_to_place() -> ServiceSpec:
    """Return a service that `place` raises for: its amount is beyond every column."""
    return a_service("odd", reservations=replace(reserving(), cpu_millis=2**70))


class Planner:
    """Plans parts of a cluster of three nodes, and counts how often."""

    def __init__(self, odd: ServiceSpec | None, others: int = 20) -> None:
        records = [
            a_record(a_service(replicas=2, reservations=reserving(cpus=0.1)), project=f"p{number}")
            for number in range(others)
        ]
        if odd is not None:
            records.append(a_record(odd, project="odd"))
        self.snapshot = replace(
            a_snapshot(records, nodes=[a_node(number) for number in range(1, NODES + 1)]),
            projects={each.project: ProjectRecord(ProjectSpec(each.project)) for each in records},
        )
        nodes = {
            node_id(number): NodeObservation(NodeCondition.READY, 0.0, an_info(number))
            for number in range(1, NODES + 1)
        }
        self.observed, self.fleet, self.ids = (
            ObservedState(nodes),
            ClusterViewBuilder(),
            CountingIds(),
        )
        self.calls = 0

    def part(self, snapshot: Snapshot, scope: PlanScope) -> tuple[RoundPlan, list[WriteBatch]]:
        """Plan a part as the leader does."""
        self.calls += 1
        planned = plan_round(
            snapshot,
            self.observed,
            self.fleet,
            epoch=EPOCH,
            now_unix_s=1_000.0,
            ids=self.ids,
            scope=scope,
        )
        return planned, list(step_batches(snapshot, planned.steps, EPOCH))

    def scope(self) -> PlanScope:
        """Return all services, whatever is asked of them."""
        return PlanScope(TaskIndex(self.snapshot), frozenset(self.snapshot.services))


def started(batches: list[WriteBatch]) -> dict[str, int]:
    """Return how many tasks each project has when all batches are written."""
    last = {each.node_id: each for batch in batches for each in batch.assignments}
    found: dict[str, int] = {}
    for assignment in last.values():
        for task in assignment.tasks:
            found[task.slot.project] = found.get(task.slot.project, 0) + 1
    return found


@pytest.mark.parametrize("odd", [failing_to_reconcile, failing_to_place])
def test_a_failing_project_does_not_block_planning_of_others(odd: Any) -> None:
    """One of 21 projects makes planning fail: it is named, and twenty have all their tasks."""
    planner = Planner(odd())
    planned, batches = plan_with_fault_isolation(planner.part, planner.snapshot, planner.scope())
    assert [each.project for each in planned.plan.failures] == ["odd"]
    assert started(batches) == {f"p{number}": 2 for number in range(20)}
    assert len({step.action.task_id for step in planned.steps}) == 40
    assert planned.snapshot is planner.snapshot


def test_planning_split_around_a_failing_project_overcommits_no_node() -> None:
    """Parts are placed one after the other: each sees what those before it have taken."""
    planner = Planner(failing_to_place(), others=0)
    large = a_service(replicas=NODES, reservations=reserving(cpus=3))
    asked = a_snapshot([a_record(large, project=name) for name in ("one", "two")]).services
    services = {**planner.snapshot.services, **asked}
    planner.snapshot = replace(planner.snapshot, services=services)
    planned, batches = plan_with_fault_isolation(planner.part, planner.snapshot, planner.scope())
    assert sum(started(batches).values()) == NODES
    assert planned.unplaced_count == 3


def test_a_round_in_which_nothing_fails_is_planned_once() -> None:
    """Being ready for failures costs nothing."""
    planner = Planner(None)
    plan_with_fault_isolation(planner.part, planner.snapshot, planner.scope())
    assert planner.calls == 1


def test_a_failure_unrelated_to_any_project_is_raised() -> None:
    """Planning nothing fails as well: nobody is blamed for it."""
    planner = Planner(None)

    def broken(snapshot: Snapshot, scope: PlanScope) -> tuple[RoundPlan, list[WriteBatch]]:
        raise RuntimeError("the planner itself")

    with pytest.raises(RuntimeError, match="itself"):
        plan_with_fault_isolation(broken, planner.snapshot, planner.scope())


def test_a_failed_project_is_reported_once_and_retried_on_change() -> None:
    """Set aside until it changes, or a minute has passed; then it has its turn by itself."""
    planner, aside = Planner(failing_to_place(), others=3), FailingProjects()

    def plan(now_s: float) -> tuple[list[str], bool]:
        """Return the failures that are news, and whether the project was tried."""
        looked = aside.exclude_from_scope(planner.scope(), planner.snapshot, now_s)
        planned, _ = plan_with_fault_isolation(
            planner.part, planner.snapshot, looked, aside.project_names
        )
        fresh = aside.record_failures(looked, planned.plan.failures, planner.snapshot, now_s)
        tried = {key.project for key in looked.services or ()}
        return [each.project for each in fresh], "odd" in tried

    assert plan(0.0) == (["odd"], True)
    assert plan(1.0) == ([], False)
    assert "OverflowError" in describe_all(aside.notes_by_service()["odd/odd"])
    assert aside.problem_messages[0].startswith("project odd keeps running unchanged")
    assert plan(RETRY_INTERVAL_S) == ([], True)
    mended = a_record(a_service("odd"), project="odd", revision=2)
    services = {**planner.snapshot.services}
    services[next(key for key in services if key.project == "odd")] = mended
    planner.snapshot = replace(planner.snapshot, services=services)
    assert plan(RETRY_INTERVAL_S + 1.0) == ([], True)
    assert aside.problem_messages == ()


def test_a_node_with_invalid_state_gets_no_tasks() -> None:
    """The others are used, and the problem names the node."""
    planner = Planner(None, others=3)
    odd = replace(an_info(2), capacity=NodeCapacity(4_000, 8, tasks_max=2**70))
    nodes = {**planner.observed.nodes}
    nodes[node_id(2)] = replace(nodes[node_id(2)], info=odd)
    planner.observed = ObservedState(nodes)
    planned, batches = plan_with_fault_isolation(planner.part, planner.snapshot, planner.scope())
    assert not planned.plan.failures
    assert sum(started(batches).values()) == 6
    assert node_id(2) not in {each.node_id for batch in batches for each in batch.assignments}
    assert list(planner.fleet.errors_by_node) == [node_id(2)]
    planner.observed = ObservedState(
        {**nodes, node_id(2): NodeObservation(NodeCondition.READY, 0.0)}
    )
    planner.fleet.current_view(planner.snapshot, planner.observed)
    assert not planner.fleet.errors_by_node
