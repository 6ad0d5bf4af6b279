"""Unhealthy replicas restart in turns, across nodes, and each of them gets its turn."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.clock import ManualClock
from dray.daemon.log import get_logger
from dray.model import (
    Assignment,
    AttemptState,
    Health,
    MemberState,
    Mount,
    MountKind,
    RestartCondition,
    RestartPolicy,
    UnhealthyAction,
)
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.restart_queue import FAILED_TURN_S, TURN_TIMEOUT_S
from dray.node.agent.core.stop_gate import Keep, RestartRules, Stop, decide_unhealthy_stop
from dray.node.agent.core.task import TaskState
from dray.node.agent.core.task_events import HealthObserved
from dray.node.agent.tasks.task_table import TaskTable
from dray.node.agent.unhealthy_tasks import POLL_INTERVAL_S, SETTLE_S, UnhealthyTaskController
from tests.support.clusters.node_agent import CLUSTER, EPOCH, NODE, a_task, an_entry, task_id

DATA = (Mount(MountKind.VOLUME, "data", "/data"),)
TURN_S = SETTLE_S + 2 * POLL_INTERVAL_S


class ReplicaNodes:
    """Nodes with replicas of one service, and their gossip, which takes one step to arrive."""

    def __init__(self, *slots_by_node, health=Health.HEALTHY, **changes):
        self.clock = ManualClock()
        self.sent, self.facts = {}, {}
        self.states = dict.fromkeys(range(len(slots_by_node)), MemberState.ALIVE)
        self.tables, self.controllers = {}, {}
        entry = an_entry(**changes)
        for node, slots in enumerate(slots_by_node):
            table = TaskTable(self.clock, get_logger("agent"), lambda _: None)
            tasks = tuple(map(a_task, slots))
            assignment = Assignment(CLUSTER, NODE, EPOCH, 1, tasks, (entry,))
            table.set_restart_rules(AssignedTasks(assignment))
            for task in tasks:
                table.add(
                    TaskState(task.task_id, task.slot, state=AttemptState.RUNNING, health=health)
                )
            self.tables |= dict.fromkeys(slots, table)
            discovery = SimpleNamespace(
                view=lambda: self,
                publish_fact=lambda name, value, node=node: self.sent.update({(node, name): value}),
            )
            self.controllers[node] = UnhealthyTaskController(
                table, lambda _: entry.unavailable_max, lambda _: None, discovery, node, self.clock
            )

    def members(self):
        """Return all nodes."""
        return [SimpleNamespace(node_id=node, state=state) for node, state in self.states.items()]

    def endpoints(self, _):
        """Return one for each node."""
        return self.members()

    def fact(self, key):
        """Return what has arrived."""
        return SimpleNamespace(value=self.facts.get((key.node_id, key.name)))

    def state(self, slot):
        """Return a replica's state."""
        return self.tables[slot].states[task_id(slot)]

    def report(self, health, *slots):
        """Give the checks of replicas, by default all, a result."""
        for slot in slots or self.tables:
            self.tables[slot].apply_event(task_id(slot), HealthObserved(health, "no database"))

    def restart(self, slot, health):
        """Let a stopped replica run again."""
        state = self.state(slot)
        self.tables[slot].replace_state(
            replace(state, attempt=state.attempt + 1, state=AttemptState.RUNNING, health=health)
        )

    async def list_stopped(self, after_s=TURN_S):
        """Let time pass; return the replicas that are being stopped."""
        for _ in range(int(after_s / POLL_INTERVAL_S) + 1):
            for node, controller in self.controllers.items():
                if self.states[node] is MemberState.ALIVE:
                    controller.review()
            self.facts = dict(self.sent)
            await self.clock.advance(POLL_INTERVAL_S)
        return [slot for slot in self.tables if self.state(slot).state is AttemptState.STOPPING]


@pytest.mark.parametrize("layout", [([1], [2], [3]), ([1, 2, 3],), ([1], [2, 3])])
async def test_replicas_that_fail_together_restart_one_at_a_time(layout):
    """The next one stops when the last one is healthy; in the end no ticket is left."""
    cluster = ReplicaNodes(*layout)
    cluster.report(Health.UNHEALTHY)
    for slot in (1, 2, 3):
        assert await cluster.list_stopped() == [slot]
        assert cluster.state(slot).reason == "its health check failed: no database"
        cluster.restart(slot, Health.STARTING)
        assert await cluster.list_stopped() == []
        cluster.report(Health.HEALTHY, slot)
    assert await cluster.list_stopped() == []
    assert not any(cluster.facts.values())


