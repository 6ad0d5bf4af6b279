"""Preemption stays within disruption budgets where it has the choice."""

from __future__ import annotations

from collections import Counter

import pytest

from dray.model import (
    AttemptReport,
    AttemptState,
    Health,
    NodeCondition,
    ProjectSpec,
    ServiceExtensions,
    SetOptions,
)
from dray.scheduler.planning.reconcile import ActionReason, NodeObservation, ObservedState
from dray.scheduler.planning.round.plan import plan_round
from tests.support.builders import EPOCH, a_record, a_service, reserving
from tests.unit.scheduler.planning.round.in_memory_leader import ROOM, Leader

TASK_COUNT = 6  # fill the cluster

pytestmark = pytest.mark.parametrize("nodes", [1, 2, 6])


def preempt(nodes, services, count, unhealthy=()):
    """Return the (service, slot) pairs that make way for `count` tasks of the same size."""
    leader = Leader(nodes, ROOM, ProjectSpec("shop"))
    size = reserving(ROOM.cpu_millis * nodes // TASK_COUNT / 1000)
    for name, options in services.items():
        replicas, extensions = TASK_COUNT // len(services), ServiceExtensions(**options)
        leader.ask(a_record(a_service(name, replicas=replicas, reservations=size, dray=extensions)))
    leader.settle()
    assert len(leader.tasks()) == TASK_COUNT
    urgent = ServiceExtensions(priority=9, preempt=True)
    leader.ask(a_record(a_service("urgent", replicas=count, reservations=size, dray=urgent)))
    attempts = {}
    for task in leader.tasks():
        is_unhealthy = (task.slot.service, task.slot.slot) in unhealthy
        health = Health.UNHEALTHY if is_unhealthy else Health.HEALTHY
        attempts[task.task_id] = AttemptReport(task.task_id, 1, AttemptState.RUNNING, health)
    ready = {key: NodeObservation(NodeCondition.READY, 0, i) for key, i in leader.infos.items()}
    observed = ObservedState(ready, attempts)
    planned = plan_round(
        leader.snapshot, observed, leader.fleet, epoch=EPOCH, now_unix_s=1_000.0, ids=leader.ids
    )
    slots = [s.action.slot for s in planned.steps if s.action.reason is ActionReason.DISPLACED]
    return sorted((slot.service, slot.slot) for slot in slots)


@pytest.mark.parametrize(
    ("budget", "count", "expected"),
    [
        (None, 3, {"low": 3}),
        (2, 3, {"low": 2, "mid": 1}),
        (1, 3, {"low": 1, "mid": 2}),
        (0, 3, {"mid": 3}),
        (1, 5, {"low": 2, "mid": 3}),
        (0, 6, {"low": 3, "mid": 3}),
    ],
)
def test_a_budget_is_exceeded_only_when_no_other_victim_is_left(nodes, budget, count, expected):
    """Within budgets, the lowest priority goes first."""
    victims = preempt(nodes, {"low": {"unavailable_max": budget}, "mid": {"priority": 5}}, count)
    assert Counter(service for service, _ in victims) == expected


def test_an_unhealthy_replica_uses_up_the_budget_and_is_the_one_evicted(nodes):
    """Its stop disrupts nothing further."""
    services = {"low": {"unavailable_max": 1}, "mid": {"priority": 5}}
    first, second = preempt(nodes, services, 2, unhealthy=[("low", 1)])
    assert (first, second[0]) == (("low", 1), "mid")


def test_preemption_takes_only_one_member_of_a_set_across_its_services(nodes):
    """A set has a budget without `unavailable_max`."""
    member = {"member_set": SetOptions(name="db")}
    victims = preempt(nodes, {"db1": member, "db2": member, "mid": {"priority": 5}}, 3)
    assert [service == "mid" for service, _ in victims] == [False, True, True]
