"""A new leader plans settled projects once while nodes reconnect, and all others at once."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    Assignment,
    AttemptReport,
    AttemptState,
    Availability,
    Fault,
    FaultKind,
    NodeCondition,
)
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.planning.round.dirty_projects import DirtyProjects
from dray.scheduler.planning.round.reconnection import HOLD_TASKS_MIN
from tests.support.builders import (
    CLUSTER_ID,
    EPOCH,
    a_key,
    a_node,
    a_record,
    a_service,
    a_slot,
    a_snapshot,
    a_task,
    an_info,
    node_id,
)

NODES = (1, 2, 3, 4)
BOTH = {"blog", "shop"}


class Term:
    """Two projects with tasks on all nodes, and a leader that has planned its first round."""

    def __init__(self, replicas: int = HOLD_TASKS_MIN // 2, stopping_slot: int = 0) -> None:
        self.tasks = {number: [] for number in NODES}
        for index, project in enumerate(sorted(BOTH)):
            for slot in range(1, replicas + 1):
                task = a_task(index * replicas + slot, a_slot(slot, "web", project))
                is_stopping = (project, slot) == ("shop", stopping_slot)
                self.tasks[NODES[slot % len(NODES)]].append(replace(task, stop=is_stopping))
        self.snapshot = replace(
            a_snapshot(nodes=[a_node(number) for number in NODES]),
            services={
                a_key("web", name): a_record(a_service(replicas=replicas), project=name)
                for name in BOTH
            },
            assignments={
                node_id(number): Assignment(CLUSTER_ID, node_id(number), EPOCH, 1, tuple(tasks))
                for number, tasks in self.tasks.items()
            },
        )
        self.nodes, self.attempts, self.dirty = {}, {}, DirtyProjects()
        assert self.plan() == BOTH

    def plan(self, now_s: float = 0.0, pending=()) -> set[str]:
        """Return the projects of the next round."""
        observed = ObservedState(dict(self.nodes), dict(self.attempts))
        scope = self.dirty.next_round_scope(
            self.snapshot, observed, is_full=False, is_time=False, now_s=now_s
        )
        self.dirty.record_committed_round(scope, pending, set(), timed=set())
        return {key.project for key in scope.services}

    def connect(self, number: int) -> None:
        """Let a node report that all its tasks run."""
        self.nodes[node_id(number)] = NodeObservation(
            NodeCondition.READY,
            0.0,
            an_info(number),
            has_reported_all_attempts=True,
            has_reported_all_volumes=True,
        )
        for task in self.tasks[number]:
            self.attempts[task.task_id] = AttemptReport(task.task_id, 1, AttemptState.RUNNING)

    def plan_after_each(self, *numbers: int) -> list[set[str]]:
        """Connect nodes one by one, and return the projects of the round after each."""
        return [self.connect(number) or self.plan() for number in numbers]


def test_settled_projects_are_planned_when_the_last_node_has_reported() -> None:
    """The rounds before that plan nothing."""
    assert Term().plan_after_each(*NODES) == [set(), set(), set(), BOTH]


@pytest.mark.parametrize("condition", [NodeCondition.UNREACHABLE, NodeCondition.STALLED])
def test_planning_is_deferred_for_a_slow_node_until_it_is_down(condition) -> None:
    """Among hundreds there always is one. It ends the hold once it is down."""
    term = Term()
    term.nodes[node_id(4)] = NodeObservation(condition, 0.0)
    assert term.plan_after_each(1, 2) == [set(), set()]
    term.nodes[node_id(4)] = NodeObservation(NodeCondition.DOWN, 0.0)
    assert term.plan() == BOTH


@pytest.mark.parametrize("has_reported", [False, True])
@pytest.mark.parametrize(
    ("kind", "planned"), [(FaultKind.DAEMON_LATE, set()), (FaultKind.DISK_FULL, BOTH)]
)
def test_only_a_fault_that_affects_plans_triggers_planning(kind, planned, has_reported) -> None:
    """Whether it comes with a node's first reports or later."""
    term, first = Term(), node_id(1)
    term.connect(1)
    if has_reported:
        term.plan()
    term.nodes[first] = replace(term.nodes[first], faults=(Fault(kind, 0.0, "fault"),))
    assert term.plan() == planned


def test_a_small_cluster_is_planned_after_each_node() -> None:
    """Nothing is held where planning is cheap."""
    assert Term(replicas=8).plan_after_each(*NODES) == [BOTH] * len(NODES)


def test_deferred_planning_times_out_if_a_node_never_connects() -> None:
    """The fourth node never connects."""
    term = Term()
    term.plan_after_each(1, 2, 3)
    due_s = term.dirty.hold.release_at_s
    assert (term.plan(due_s - 0.01), term.plan(due_s)) == (set(), BOTH)
    assert term.dirty.hold.release_at_s is None


def test_a_project_changed_by_a_user_is_exempt_from_deferred_planning() -> None:
    """The other project is still held."""
    term, key = Term(), a_key("web", "shop")
    term.plan_after_each(1)
    newer = replace(term.snapshot.services[key], revision=2)
    term.snapshot = replace(term.snapshot, services={**term.snapshot.services, key: newer})
    assert term.plan() == {"shop"}
    assert term.plan_after_each(2, 3) == [{"shop"}, {"shop"}]


def test_a_project_with_a_stopping_task_is_planned_at_once() -> None:
    """A stopping task waits for its node's report."""
    assert Term(stopping_slot=3).plan_after_each(1, 2) == [{"shop"}, {"shop"}]


def test_a_pending_slot_is_tried_on_each_node_that_connects() -> None:
    """A failover may need that node's capacity."""
    term = Term()
    term.plan(pending=[a_slot(1, "web", "blog")])
    assert term.plan_after_each(1) == [{"blog"}]


def test_a_failed_task_is_planned_at_once() -> None:
    """Only reports of healthy tasks are routine."""
    term = Term()
    term.connect(1)
    task = term.tasks[1][0]
    term.attempts[task.task_id] = AttemptReport(task.task_id, 1, AttemptState.FAILED)
    assert term.plan() == {task.slot.project}


@pytest.mark.parametrize("trouble", ["down", "lease expired", "drained"])
def test_projects_on_a_down_drained_or_lease_expired_node_are_planned_at_once(trouble: str) -> None:
    """Their failover may depend on any other node's report."""
    term, lost = Term(), node_id(4)
    if trouble == "drained":
        drained = replace(term.snapshot.nodes[lost], availability=Availability.DRAIN)
        term.snapshot = replace(term.snapshot, nodes={**term.snapshot.nodes, lost: drained})
    else:
        condition = NodeCondition.DOWN if trouble == "down" else NodeCondition.UNKNOWN
        term.nodes[lost] = NodeObservation(
            condition, 0.0, has_singleton_lease_expired=trouble == "lease expired"
        )
    assert [term.plan(), *term.plan_after_each(1, 2)] == [BOTH] * 3