async def test_a_replica_waiting_to_restart_gives_a_reason_and_is_kept_if_it_recovers():
    """When the database is back, those that waited have never been stopped."""
    cluster = ReplicaNodes([1], [2])
    cluster.report(Health.UNHEALTHY)
    assert await cluster.list_stopped() == [1]
    reason = cluster.state(2).reason
    assert all(part in reason for part in ("no database", "web.1", "x-dray.unavailable_max"))
    cluster.report(Health.HEALTHY, 2)
    cluster.restart(1, Health.HEALTHY)
    assert (await cluster.list_stopped(), cluster.state(2).reason) == ([], "")


@pytest.mark.parametrize(
    ("changes", "stopped"),
    [
        ({"unavailable_max": 2}, [1, 2]),
        ({"unavailable_max": 0}, [1]),
        ({"mounts": DATA}, []),
        ({"mounts": DATA, "on_unhealthy": UnhealthyAction.RESTART}, [1]),
        ({"mounts": DATA, "on_unhealthy": UnhealthyAction.RESTART_AT_ONCE}, [1, 2, 3]),
        ({"on_unhealthy": UnhealthyAction.KEEP}, []),
        ({"restart": RestartPolicy(RestartCondition.NONE)}, []),
        ({"is_job": True}, [1, 2, 3]),
    ],
)
async def test_service_settings_limit_how_many_unhealthy_replicas_restart(changes, stopped):
    """By its budget, its data, its restart policy and `on_unhealthy`."""
    cluster = ReplicaNodes([1], [2], [3], **changes)
    cluster.report(Health.UNHEALTHY)
    assert await cluster.list_stopped() == stopped


@pytest.mark.parametrize(
    ("changes", "stopped"),
    [({}, []), ({"is_job": True}, []), ({"on_unhealthy": UnhealthyAction.RESTART}, [1])],
)
async def test_a_replica_that_was_never_healthy_restarts_only_if_its_file_says_so(changes, stopped):
    """Its image may lack the program of the check. It holds no turn that others would wait for."""
    cluster = ReplicaNodes([1], health=Health.STARTING, **changes)
    cluster.report(Health.UNHEALTHY)
    assert await cluster.list_stopped() == stopped
    if not stopped:
        assert "has never passed" in cluster.state(1).reason
        assert not any(cluster.facts.values())
        cluster.report(Health.HEALTHY)
        cluster.report(Health.UNHEALTHY)
        assert await cluster.list_stopped() == [1]


async def test_the_only_replica_restarts_at_once_every_time():
    """It waits neither for gossip nor for the end of its own turn."""
    cluster = ReplicaNodes([1])
    for _ in range(2):
        cluster.report(Health.UNHEALTHY)
        assert await cluster.list_stopped(0.0) == [1]
        cluster.restart(1, Health.STARTING)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("health", "turn_s"), [(Health.UNHEALTHY, FAILED_TURN_S), (Health.STARTING, TURN_TIMEOUT_S)]
)
async def test_the_next_replica_restarts_after_a_timeout_if_the_first_never_recovers(
    health, turn_s
):
    """It must not block the repair of the others."""
    cluster = ReplicaNodes([1], [2])
    cluster.report(Health.UNHEALTHY)
    assert await cluster.list_stopped() == [1]
    cluster.restart(1, health)
    assert 2 not in await cluster.list_stopped(turn_s - 2 * TURN_S)
    assert 2 in await cluster.list_stopped(2 * TURN_S)


@pytest.mark.parametrize("is_dead", [True, False], ids=["dead node", "malformed fact"])
async def test_a_dead_or_unreadable_restart_ticket_is_ignored(is_dead):
    """Its node is dead, or it cannot be read."""
    cluster = ReplicaNodes([1], [2])
    cluster.report(Health.UNHEALTHY)
    assert await cluster.list_stopped() == [1]
    if is_dead:
        cluster.states[0] = MemberState.DEAD
    else:
        cluster.sent[0, "turn:shop/web"] += b"?"
    assert 2 in await cluster.list_stopped()


@pytest.mark.parametrize(("is_job", "decision"), [(False, Keep), (True, Stop)])
def test_without_restarts_only_a_job_is_stopped_for_its_health(is_job, decision):
    """A service would never return, while a job's run must end as failed."""
    rules = RestartRules(RestartPolicy(RestartCondition.NONE), is_job=is_job)
    assert isinstance(decide_unhealthy_stop(rules, "", (), was_healthy=True), decision)
