"""Decides whether a revision of a service served, so that a revert skips those that did not.

The outcome is stored with a revision when the next one replaces it. Stored verdicts about its
rollout or its job decide first; without one, the reports of its tasks do. Tasks that keep crashing
fail it even after a completed rollout.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Final

from dray.cluster.crash_loops import is_looping, is_retrying
from dray.cluster.revisions import DECIDED, judge_revisions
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
from dray.scheduler.store.core.release_records import ReleasedService, ReleaseRecord
from dray.scheduler.store.core.releases import end_newest, list_releases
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

    def judge_releases(self, project: str) -> list[ReleaseRecord]:
        """Return a project's releases as they are if the newest ends now."""

        def judge(entry: ReleasedService) -> RevisionOutcome:
            if (newest := self._snapshot.services.get(ServiceKey(project, entry.service))) is None:
                return RevisionOutcome.UNKNOWN
            if (outcome := self.with_outcome(newest).outcome) not in DECIDED:
                outcome = judge_revisions(self.revision_history(newest))[newest.revision]
            is_off = newest.spec.is_stopped and outcome is RevisionOutcome.NEVER_SERVED
            return RevisionOutcome.UNKNOWN if is_off else outcome

        return end_newest(self._snapshot, list_releases(self._snapshot, project), judge)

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
        if (
            rollout is not None
            and rollout.state in _ABANDONED_ROLLOUT_STATES
            and _is_equivalent_revision(snapshot, rollout.to_revision, record)
        ):
            return RevisionOutcome.FAILED
        if self._outcome_from_tasks is not None:
            return self._outcome_from_tasks(record)
        return RevisionOutcome.SERVED if is_proven(snapshot, record) else RevisionOutcome.UNKNOWN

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
    key, has_served = (
        ServiceKey(record.project, record.spec.name),
        is_proven(state.snapshot, record),
    )
    tasks = [held.task for held in state.task_index.tasks_of_service(key) if not held.task.stop]
    numbers = {task.service_revision for task in tasks}
    current = {
        number for number in numbers if _is_equivalent_revision(state.snapshot, number, record)
    }
    if state.leader_state is None:  # it has the reports; assignments show what has not begun
        if has_served:
            return RevisionOutcome.SERVED
        rollout = state.snapshot.rollouts.get(key)
        is_replacing = rollout is not None and (
            bool(rollout.failed_slots) or any(not batch.settled_unix_s for batch in rollout.batches)
        )
        is_rolled_out = bool(current) and current == numbers and not is_replacing
        return RevisionOutcome.UNKNOWN if is_rolled_out else RevisionOutcome.NEVER_SERVED
    attempts, now_unix_s = state.leader_state.observed.attempts, state.now_unix_s
    attempts_of_revision = [
        attempts.get(task.task_id) for task in tasks if task.service_revision in current
    ]
    reports = [state.wall_clock.with_dates(report) for report in attempts_of_revision if report]
    working = [report for report in reports if not _is_crashing(report, now_unix_s)]
    is_up = any(map(_is_attempt_up, working))
    # A replica that has just been added has not had the time to crash.
    is_mostly_looping = 2 * sum(is_looping(report, now_unix_s) for report in reports) >= len(
        reports
    )
    if len(working) < len(reports) and (is_mostly_looping or not is_up):
        return RevisionOutcome.FAILED
    if has_served or (is_up and current == numbers):  # then a lost node or image is not its fault
        return RevisionOutcome.SERVED
    is_unplaced = SlotKey(key.project, key.service, 1) in state.leader_state.pending_reasons
    is_failing = len(working) < len(reports) or any(map(_cannot_run, working))
    if is_failing or (not attempts_of_revision and is_unplaced and state.snapshot.nodes):
        return RevisionOutcome.FAILED
    if len(reports) < len(attempts_of_revision) and current == numbers:
        return RevisionOutcome.UNKNOWN
    return RevisionOutcome.NEVER_SERVED


def is_proven(snapshot: Snapshot, record: ServiceRecord) -> bool:
    """Return whether the store shows that the tasks of a newest revision have served."""
    key = ServiceKey(record.project, record.spec.name)
    rollout, before = snapshot.rollouts.get(key), ServiceRevision(record.revision - 1)
    if (
        rollout is not None
        and rollout.state is RolloutState.COMPLETED
        and not rollout.failed_slots
        and _is_equivalent_revision(snapshot, rollout.to_revision, record)
    ):
        return True
    previous = snapshot.service_revision(key, before)
    has_served = previous is not None and previous.outcome is RevisionOutcome.SERVED
    return has_served and _is_equivalent_revision(snapshot, before, record)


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


def _cannot_run(report: AttemptReport) -> bool:
    if report.is_asleep:
        return False
    is_stuck = report.state is AttemptState.PULLING and bool(report.reason)
    return is_stuck or report.state in (AttemptState.FAILED, AttemptState.REJECTED)


def _is_crashing(report: AttemptReport, now_unix_s: float) -> bool:
    if report.is_asleep or report.is_stopped_by_user:
        return False
    is_recent = now_unix_s - report.started_unix_s < _STABLE_UPTIME_S
    return (
        report.state is AttemptState.FAILED
        or report.health is Health.UNHEALTHY
        or is_retrying(report, now_unix_s)
        or (report.restarts >= _CRASH_LOOP_RESTARTS and is_recent)
    )
