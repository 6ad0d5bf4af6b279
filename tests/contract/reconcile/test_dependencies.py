"""Conditions of `depends_on` hold for every update, and never for work that is deployed."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    AttemptReport,
    AttemptState,
    ExpectedPorts,
    Health,
    NodeCondition,
    ServiceRevision,
    TaskPorts,
)
from dray.scheduler.store.core.records import RolloutVerdict
from dray.scheduler.store.core.usage_records import PortsVerdict
from tests.contract.reconcile.builders import compose_world
from tests.contract.reconcile.world import World
from tests.support.builders import a_key

HEALTHY = {"condition": "service_healthy"}
COMPLETED = {"condition": "service_completed_successfully"}
STARTED = {"condition": "service_started"}
DB = {"healthcheck": {"test": ["CMD", "true"]}}
REPORTS = {
    "healthy": {"state": AttemptState.RUNNING, "health": Health.HEALTHY},
    "unchecked": {"state": AttemptState.RUNNING, "ports": TaskPorts((80,), is_server=True)},
    "starting": {"state": AttemptState.RUNNING, "health": Health.STARTING},
    "completed": {"state": AttemptState.COMPLETED, "exit_code": 0, "started_unix_s": 1.0},
    "failed": {"state": AttemptState.FAILED, "exit_code": 1},
    "retrying": {"state": AttemptState.FAILED, "exit_code": 1, "next_attempt_unix_s": 9e9},
}


class Stack:
    """A deployed project whose tasks behave as a test says: by service and revision."""

    def __init__(self, **services):
        """Deploy the services of a Compose file."""
        self.world = compose_world(**services)
        self.behaviour = {}
        self.started = {}
        self.run(20)
        self.started.clear()

    def change(self, *names, **marks):
        """Give services new tasks and nothing else, as a changed secret does."""
        for name in names:
            old = self.world.services[a_key(name)]
            self.world.revisions[a_key(name), old.revision] = old
            task = replace(old.spec.task, force=old.spec.task.force + 1)
            self.world.services[a_key(name)] = replace(
                old,
                spec=replace(old.spec, task=task),
                revision=ServiceRevision(old.revision + 1),
                created_unix_s=self.world.now_unix_s,
                **marks,
            )

    def run(self, rounds=14):
        """Plan and report; return the services that got new tasks since the deployment."""
        world = self.world
        for _ in range(rounds):
            world.carry_out(world.plan())
            for task in world.all_tasks():
                name = task.slot.service
                if task.task_id not in world.attempts:
                    self.started[task.task_id] = f"{name}:{task.service_revision}"
                is_job = world.services[a_key(name)].spec.mode.kind.name.endswith("JOB")
                default = "completed" if is_job else "healthy"
                report = REPORTS[self.behaviour.get((name, task.service_revision), default)]
                report = {"state": AttemptState.STOPPED} if task.stop else report
                world.attempts[task.task_id] = AttemptReport(task.task_id, 1, **report)
            world.now_unix_s += 3.0
        return list(self.started.values())

    def message(self, name):
        """Return what the rollout of a service says."""
        rollouts = [each for each in self.world.stored.values() if isinstance(each, RolloutVerdict)]
        return next(rollout.message for rollout in rollouts if rollout.service == a_key(name))


def shop(db=DB, **more):
    """Return a database, a migration and a web service that start in this order."""
    migrate, web = {"depends_on": {"db": HEALTHY}}, {"depends_on": {"migrate": COMPLETED}}
    return Stack(**{"db": db, "migrate": migrate, "web": web, **more})


@pytest.mark.parametrize("marks", [{}, {"is_restart": True}, {"reverted_from": 1}], ids=str)
def test_a_failed_migration_blocks_updates_restarts_and_reverts_of_its_dependent(marks):
    """A changed secret, a restart and a revert all keep the running task."""
    stack = shop()
    stack.behaviour["migrate", 2] = "failed"
    stack.change("migrate", "web", **marks)
    assert stack.run() == ["migrate:2"]
    assert stack.message("web") == "waits for migrate to complete"
    stack.change("migrate")
    assert stack.run() == ["migrate:2", "migrate:3", "web:2"]


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
@pytest.mark.parametrize("replicas", [1, 3])
def test_a_migration_waits_for_the_new_database(order, replicas):
    """The health of the task that is being replaced does not count."""
    stack = shop({**DB, "deploy": {"replicas": replicas, "update_config": {"order": order}}})
    stack.behaviour["db", 2] = "starting"
    stack.change("db", "migrate", "web")
    assert stack.run() == ["db:2"]
    stack.behaviour.clear()
    assert stack.run(40) == [*["db:2"] * replicas, "migrate:2", "web:2"]


@pytest.mark.parametrize("is_restart", [False, True])
def test_only_a_real_change_of_a_dependency_is_monitored_before_its_dependent_follows(
    is_restart, monkeypatch
):
    """The restarts of a chain would otherwise add up their monitoring periods."""
    ports, read = {a_key("web"): PortsVerdict(a_key("web"), ExpectedPorts((80,)))}, World.snapshot
    monkeypatch.setattr(World, "snapshot", lambda self: replace(read(self), port_verdicts=ports))
    web = {"expose": [80], "deploy": {"update_config": {"monitor": "5m"}}}
    stack = Stack(web=web, proxy={"depends_on": {"web": STARTED}})
    stack.behaviour["web", 2] = "unchecked"
    stack.change("web", "proxy", is_restart=is_restart, vip="10.0.0.1")
    assert stack.run() == (["web:2", "proxy:2"] if is_restart else ["web:2"])


def test_an_update_waits_for_the_update_of_a_transitive_dependency():
    """The worker depends on the migration and the database only through `web`."""
    stack = shop(worker={"depends_on": {"web": STARTED}})
    stack.behaviour["db", 2] = "starting"
    stack.change("db", "worker")
    assert stack.run() == ["db:2"]
    assert stack.message("worker") == "waits for the update of db to finish (migrate depends on it)"
    stack.behaviour.clear()
    assert stack.run() == ["db:2", "worker:2"]


def test_a_pre_start_step_runs_after_the_database_is_healthy_and_before_its_service():
    """A step that still retries is replaced only when the new database is healthy."""
    stack = Stack(db=DB, web={"depends_on": {"db": HEALTHY}, "pre_start": [{"command": ["x"]}]})
    step = "web-pre-start-1"
    stack.behaviour |= {(step, 2): "retrying", ("db", 2): "starting"}
    stack.change(step, "web")
    assert stack.run() == [f"{step}:2"]
    stack.change("db", step, "web")
    assert stack.run() == [f"{step}:2", "db:2"]
    stack.behaviour.clear()
    assert stack.run()[2:] == [f"{step}:3", "web:3"]


@pytest.mark.parametrize("is_required", [True, False])
def test_a_rolled_back_required_dependency_blocks_the_update_applied_with_it(is_required):
    """A later change is meant for the revision that runs, and goes ahead."""
    db = {**DB, "deploy": {"update_config": {"failure_action": "rollback"}}}
    stack = Stack(db=db, web={"depends_on": {"db": {**HEALTHY, "required": is_required}}})
    stack.behaviour["db", 2] = "retrying"
    stack.change("db", "web")
    assert ("web:2" in stack.run(20)) is not is_required
    if is_required:
        assert stack.message("web") == "waits for db, whose update has failed"
    stack.change("web")
    assert stack.run()[-1] == "web:3"


@pytest.mark.parametrize("is_required", [True, False])
def test_an_optional_dependency_that_has_exited_is_not_waited_for(is_required):
    """It will never be healthy; `docker compose` goes on too."""
    needs = {"db": {**HEALTHY, "required": is_required}}
    stack = Stack(db={**DB, "restart": "no"}, web={"depends_on": needs})
    stack.behaviour["db", 2] = "completed"
    stack.change("db", "web")
    assert ("web:2" in stack.run(20)) is not is_required


def test_updating_an_exited_service_waits_for_its_migration():
    """It has no rollout that could wait."""
    stack = shop(web={"depends_on": {"migrate": COMPLETED}, "restart": "no"})
    stack.behaviour |= {("web", 1): "failed", ("migrate", 2): "failed"}
    stack.run()
    stack.change("migrate", "web")
    assert stack.run() == ["migrate:2"]


@pytest.mark.parametrize("changed", [("db", "migrate"), ("db", "migrate", "web")])
def test_a_task_on_a_down_node_is_replaced_without_waiting_for_its_dependencies(changed):
    """The deployed revision starts on another node while its dependencies are not ready."""
    stack = shop()
    stack.behaviour["db", 2] = "starting"
    stack.change(*changed)
    stack.run()
    for number, tasks in stack.world.tasks.items():
        if any(task.slot.service == "web" for task in tasks):
            stack.world.conditions[number] = NodeCondition.DOWN
    assert "web:1" in stack.run(1)


@pytest.mark.parametrize("is_changed", [True, False])
def test_only_a_changed_scheduled_job_waits_for_indirect_dependencies(is_changed):
    """New code waits for the migration; the revision that has run before keeps its schedule."""
    stack = shop(report={"depends_on": {"web": STARTED}, "x-dray": {"schedule": "@every 10s"}})
    stack.behaviour["migrate", 2] = "failed"
    stack.change("migrate", *(["report"] if is_changed else []))
    stack.run(2)
    stack.started.clear()
    assert bool(stack.run()) is not is_changed


def test_a_start_waits_for_the_database_of_a_completed_migration():
    """The migration does not run again, so its completion says nothing about the database."""
    stack = shop()
    for tasks in stack.world.tasks.values():
        tasks.clear()
    stack.behaviour["db", 1] = "starting"
    assert stack.run() == ["db:1"]
    stack.behaviour.clear()
    assert stack.run() == ["db:1", "web:1"]
