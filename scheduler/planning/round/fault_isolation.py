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
from dray.scheduler.planning.reconcile import Failure, Plan, Scope
from dray.scheduler.planning.reconcile.verdicts import verdict_key
from dray.scheduler.planning.round.plan import RoundPlan
from dray.scheduler.planning.round.transactions import Batch
from dray.scheduler.store.core.snapshot import Snapshot

__all__ = ["PARTS_MAX", "PlanPart", "plan_with_fault_isolation"]

PARTS_MAX: Final = 100  # in one round; projects that are not reached by then wait for the next one

PlanPart: TypeAlias = Callable[[Snapshot, Scope], tuple[RoundPlan, list[Batch]]]
"""Plans a part of the cluster, and returns the transactions for it as well."""


def plan_with_fault_isolation(
    plan: PlanPart, snapshot: Snapshot, scope: Scope, suspects: Set[str] = frozenset()
) -> tuple[RoundPlan, list[Batch]]:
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
    parts = _Parts(plan, snapshot, scope)
    parts.begin()
    parts.add(sorted(projects - suspects))
    for project in sorted(projects & suspects):
        parts.add([project])
    return parts.whole(), parts.batches


@dataclass(slots=True)
class _Parts:
    """The parts planned so far.

    Attributes:
        plan: Plans a part.
        snapshot: The store, with the assignments as the parts have changed them.
        scope: The scope of the round.
        plans: The plans of the parts, in order.
        batches: Their transactions.
        failures: The projects that fail.
        left: Projects that were not reached.
        tries: Number of parts that were tried.
    """

    plan: PlanPart
    snapshot: Snapshot
    scope: Scope
    plans: list[RoundPlan] = field(default_factory=list)
    batches: list[Batch] = field(default_factory=list)
    failures: list[Failure] = field(default_factory=list)
    left: set[str] = field(default_factory=set)
    tries: int = 0

    def begin(self) -> None:
        """Plan everything that belongs to no project."""
        self._plan_services(frozenset())

    def add(self, projects: list[str]) -> None:
        """Plan projects; if that fails, plan them in halves, down to those that fail alone."""
        if not projects:
            return
        if self.tries >= PARTS_MAX:
            self.left.update(projects)
            return
        names = set(projects)
        services = frozenset(key for key in self.scope.services or () if key.project in names)
        error = call_catching_errors(lambda: self._plan_services(services))
        if error is None:
            return
        if len(projects) == 1:
            self.failures.append(Failure(projects[0], error))
            return
        middle = len(projects) // 2
        self.add(projects[:middle])
        self.add(projects[middle:])

    def _plan_services(self, services: frozenset[ServiceKey]) -> None:
        """Plan some services, based on the results of the earlier parts."""
        self.tries += 1
        planned, batches = self.plan(self.snapshot, Scope(self.scope.held, services))
        self.plans.append(planned)
        self.batches += batches
        changed = {
            assignment.node_id: assignment for batch in batches for assignment in batch.assignments
        }
        if changed:
            assignments = {**self.snapshot.assignments, **changed}
            self.snapshot = replace(self.snapshot, assignments=assignments)

    def whole(self) -> RoundPlan:
        """Return the parts as one plan; what several parts contain is there once."""
        plans = [part.plan for part in self.plans]
        first = self.plans[0]
        wakes = [part.wake_at_unix_s for part in plans if part.wake_at_unix_s is not None]
        verdicts = {
            verdict_key(verdict): verdict for plan in reversed(plans) for verdict in plan.verdicts
        }
        plan = Plan(
            first.plan.base_revision,
            tuple(action for part in plans for action in part.actions),
            tuple(verdicts.values()),
            tuple(dict.fromkeys(note for part in plans for note in part.notes)),
            tuple(dict.fromkeys(removal for part in plans for removal in part.removals)),
            min(wakes, default=None),
            (*first.plan.failures, *self.failures),
            frozenset().union(*(part.timed for part in plans)),
        )
        placed = [part.placement for part in self.plans]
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
            tuple(step for part in self.plans for step in part.steps),
            tuple(slot for part in self.plans for slot in part.waiting),
            frozenset(self.left).union(*(part.left for part in self.plans)),
        )
