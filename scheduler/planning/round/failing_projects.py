"""Skips projects whose planning raised an exception, and retries them later.

Such a failure is a bug in dray that something in the project triggers. The project's tasks stay as
they are. It is retried as soon as its stored data changes, and every `RETRY_INTERVAL_S` regardless,
since nodes may have changed. A failure is reported once, not on every retry.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass
from typing import Final

from dray.model import ServiceKey, ServiceRecord
from dray.scheduler.planning.reconcile import PlanningFailure, PlanScope, service_display_name
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.snapshot import Snapshot

__all__ = ["RETRY_INTERVAL_S", "FailingProjects"]

RETRY_INTERVAL_S: Final = 60.0  # for a project that has not changed
_ERROR_CHARS_MAX: Final = 200  # of the error text in a status message


@dataclass(frozen=True, slots=True)
class _FailedProject:
    """A project at the time when planning it failed.

    Attributes:
        record: Its record.
        services: Its services.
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

    def notes_by_service(self) -> dict[str, str]:
        """Return the reason for each service of these projects, by subject."""
        return {
            service_display_name(key): f"its project {project.reason}"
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
            scope: Its scope.
            failures: Its failures.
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
