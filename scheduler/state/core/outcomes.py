"""Decides whether a revision of a service served, so that a revert skips those that did not.

The outcome is stored with a revision when the next one replaces it. Stored verdicts about its
rollout or its job decide first; without one, the reports of its tasks do.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Final

from dray.model import (
    JOB_KINDS,
    AttemptReport,
    AttemptState,
    Health,
    RevisionOutcome,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    SlotKey,
)
from dray.scheduler.state.core.lookup import revisions_of
from dray.scheduler.state.core.revision_files import with_named_files
from dray.scheduler.store.core.records import JobVerdict
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RolloutState

if TYPE_CHECKING:
    from dray.scheduler.state.core.cluster import ClusterState


# A task that has restarted this often and has not stayed up that long is in a crash loop.
_CRASH_LOOP_RESTARTS: Final = 3
_STABLE_UPTIME_S: Final = 60.0
_ABANDONED_ROLLOUT_STATES: Final = frozenset(
    {RolloutState.PAUSED, RolloutState.ROLLING_BACK, RolloutState.ROLLED_BACK}
)


class RevisionOutcomes:
    """The outcomes of the newest revisions in one snapshot."""

    def __init__(
        self, snapshot: Snapshot, observe: Callable[[ServiceRecord], RevisionOutcome] | None
    ) -> None:
        """Use `observe` where no verdict is stored; None: tasks are not known."""
        self._snapshot = snapshot
        self._outcome_from_tasks = observe
        self._record_cache: dict[ServiceKey, ServiceRecord] = {}

    def with_outcome(self, newest: ServiceRecord) -> ServiceRecord:
        """Return the newest revision of a service with its outcome so far."""
        key = ServiceKey(newest.project, newest.spec.name)
        if key not in self._record_cache:
            outcome = self._compute_outcome(key, newest)
            if outcome is RevisionOutcome.NEVER_SERVED and self._has_failed_dependency(newest):
                outcome = RevisionOutcome.FAILED
            self._record_cache[key] = replace(newest, outcome=outcome)
        return self._record_cache[key]

    def revision_history(self, newest: ServiceRecord) -> list[ServiceRecord]:
        """Return the kept revisions of a service with their outcomes and files, newest first."""
        older = revisions_of(self._snapshot, newest)[1:]
        records = [self.with_outcome(newest), *map(self._with_inferred_outcome, older)]
        return [with_named_files(self._snapshot, record) for record in records]

    def _with_inferred_outcome(self, record: ServiceRecord) -> ServiceRecord:
        """Mark a revision without an outcome that the last rollout has passed over."""
        rollout = self._snapshot.rollouts.get(ServiceKey(record.project, record.spec.name))
        if rollout is None or record.outcome is not RevisionOutcome.UNKNOWN:
            return record
        is_passed = rollout.from_revision < record.revision < rollout.to_revision
        if is_passed and not _is_equivalent_revision(self._snapshot, rollout.from_revision, record):
            return replace(record, outcome=RevisionOutcome.NEVER_SERVED)
        return record

    def _compute_outcome(self, key: ServiceKey, record: ServiceRecord) -> RevisionOutcome:
        snapshot = self._snapshot
        if record.spec.dray.schedule:  # only its runs have tasks
            return RevisionOutcome.UNKNOWN
        if exit_codes := self._job_exit_codes(key):
            return RevisionOutcome.FAILED if any(exit_codes) else RevisionOutcome.SERVED
        rollout = snapshot.rollouts.get(key)
        if rollout is not None and _is_equivalent_revision(snapshot, rollout.to_revision, record):
            if rollout.state in _ABANDONED_ROLLOUT_STATES:
                return RevisionOutcome.FAILED
            if rollout.state is RolloutState.COMPLETED and not rollout.failed_slots:
                return RevisionOutcome.SERVED
        previous = snapshot.service_revision(key, ServiceRevision(record.revision - 1))
        is_proven = previous is not None and previous.outcome is RevisionOutcome.SERVED
        if is_proven and _is_equivalent_revision(
            snapshot, ServiceRevision(record.revision - 1), record
        ):
            return RevisionOutcome.SERVED
        return (
            RevisionOutcome.UNKNOWN
            if self._outcome_from_tasks is None
            else self._outcome_from_tasks(record)
        )

    def _has_failed_dependency(self, record: ServiceRecord) -> bool:
        """Return whether a service that a revision depends on has failed, such as a migration."""
        services = self._snapshot.services
        keys = (
            ServiceKey(record.project, dependency.service) for dependency in record.spec.depends_on
        )
        outcomes = (self._compute_outcome(key, services[key]) for key in keys if key in services)
        return RevisionOutcome.FAILED in outcomes

    def _job_exit_codes(self, key: ServiceKey) -> list[int]:
        """Return how the slots of a job's newest revision have ended; empty for other services."""
        record = self._snapshot.services.get(key)
        if record is None or record.spec.mode.kind not in JOB_KINDS:
            return []
        return [
            verdict.exit_code
            for verdict in self._job_verdicts.get(key, ())
            if _is_equivalent_revision(self._snapshot, verdict.service_revision, record)
        ]

    @cached_property
    def _job_verdicts(self) -> dict[ServiceKey, list[JobVerdict]]:
        verdicts: dict[ServiceKey, list[JobVerdict]] = {}
        for slot, verdict in self._snapshot.job_verdicts.items():
            verdicts.setdefault(slot.service_key, []).append(verdict)
        return verdicts


