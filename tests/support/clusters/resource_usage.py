"""A cluster in memory whose tasks use what a caller says, run by the real pure cores.

These are the node's pressure tracker, and the leader's history, rounds and rebalancing. Tasks start
and stop from one round to the next.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace

from dray.model import (
    AttemptReport,
    AttemptState,
    MemoryKill,
    NodeCondition,
    ProjectSpec,
    ServiceKey,
    TaskUsage,
)
from dray.node.resources.core.capacity import (
    DiskReading,
    HostReading,
    compute_capacity,
    compute_node_usage,
    compute_system_reserve,
)
from dray.node.resources.core.memory_pressure import PressureTracker
from dray.scheduler.features.usage.core.history import UsageHistory
from dray.scheduler.planning.rebalance import advance_rebalancing, is_rebalancing_due
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.round.events import task_action_events
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.planning.round.plan import plan_round
from dray.scheduler.planning.round.transactions import step_batches
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.snapshot import VolumeKey
from tests.support.builders import EPOCH, CountingIds, a_node, a_record, a_snapshot, an_info

_START_UNIX_S = 1_700_000_000.0
_ROUNDS_MAX = 100


class UsageCluster:
    """Nodes, numbered from 1, with the given amounts of memory.

    Attributes:
        used: The bytes that each task of a service uses, by the service's name.
        other: The bytes that other programs use, by node.
        killed: The services whose tasks the kernel kills because their nodes are full.
        down: The nodes that are down.
        changed_s: When a node got its present condition, by node; long ago by default.
        checks: The nodes' responses to the planner. With None it plans as for a preview.
        moves: The moves that have begun.
        write_count: The number of usage records that were stored.
    """

    def __init__(self, *totals):
        self.snapshot = a_snapshot(nodes=[a_node(n + 1) for n in range(len(totals))])
        self.used, self.other, self.killed, self.down = {}, defaultdict(int), set(), set()
        self.changed_s = defaultdict(lambda: _START_UNIX_S - 600)
        self.moves, self.events, self.write_count = [], [], 0
        self.now_s, self._ids, self._nodes, self._attempts = _START_UNIX_S, CountingIds(), {}, {}
        for number, total in enumerate(totals, 1):
            host = HostReading(0, 4, 0, total, total, 0, 0, DiskReading("/", 0, 0))
            reserve = compute_system_reserve(host)
            info = replace(an_info(number), capacity=compute_capacity(host, reserve, 508))
            self._nodes[number] = host, reserve, info, PressureTracker()
        self.checks = None
        self.change_leader()
        self.report()

    def change_leader(self):
        """Forget all that is not stored."""
        self._history, self.columns = UsageHistory(), ClusterViewBuilder()

    def deploy(self, *specs, project="shop"):
        """Create or update services, and plan until they run."""
        services, revisions = dict(self.snapshot.services), dict(self.snapshot.revisions)
        for spec in specs:
            key = ServiceKey(project, spec.name)
            if old := services.get(key):
                revisions[key, old.revision] = old
            revision = old.revision + 1 if old else 1
            services[key] = replace(a_record(spec), project=project, revision=revision)
        projects = {project: ProjectRecord(ProjectSpec(project)), **self.snapshot.projects}
        self.snapshot = replace(
            self.snapshot, services=services, revisions=revisions, projects=projects
        )
        self.settle()

    def list_tasks(self, number):
        """Return the tasks that should run on a node."""
        assignment = self.snapshot.assignments.get(self._nodes[number][2].node_id)
        return [task for task in assignment.tasks if not task.stop] if assignment else []

    def find_nodes(self, service):
        """Return the node of each task of a service."""
        return [n for n in self._nodes for t in self.list_tasks(n) if t.slot.service == service]

    def measure(self, number):
        """Return the bytes in use on a node."""
        tasks = self.list_tasks(number)
        return self.other[number] + sum(self.used.get(task.slot.service, 0) for task in tasks)

    def report(self):
        """Let the nodes measure and report."""
        nodes, usage = {}, {}
        for number, (host, reserve, info, tracker) in self._nodes.items():
            names = {task.task_id: task.slot.service for task in self.list_tasks(number)}
            tasks = [
                TaskUsage(t, 0, self.used[name]) for t, name in names.items() if name in self.used
            ]
            kills = [
                MemoryKill(t, self.used[name]) for t, name in names.items() if name in self.killed
            ]
            available = max(0, host.memory_total_bytes - self.measure(number))
            now = replace(host, at_s=self.now_s, memory_available_bytes=available)
            measured = tracker.update(compute_node_usage(None, now), now, reserve, tasks, kills)
            condition = NodeCondition.DOWN if number in self.down else NodeCondition.READY
            nodes[info.node_id] = NodeObservation(condition, self.changed_s[number], info, measured)
            usage |= {task.task_id: task for task in tasks}
        self.observed = ObservedState(nodes, self._attempts, usage=usage, node_checks=self.checks)

    def build_context(self):
        """Return the present state, as the planner takes it."""
        return PlanningContext(self.snapshot, self.observed, self.now_s, self._ids)

    def settle(self):
        """Plan until nothing changes."""
        for _ in range(_ROUNDS_MAX):
            self.report()
            planned = plan_round(
                self.snapshot,
                self.observed,
                self.columns,
                epoch=EPOCH,
                now_unix_s=self.now_s,
                ids=self._ids,
            )
            if not planned.steps:
                return
            assignments = dict(self.snapshot.assignments)
            for batch in step_batches(self.snapshot, planned.steps, EPOCH):
                assignments |= {item.node_id: item for item in batch.assignments}
            pins = {
                VolumeKey(p.project, p.volume): p for s in planned.steps for _, p in s.volume_pins
            }
            pins = {**self.snapshot.volume_pins, **pins}
            self.snapshot = replace(self.snapshot, assignments=assignments, volume_pins=pins)
            self.events += task_action_events(planned, planned.steps)
            self._attempts = {
                task.task_id: AttemptReport(
                    task.task_id, 1, AttemptState.STOPPED if task.stop else AttemptState.RUNNING
                )
                for assignment in assignments.values()
                for task in assignment.tasks
            }
        raise AssertionError("planning does not come to rest")

    def run(self, seconds, step_s=20):
        """Let time pass. A move that begins in one step is complete in the next."""
        for _ in range(seconds // step_s):
            self.now_s += step_s
            self.report()
            if changes := self._history.update(self.snapshot, self.observed, self.now_s, step_s):
                usage = {
                    k: record for k, record in {**self.snapshot.usage, **changes}.items() if record
                }
                self.snapshot = replace(self.snapshot, usage=usage)
                self.write_count += len(changes)
            context = PlanningContext(self.snapshot, self.observed, self.now_s, self._ids, {})
            if is_rebalancing_due(context):
                step = advance_rebalancing(self.build_context(), self.columns)
                self.snapshot = replace(self.snapshot, moves=step.record)
                self.events += step.events
                if step.record.run and step.record.run.moves:
                    self.moves += [m for m in step.record.run.moves if m.since_unix_s == self.now_s]
                    self.settle()
