"""Isolates projects that crash planning, by bisecting the round's projects.

A failure is a bug that something in a project triggers. The halves are planned in turn, each on top
of the earlier ones' assignments, until the projects that fail on their own are found. Their tasks
stay as they are; all others are planned in the same round. Without a failure this costs nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Set
from dataclasses import dataclass, field, replace
from typing import Final, TypeAlias

from dray.model import ServiceKey
from dray.scheduler.planning.catch import call_catching_errors
from dray.scheduler.planning.placement import PlacementResult
from dray.scheduler.planning.reconcile import Plan, PlanningFailure, PlanScope
from dray.scheduler.planning.reconcile.verdicts import store_key_of_change
from dray.scheduler.planning.round.plan import RoundPlan
from dray.scheduler.planning.round.transactions import WriteBatch
from dray.scheduler.store.core.snapshot import Snapshot

__all__ = ["PLANNING_ATTEMPTS_MAX", "PlanScopeFunction", "plan_with_fault_isolation"]

PLANNING_ATTEMPTS_MAX: Final = (
    100  # in one round; projects that are not reached by then wait for the next one
)

PlanScopeFunction: TypeAlias = Callable[[Snapshot, PlanScope], tuple[RoundPlan, list[WriteBatch]]]
"""Plans a part of the cluster, and returns the transactions for it as well."""


def plan_with_fault_isolation(
    plan: PlanScopeFunction, snapshot: Snapshot, scope: PlanScope, suspects: Set[str] = frozenset()
) -> tuple[RoundPlan, list[WriteBatch]]:
    """Return the plan of a round, without the projects that make planning fail.

    Args:
        plan: Plans the services of a scope.
        snapshot: The store.
        scope: The scope of the round, with its services named.
        suspects: Projects that have failed before; each is planned by itself.

    Raises:
        Exception: Planning fails even without any project.
    """
    assert scope.services is not None, "a round has a scope"
    if not suspects:
        result = call_catching_errors(lambda: plan(snapshot, scope))
        if not isinstance(result, Exception):
            return result
    projects = {key.project for key in scope.services}
    parts = _BisectingPlanner(plan, snapshot, scope)
    parts.plan_cluster_housekeeping()
    parts.plan_projects(sorted(projects - suspects))
    for project in sorted(projects & suspects):
        parts.plan_projects([project])
    return parts.merge_plans(), parts.batches


@dataclass(slots=True)
class _BisectingPlanner:
    """The parts planned so far.

    Attributes:
        plan_scope: Plans a part.
        snapshot: The store, with the assignments as the parts have changed them.
        scope: The scope of the round.
        partial_plans: The plans of the parts, in order.
        batches: Their transactions.
        failures: The projects that fail.
        deferred_projects: Projects that were not reached.
        attempt_count: Number of parts that were tried.
    """

    plan_scope: PlanScopeFunction
    snapshot: Snapshot
    scope: PlanScope
    partial_plans: list[RoundPlan] = field(default_factory=list)
    batches: list[WriteBatch] = field(default_factory=list)
    failures: list[PlanningFailure] = field(default_factory=list)
    deferred_projects: set[str] = field(default_factory=set)
    attempt_count: int = 0

    def plan_cluster_housekeeping(self) -> None:
        """Plan everything that belongs to no project."""
        self._plan_services(frozenset())

    def plan_projects(self, projects: list[str]) -> None:
        """Plan projects; if that fails, plan them in halves, down to those that fail alone."""
        if not projects:
            return
        if self.attempt_count >= PLANNING_ATTEMPTS_MAX:
            self.deferred_projects.update(projects)
            return
        names = set(projects)
        services = frozenset(key for key in self.scope.services or () if key.project in names)
        error = call_catching_errors(lambda: self._plan_services(services))
        if error is None:
            return
        if len(projects) == 1:
            self.failures.append(PlanningFailure(projects[0], error))
            return
        middle = len(projects) // 2
        self.plan_projects(projects[:middle])
        self.plan_projects(projects[middle:])

    def _plan_services(self, services: frozenset[ServiceKey]) -> None:
        """Plan some services, based on the results of the earlier parts."""
        self.attempt_count += 1
        planned, batches = self.plan_scope(
            self.snapshot, PlanScope(self.scope.assigned_tasks, services)
        )
        self.partial_plans.append(planned)
        self.batches += batches
        changed = {
            assignment.node_id: assignment for batch in batches for assignment in batch.assignments
        }
        if changed:
            assignments = {**self.snapshot.assignments, **changed}
            self.snapshot = replace(self.snapshot, assignments=assignments)

    def merge_plans(self) -> RoundPlan:
        """Return the parts as one plan; what several parts contain is there once."""
        plans = [part.plan for part in self.partial_plans]
        first = self.partial_plans[0]
        wakes = [part.wake_at_unix_s for part in plans if part.wake_at_unix_s is not None]
        verdicts = {
            store_key_of_change(verdict): verdict
            for plan in reversed(plans)
            for verdict in plan.verdicts
        }
        plan = Plan(
            first.plan.base_revision,
            tuple(action for part in plans for action in part.actions),
            tuple(verdicts.values()),
            tuple(dict.fromkeys(note for part in plans for note in part.notes)),
            tuple(dict.fromkeys(removal for part in plans for removal in part.volume_removals)),
            min(wakes, default=None),
            (*first.plan.failures, *self.failures),
            frozenset().union(*(part.projects_with_wakeup for part in plans)),
        )
        placed = [part.placement for part in self.partial_plans]
        placement = PlacementResult(
            tuple(group for part in placed for group in part.groups),
            tuple(unplaced for part in placed for unplaced in part.unplaced),
            tuple(eviction for part in placed for eviction in part.evictions),
        )
        return RoundPlan(
            first.snapshot,
            first.observed,
            plan,
            placement,
            tuple(step for part in self.partial_plans for step in part.steps),
            tuple(slot for part in self.partial_plans for slot in part.pending_slots),
            frozenset(self.deferred_projects).union(
                *(part.deferred_projects for part in self.partial_plans)
            ),
            {slot: text for part in self.partial_plans for slot, text in part.wait_by_slot.items()},
            frozenset(need for part in self.partial_plans for need in part.image_needs),
        )
