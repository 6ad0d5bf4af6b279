"""Start-first updates overlap with lost links, reboots, drains, hung engines and new leaders."""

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
from tests.contract.reconcile.builders import change_service, report
from tests.contract.reconcile.world import World
from tests.support.builders import a_key, a_record, a_service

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
        if is_down:
            self.world.catching_up.add(number)

    def toggle_engine(self, number):
        """Freeze an engine, or let it continue; its containers keep running."""
        if self.world.hung_since.pop(number, None) is None:
            self.world.hung_since[number] = self.world.now_unix_s

    def reboot(self, number):
        """Let the containers of a node that is down start again."""
        if self.world.conditions[number] is NodeCondition.DOWN:
            self.healthy -= {task.task_id for task in self.world.tasks[number]}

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
        if self.can_report(number):
            for task in self.world.tasks[number]:
                is_broken = task.service_revision in self.broken_revisions
                (self.unhealthy if is_broken else self.healthy).add(task.task_id)

    def change_leader(self, _):
        """Forget all reports; the nodes that are connected repeat theirs."""
        self.world.attempts.clear()
        self.world.catching_up.update(self.world.tasks)

    def can_report(self, number):
        """Return whether a node is connected, and its engine responds."""
        world = self.world
        return world.conditions[number] is NodeCondition.READY and number not in world.hung_since

    def report(self):
        """Let the connected nodes report the truth; one that has reconnected may be late."""
        for number, tasks in self.world.tasks.items():
            is_late = number in self.world.catching_up and self.rng.random() < 0.5
            if is_late or not self.can_report(number):
                continue
            self.world.catching_up.discard(number)
            for task in tasks:
                if task.stop:
                    report(self.world, task, AttemptState.STOPPED)
                elif task.task_id in self.healthy:
                    report(self.world, task, health=Health.HEALTHY)
                else:
                    is_unhealthy = task.task_id in self.unhealthy
                    health = Health.UNHEALTHY if is_unhealthy else Health.STARTING
                    report(self.world, task, health=health)

    def run_round(self):
        """Report, plan and commit; fail if that takes a replica's last healthy container."""
        self.report()
        before = self.healthy_slots()
        self.world.carry_out(self.world.plan())
        self.world.now_unix_s += 3.0
        assert self.healthy_slots() == before

    def healthy_slots(self):
        """Return the slots with a healthy container that is not told to stop."""
        tasks = self.world.all_tasks()
        return {task.slot for task in tasks if task.task_id in self.healthy and not task.stop}

    def heal(self):
        """End all faults, and deploy a good release."""
        world = self.world
        world.conditions = dict.fromkeys(world.conditions, NodeCondition.READY)
        world.drained, world.hung_since = set(), {}
        self.deploy(None)
        self.broken_revisions.discard(world.services[a_key()].revision)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_random_faults_during_updates_never_stop_a_replicas_last_healthy_task(seed):
    """No plan takes the last one away, and the newest release runs once the faults are over."""
    scenario = Scenario(seed)
    world, rng = scenario.world, scenario.rng
    events = [scenario.toggle_link, scenario.check_health] * 3
    events += [scenario.toggle_drain, scenario.toggle_engine, scenario.change_leader]
    events += [scenario.deploy, scenario.deploy, scenario.reboot]
    for _ in range(STEPS):
        rng.choice(events)(rng.choice(list(world.tasks)))
        for _ in range(rng.randint(1, 2)):
            scenario.run_round()
    scenario.heal()
    for _ in range(15):
        for number in world.tasks:
            scenario.check_health(number)
        scenario.run_round()
    revision = world.services[a_key()].revision
    assert [task.service_revision for task in world.all_tasks()] == [revision, revision]
