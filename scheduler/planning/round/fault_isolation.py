"""Finds the projects that crash planning by bisecting a round, skips them, and retries later.

A failure is a bug that something in a project triggers. The halves are planned in turn, each on top
of the earlier ones' assignments, until the projects that fail on their own are found. Their tasks
stay as they are; all others are planned in the same round. Without a failure this costs nothing.

A failing project is retried as soon as its stored data changes, and every `RETRY_INTERVAL_S`
regardless, since nodes may have changed. A failure is reported once, not on every retry.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Set
from dataclasses import dataclass, field, replace
from typing import Final, TypeAlias

from dray.model import ServiceKey, ServiceRecord
from dray.scheduler.planning import reasons
from dray.scheduler.planning.catch import call_catching_errors
from dray.scheduler.planning.placement import PlacementResult
from dray.scheduler.planning.reasons import Reason
from dray.scheduler.planning.reconcile import Plan, PlanningFailure, PlanScope, service_display_name
from dray.scheduler.planning.reconcile.verdicts import store_key_of_change
from dray.scheduler.planning.round.plan import RoundPlan
from dray.scheduler.planning.round.transactions import WriteBatch
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.snapshot import Snapshot

PLANNING_ATTEMPTS_MAX: Final = (
    100  # in one round; projects that are not reached by then wait for the next one
)

PlanScopeFunction: TypeAlias = Callable[[Snapshot, PlanScope], tuple[RoundPlan, list[WriteBatch]]]
"""Plans a part of the cluster, and returns the transactions for it as well."""

RETRY_INTERVAL_S: Final = 60.0  # for a project that has not changed
_ERROR_CHARS_MAX: Final = 200  # of the error text in a status message


def plan_with_fault_isolation(
    plan: PlanScopeFunction, snapshot: Snapshot, scope: PlanScope, suspects: Set[str] = frozenset()
) -> tuple[RoundPlan, list[WriteBatch]]:
    """Return the plan of a round, without the projects that make planning fail.

    Args:
        plan: Plans the services of a scope.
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
            {slot: wait for part in self.partial_plans for slot, wait in part.wait_by_slot.items()},
            frozenset(need for part in self.partial_plans for need in part.node_needs),
        )


@dataclass(frozen=True, slots=True)
class _FailedProject:
    """A project at the time when planning it failed.

    Attributes:
        failed_at_s: When it failed last, on the monotonic clock.
        reason: The failure, in words.
    """

    record: ProjectRecord | None
    services: Mapping[ServiceKey, ServiceRecord]
    failed_at_s: float
    reason: str


class FailingProjects:
    """The projects that cannot be planned. For one term."""

    def __init__(self) -> None:
        """Start with none."""
        self._projects: dict[str, _FailedProject] = {}

    @property
    def problem_messages(self) -> tuple[str, ...]:
        """The reason for each project, one sentence each."""
        return tuple(
            f"project {name} {project.reason}" for name, project in sorted(self._projects.items())
        )

    @property
    def project_names(self) -> Set[str]:
        """The projects that failed when they were last planned."""
        return self._projects.keys()

    def notes_by_service(self) -> dict[str, tuple[Reason, ...]]:
        """Return the reason for each service of these projects, by subject."""
        return {
            service_display_name(key): (reasons.ProjectFailing(project.reason),)
            for project in self._projects.values()
            for key in project.services
        }

    def exclude_from_scope(self, scope: PlanScope, snapshot: Snapshot, now_s: float) -> PlanScope:
        """Return the scope without the projects that are not yet due for a retry."""
        if not self._projects or scope.services is None:
            return scope
        skipped = {
            name
            for name, project in self._projects.items()
            if now_s < project.failed_at_s + RETRY_INTERVAL_S
            and not _has_project_changed(name, project, snapshot)
        }
        services = frozenset(key for key in scope.services if key.project not in skipped)
        return PlanScope(scope.assigned_tasks, services)

    def record_failures(
        self,
        scope: PlanScope,
        failures: Iterable[PlanningFailure],
        snapshot: Snapshot,
        now_s: float,
    ) -> list[PlanningFailure]:
        """Note the results of a round.

        Args:
            snapshot: The store that it was planned from.
            now_s: Monotonic clock.

        Returns:
            The new failures.
        """
        known = self._projects
        failed = {failure.project: failure for failure in failures}
        if not known and not failed:
            return []
        tried = {key.project for key in scope.services or ()}
        existing = {key.project for key in snapshot.services} | snapshot.projects.keys()
        failing = {name: known[name] for name in known if name not in tried and name in existing}
        fresh = []
        for name, failure in failed.items():
            reason = _describe_failure(failure.error)
            if name not in known or known[name].reason != reason:
                fresh.append(failure)
            services = _services_of_project(name, snapshot)
            failing[name] = _FailedProject(snapshot.projects.get(name), services, now_s, reason)
        self._projects = failing
        return fresh


def _describe_failure(error: Exception) -> str:
    text = " ".join(str(error).split())[:_ERROR_CHARS_MAX]
    summary = f"{type(error).__name__}: {text}" if text else type(error).__name__
    return f"keeps running unchanged: planning failed ({summary}); the leader logs the traceback"


def _services_of_project(project: str, snapshot: Snapshot) -> dict[ServiceKey, ServiceRecord]:
    return {key: record for key, record in snapshot.services.items() if key.project == project}


def _has_project_changed(name: str, before: _FailedProject, snapshot: Snapshot) -> bool:
    is_same = snapshot.projects.get(name) is before.record
    return not is_same or _services_of_project(name, snapshot) != before.services