def observed_outcome(state: ClusterState, record: ServiceRecord) -> RevisionOutcome:
    """Return what the tasks of a service show of its newest revision."""
    if record.spec.is_stopped:
        return RevisionOutcome.UNKNOWN
    key = ServiceKey(record.project, record.spec.name)
    tasks = [held.task for held in state.task_index.tasks_of_service(key) if not held.task.stop]
    numbers = {task.service_revision for task in tasks}
    current = {
        number for number in numbers if _is_equivalent_revision(state.snapshot, number, record)
    }
    if (
        state.leader_state is None
    ):  # only the leader has reports; assignments show what has not begun
        rollout = state.snapshot.rollouts.get(key)
        is_replacing = rollout is not None and (
            bool(rollout.failed_slots) or any(not batch.settled_unix_s for batch in rollout.batches)
        )
        is_rolled_out = bool(current) and current == numbers and not is_replacing
        return RevisionOutcome.UNKNOWN if is_rolled_out else RevisionOutcome.NEVER_SERVED
    attempts = state.leader_state.observed.attempts
    attempts_of_revision = [
        attempts.get(task.task_id) for task in tasks if task.service_revision in current
    ]
    reports = [state.wall_clock.with_dates(report) for report in attempts_of_revision if report]
    failing = [_is_attempt_failing(report, state.now_unix_s) for report in reports]
    is_up = any(
        _is_attempt_up(attempt) and not fails
        for attempt, fails in zip(reports, failing, strict=True)
    )
    if is_up and current == numbers:
        return RevisionOutcome.SERVED
    is_unplaced = SlotKey(key.project, key.service, 1) in state.leader_state.pending_reasons
    if any(failing) or (not attempts_of_revision and is_unplaced and state.snapshot.nodes):
        return RevisionOutcome.FAILED
    if len(reports) < len(attempts_of_revision) and current == numbers:
        return RevisionOutcome.UNKNOWN
    return RevisionOutcome.NEVER_SERVED


def _is_equivalent_revision(
    snapshot: Snapshot, revision: ServiceRevision, record: ServiceRecord
) -> bool:
    """Return whether a revision is equivalent to `record`, so that both have the same tasks."""
    if revision == record.revision:
        return True
    other = snapshot.service_revision(ServiceKey(record.project, record.spec.name), revision)
    return other is not None and record.spec.keeps_tasks_of(other.spec)


def _is_attempt_up(report: AttemptReport) -> bool:
    if report.state is AttemptState.RUNNING:
        return report.health in (Health.NONE, Health.HEALTHY)
    return report.is_asleep or report.state is AttemptState.COMPLETED


def _is_attempt_failing(report: AttemptReport, now_unix_s: float) -> bool:
    if report.is_asleep:
        return False
    if report.state is AttemptState.PULLING and report.reason:
        return True
    is_recent = now_unix_s - report.started_unix_s < _STABLE_UPTIME_S
    return (
        report.state in (AttemptState.FAILED, AttemptState.REJECTED)
        or report.health is Health.UNHEALTHY
        or (report.restarts >= _CRASH_LOOP_RESTARTS and is_recent)
    )
