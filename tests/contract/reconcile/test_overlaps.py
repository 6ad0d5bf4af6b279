"""Start-first updates, link losses, drains and leader changes overlap; health checks are slow."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from dray.model import (
    AttemptState,
    FailureAction,
    Health,
    NodeCondition,
    UpdateOrder,
    UpdatePolicy,
)
from tests.builders import a_key, a_record, a_service
from tests.contract.reconcile.test_failover import change_service, report
from tests.contract.reconcile.world import World

START_FIRST = UpdatePolicy(order=UpdateOrder.START_FIRST, failure_action=FailureAction.ROLLBACK)
STEPS = 40


def a_release(number):
    """Return a service that is updated and rolled back start-first."""
    spec = a_service(replicas=2, image=f"web:{number}", update=START_FIRST)
    return replace(spec, rollback=UpdatePolicy(order=UpdateOrder.START_FIRST))


class Scenario:
    """A world with two replicas, and the truth about which containers are healthy."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.world = World.of(a_record(a_release(1)))
        self.world.settle()
        self.healthy = {task.task_id for task in self.world.all_tasks()}
        self.unhealthy = set()
        self.broken_revisions = set()

    def toggle_link(self, number):
        """Cut a node off, or let it return; its containers keep running."""
        is_down = self.world.conditions[number] is NodeCondition.DOWN
        self.world.conditions[number] = NodeCondition.READY if is_down else NodeCondition.DOWN

    def toggle_drain(self, number):
        """Drain or activate a node."""
        self.world.drained ^= {number}

    def deploy(self, _):
        """Store a new revision; half of them never become healthy."""
        revision = self.world.services[a_key()].revision + 1
        change_service(self.world, a_release(revision))
        if self.rng.random() < 0.5:
            self.broken_revisions.add(revision)

    def check_health(self, number):
        """Give the containers of a connected node the result of their health checks."""
        if self.world.conditions[number] is NodeCondition.READY:
            for task in self.world.tasks[number]:
                is_broken = task.service_revision in self.broken_revisions
                (self.unhealthy if is_broken else self.healthy).add(task.task_id)

    def change_leader(self, _):
        """Forget all reports; the nodes that are connected repeat theirs."""
        self.world.attempts.clear()

    def report(self):
        """Let the connected nodes report the truth."""
        for number, tasks in self.world.tasks.items():
            for task in tasks if self.world.conditions[number] is NodeCondition.READY else ():
                if task.stop:
                    report(self.world, task, AttemptState.STOPPED)
                elif task.task_id in self.healthy:
                    report(self.world, task, health=Health.HEALTHY)
                else:
                    is_unhealthy = task.task_id in self.unhealthy
                    health = Health.UNHEALTHY if is_unhealthy else Health.STARTING
                    report(self.world, task, health=health)

    def healthy_slots(self):
        """Return the slots with a healthy container that is not told to stop."""
        tasks = self.world.all_tasks()
        return {task.slot for task in tasks if task.task_id in self.healthy and not task.stop}


@pytest.mark.parametrize("seed", range(30))
def test_every_replica_keeps_a_healthy_container(seed):
    """No container fails by itself, so only the leader could leave a replica without one."""
    scenario = Scenario(seed)
    world, rng = scenario.world, scenario.rng
    events = [scenario.toggle_link, scenario.check_health] * 3
    events += [scenario.toggle_drain, scenario.deploy, scenario.deploy, scenario.change_leader]
    history = []
    for _ in range(STEPS):
        event, number = rng.choice(events), rng.choice(list(world.tasks))
        event(number)
        history.append(f"{event.__name__} {number}")
        for _ in range(rng.randint(1, 2)):
            scenario.report()
            world.carry_out(world.plan())
            world.now_unix_s += 2.0
            assert scenario.healthy_slots() == world.wanted(), history
