"""Turns a watch stream's changes into an outcome and progress lines."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from dray.deploy.rollout.stability import CrashTracker, TaskStabilityTracker
from dray.deploy.rollout.starts import StartTracker
from dray.deploy.rollout.status_lines import (
    ServiceLog,
    describe_brief_status,
    describe_status,
    find_running_update,
    is_failing,
    list_problems,
    list_reasons,
)
from dray.model import JOB_KINDS, DependencyCondition
from dray.views import (
    ObjectChange,
    RolloutState,
    Service,
    SlotState,
)


class WaitOutcome(enum.Enum):
    """The result of waiting for a change."""

    PENDING = 1
    CONVERGED = 2
    ROLLED_BACK = 3
    PAUSED = 4
    """A rollout stopped after failures and waits for an operator."""
    FAILED = 5
    """A job has ended with a failure, and is not run again."""
    CRASH_LOOP = 6
    """A service has kept crashing for as long as it is waited for."""
    BLOCKED = 7
    """A service cannot converge until a user frees its port, or fixes a route or dependency."""
    CRASHED = 8
    """A new release has crashed after its update had completed."""
    NOT_READY = 9
    """A container that is waited for is unhealthy or has failed, and the wait allows no retry."""


_OUTCOME_BY_ROLLOUT_STATE: Final = {
    RolloutState.ROLLED_BACK: WaitOutcome.ROLLED_BACK,
    RolloutState.ROLLING_BACK: WaitOutcome.PENDING,
    RolloutState.PAUSED: WaitOutcome.PAUSED,
}


@dataclass(frozen=True, slots=True)
class ServiceProgress:
    """The progress of one service.

    Attributes:
        ready_slots: The slots in their desired state, at most `desired_slots`.
        desired_slots: The number of desired slots.
        status_text: The slot counts by state, and the published ports once it has converged.
        monitored_until_unix_s: When the monitor period ends, if only that remains; otherwise 0.
        problems: The message of its update, then what blocks it, the most frequent first.
        outcome: Its result so far.
        changed_s: When its state last changed, monotonic.
        is_notable: `problems` are about a failure or a canary's steps, and no ordinary wait.
    """

    service: str
    ready_slots: int
    desired_slots: int
    status_text: str
    problems: tuple[str, ...]
    outcome: WaitOutcome
    monitored_until_unix_s: float = 0.0
    changed_s: float = 0.0
    is_notable: bool = False


_CONDITION_COMPLETED: Final = DependencyCondition.COMPLETED
_RUNNING_OR_COMPLETED: Final = frozenset({SlotState.RUNNING, SlotState.COMPLETED})


class RolloutTracker:
    """Tracks the services that a command waits for."""

    def __init__(
        self,
        wanted: Mapping[str, int],
        *,
        is_promotion: bool = False,
        is_scaling: bool = False,
        ignores_ports: bool = False,
        starts: StartTracker | None = None,
    ) -> None:
        """Wait for these services, by name, to converge at these revisions or newer ones.

        An update that waits for manual promotion counts as converged, unless the command is that
        promotion (`is_promotion`). A command that only sets replica counts (`is_scaling`) does not
        fail because of a rollback: it waits for the replicas of the restored revision. With
        `ignores_ports`, a service need not have its ports: they are taken over afterwards.
        With `starts`, the wait may also end when that says so.
        """
        self._requested_revisions = dict(wanted)
        self._awaited_revisions = dict(wanted)  # with the failed jobs that those wait for
        self._is_promotion = is_promotion
        self._is_scaling = is_scaling
        self._ignores_ports = ignores_ports
        self._starts = starts
        self._services: dict[str, Service] = {}
        self._logs: dict[str, ServiceLog] = {}
        self._crash_tracker = CrashTracker()
        self._stability = TaskStabilityTracker()
        self._last_response_s = 0.0  # monotonic

    def apply_changes(self, changes: Iterable[ObjectChange], now_s: float = 0.0) -> list[str]:
        """Apply changes seen at a monotonic time; return the lines that a log gets."""
        lines: list[str] = []
        self._last_response_s = now_s
        for change in changes:
            if change.task is not None:
                self._stability.observe(change.task, now_s, is_deleted=change.is_deleted)
                if self._starts is not None:
                    self._starts.observe(change.task, is_deleted=change.is_deleted)
            service = change.service
            if service is None:
                continue
            name = service.record.spec.name
            self._services[name] = service
            if name not in self._requested_revisions:
                continue
            self._crash_tracker.observe(service, now_s)
            if service.record.revision < self._requested_revisions[name]:
                continue  # this scheduler has yet to see the write
            log = self._logs.get(name) or self._logs.setdefault(name, ServiceLog(service, now_s))
            lines += log.observe(service, now_s, has_crashed=self._crash_tracker.has_crashed(name))
        self._awaited_revisions = {**self._find_failed_jobs(), **self._requested_revisions}
        return lines + [line for log in self._logs.values() for line in log.report_long_wait(now_s)]

    def has_logged(self, line: str) -> bool:
        """Return whether the progress has already had the reason of a "service: reason" line."""
        name, _, reason = line.partition(": ")
        return name in self._logs and self._logs[name].has_printed(reason)

    def _find_failed_jobs(self) -> dict[str, int]:
        """Return the revisions of failed jobs, such as migrations, that hold up the request."""
        failed = {
            name: service.record.revision
            for name, service in self._services.items()
            if service.failed and name not in self._requested_revisions
            if self._is_job(name) and is_job_finished(service)
        }
        awaited = {
            job
            for name, revision in (self._requested_revisions.items() if failed else ())
            if name in self._services
            for job in _awaited_jobs(self._services[name], revision)
        }
        return {name: failed[name] for name in awaited & failed.keys()}

    @property
    def services(self) -> Mapping[str, Service]:
        """The project's services as last seen, by name."""
        return self._services

    def clear_state(self) -> None:
        """Drop all service state, because the watch was reset and will resend it."""
        self._services.clear()
        self._stability.clear()
        if self._starts is not None:
            self._starts.clear()

    def needs_task_states(self) -> bool:
        """Return whether the outcome depends on changes of tasks, besides those of services."""
        is_scaled = any(map(self._is_scaled_after_rollback, self._requested_revisions))
        return is_scaled or self._starts is not None

    def _is_scaled_after_rollback(self, name: str) -> bool:
        service = self._services.get(name)
        if not self._is_scaling or service is None or name not in self._requested_revisions:
            return False
        rollout = service.rollout
        return (
            rollout is not None
            and rollout.state is RolloutState.ROLLED_BACK
            and rollout.to_revision >= self._requested_revisions[name]
        )

    def outcome(self) -> WaitOutcome:
        """Return the overall outcome: the worst one, once nothing is pending."""
        by_name = {
            name: self._outcome_of(name, number) for name, number in self._awaited_revisions.items()
        }
        failed = {name for name, result in by_name.items() if result is WaitOutcome.FAILED}
        given_up = (WaitOutcome.ROLLED_BACK, WaitOutcome.PAUSED, WaitOutcome.NOT_READY)
        blocking = {name for name, result in by_name.items() if result in given_up}
        blocking |= {name for name in failed if self._is_job(name)}
        hopeless = self._find_blocked_dependents(failed, blocking)
        outcomes = [
            outcome
            for name, outcome in by_name.items()
            if outcome is not WaitOutcome.PENDING or name not in hopeless
        ]
        for outcome in (
            WaitOutcome.PAUSED,  # worse than a rollback, after which the old revision serves
            WaitOutcome.ROLLED_BACK,
            WaitOutcome.FAILED,
            WaitOutcome.NOT_READY,
            WaitOutcome.CRASH_LOOP,
            WaitOutcome.CRASHED,
            WaitOutcome.BLOCKED,
        ):
            if outcome in outcomes and WaitOutcome.PENDING not in outcomes:
                return outcome
        return WaitOutcome.PENDING if WaitOutcome.PENDING in outcomes else WaitOutcome.CONVERGED

    def _is_job(self, name: str) -> bool:
        return self._services[name].record.spec.mode.kind in JOB_KINDS

    def _find_blocked_dependents(self, failed: set[str], blocking: set[str]) -> set[str]:
        """Return the services that wait, directly or not, for something that will not happen.

        Args:
            failed: Services that will not complete.
            blocking: Failed jobs and updates, which meet no condition at all.
        """
        blocked: set[str] = set()
        while True:
            more = {
                name
                for name, service in self._services.items()
                if name not in blocked
                for dependency in service.record.spec.depends_on
                if (dependency.service in failed and dependency.condition is _CONDITION_COMPLETED)
                or (dependency.service in blocking and dependency.required)
                or dependency.service in blocked
            }
            if not more:
                return blocked
            blocked |= more

    def _outcome_of(self, name: str, revision: int) -> WaitOutcome:
        service = self._services.get(name)
        if service is None:
            return WaitOutcome.PENDING
        record, rollout = service.record, service.rollout
        if record.spec.is_stopped and record.revision >= revision:
            is_job = self._is_job(name) and not record.spec.dray.schedule
            if is_job and record.stopped_replicas and record.revision > revision:
                return WaitOutcome.FAILED  # it was stopped before it had completed
            # The result of an earlier update is irrelevant to a stopped service.
            return WaitOutcome.CONVERGED if service.is_converged else WaitOutcome.PENDING
        if self._is_scaled_after_rollback(name):
            is_stable = self._stability.has_stable_replicas(service, self._last_response_s)
            if service.is_converged or is_stable:
                return WaitOutcome.CONVERGED
        elif (
            rollout is not None
            and rollout.to_revision >= revision
            and rollout.state in _OUTCOME_BY_ROLLOUT_STATE
        ):
            # A rollback can be recorded as finished before the earlier revision is running again.
            # One that runs but is unhealthy may never recover by itself.
            is_back = rollout.state is not RolloutState.ROLLED_BACK or all(
                slots.state in (*_RUNNING_OR_COMPLETED, SlotState.UNHEALTHY)
                for slots in service.slots
            )
            return _OUTCOME_BY_ROLLOUT_STATE[rollout.state] if is_back else WaitOutcome.PENDING
        if record.revision < revision:
            return WaitOutcome.PENDING
        is_own = rollout is not None and rollout.to_revision >= revision
        if is_own and self._crash_tracker.has_crashed_after_update(name):
            return WaitOutcome.CRASHED
        if service.is_converged or (is_own and self._awaits_promotion(service)):
            return WaitOutcome.CONVERGED
        return self._judge_start(service, revision) or self._judge_unconverged(name, service)

    def _judge_start(self, service: Service, revision: int) -> WaitOutcome | None:
        if self._starts is None:
            return None
        others = [item for name, item in self._services.items() if name in self._awaited_revisions]
        if self._starts.has_started(service, revision, others):
            return WaitOutcome.CONVERGED
        if self._starts.has_failed(service, revision, others) and not is_job_finished(service):
            return WaitOutcome.NOT_READY
        return None

    def _judge_unconverged(self, name: str, service: Service) -> WaitOutcome:
        if (
            self._crash_tracker.has_crash_looped_too_long(name)
            and find_running_update(service) is None
        ):
            return WaitOutcome.CRASH_LOOP  # an update has its own failure action
        if is_job_finished(service):
            return WaitOutcome.FAILED
        if self._ignores_ports and service.unpublished_nodes:
            return WaitOutcome.CONVERGED if _lacks_only_ports(service) else WaitOutcome.PENDING
        return WaitOutcome.BLOCKED if service.blocked_reason else WaitOutcome.PENDING

    def _awaits_promotion(self, service: Service) -> bool:
        """Return whether a blue-green update has gone as far as it goes without an operator.

        Once all traffic goes to the new revision, the old one only lingers for a while.
        """
        canary = service.rollout.canary if service.rollout is not None else None
        policy = service.record.spec.dray.canary
        if canary is None:
            return False
        if policy is not None and 100 in policy.steps:  # a step of a canary, which may still fail
            return False
        return (canary.is_held and not self._is_promotion) or canary.percent == 100

    def awaits_ports(self) -> bool:
        """Return whether a task of an awaited service has yet to listen."""
        services = (self._services.get(name) for name in self._awaited_revisions)
        return any(service is not None and service.awaits_ports for service in services)

    def total_canary_pause_s(self) -> float:
        """Return how long canary updates wait between their steps, all in all, seconds."""
        pauses = [
            canary.pause_s * len(canary.steps)
            for name, service in self._services.items()
            if name in self._awaited_revisions
            if service.rollout is not None and service.rollout.canary is not None
            if (canary := service.record.spec.dray.canary) is not None
        ]
        return max(pauses, default=0.0)

    def service_progress(self) -> list[ServiceProgress]:
        """Return each service's progress, sorted by name."""
        return [
            self._describe_service(name, revision, self._services.get(name))
            for name, revision in sorted(self._awaited_revisions.items())
        ]

    def _describe_service(
        self, name: str, revision: int, service: Service | None
    ) -> ServiceProgress:
        if service is None:
            return ServiceProgress(name, 0, 0, "waits", (), WaitOutcome.PENDING)
        rollout = find_running_update(service)
        looping = sum(
            count.crash_looping for count in service.slots if count.state in _RUNNING_OR_COMPLETED
        )
        done, desired = _running_or_completed_count(service) - looping, service.desired
        if rollout is not None:
            done, desired = rollout.updated, rollout.total
        log = self._logs.get(name)
        return ServiceProgress(
            name,
            min(done, desired),
            desired,
            describe_brief_status(service, log.stop_first_reason if log else ""),
            list_reasons(service),
            self._outcome_of(name, revision),
            service.watched_until_unix_s,
            log.changed_s if log else 0.0,
            is_failing(service) or (rollout is not None and rollout.canary is not None),
        )

    def warning_lines(self) -> list[str]:
        """Return the problems to print as warnings after the services have converged."""
        return [
            f"{name}: {problem}"
            for name in sorted(self._awaited_revisions)
            if name in self._services
            for problem in (
                *self._list_lasting_problems(name),
                *self._crash_tracker.restart_warnings(name),
                *self._rollback_warnings(name),
            )
        ]

    def _list_lasting_problems(self, name: str) -> tuple[str, ...]:
        """Return a service's problems, except that a container which has started is not ready."""
        expected = self._starts.list_unready_reasons(name) if self._starts else set()
        return tuple(text for text in self._services[name].problems if text not in expected)

    def _rollback_warnings(self, name: str) -> tuple[str, ...]:
        service = self._services[name]
        if not self._is_scaled_after_rollback(name) or not service.desired:
            return ()
        assert service.rollout is not None
        return (
            f"its last update was rolled back, so it runs revision {service.rollout.from_revision}"
            "; `dray up` retries the update",
        )

    def rollout_failure_messages(self) -> list[str]:
        """Return the messages of the services' rollouts, which explain their failures."""
        services = [(name, self._services.get(name)) for name in sorted(self._awaited_revisions)]
        return [
            f"{name}: {service.rollout.message}"
            for name, service in services
            if service is not None and service.rollout is not None and service.rollout.message
        ]

    def unconverged_services(self) -> list[str]:
        """Return the services that have not converged, failed ones first."""
        unconverged = [
            standing
            for standing in self.service_progress()
            if standing.outcome is not WaitOutcome.CONVERGED
        ]
        rank = {self.outcome(): -1, WaitOutcome.BLOCKED: 1, WaitOutcome.PENDING: 2}
        unconverged.sort(key=lambda standing: rank.get(standing.outcome, 0))
        return [standing.service for standing in unconverged]

    def problem_lines(self) -> list[str]:
        """Return a line for each problem that keeps a service from converging."""
        lines: list[str] = []
        for name in sorted(self._awaited_revisions):
            service = self._services.get(name)
            if service is None or service.is_converged:
                continue
            problems = list_problems(service) or list_reasons(service)
            problems = problems or (describe_status(service),)
            lines += [f"{name}: {problem}" for problem in problems]
        return lines


def is_job_finished(service: Service) -> bool:
    """Return whether all of a job is done, or some of it has failed and nothing runs any more."""
    completed = sum(slots.count for slots in service.slots if slots.state is SlotState.COMPLETED)
    is_over = service.failed > 0 and service.failed + completed >= service.desired
    return service.is_converged or is_over


def _lacks_only_ports(service: Service) -> bool:
    if service.watched_until_unix_s or find_running_update(service) is not None:
        return False
    is_up = _running_or_completed_count(service) == _slot_count(service) == service.desired
    return is_up and bool(service.has_only_port_problems)


def _awaited_jobs(service: Service, revision: int) -> list[str]:
    """Return the jobs that a revision waits for, once nothing else is under way."""
    is_busy = any(
        count.state in (SlotState.STARTING, SlotState.STOPPING) for count in service.slots
    )
    if service.record.revision < revision or is_busy:
        return []
    update = find_running_update(service)
    is_earlier_update = update is not None and update.to_revision < revision
    return [] if is_earlier_update else list(service.awaited_jobs)


def _running_or_completed_count(service: Service) -> int:
    return sum(slots.count for slots in service.slots if slots.state in _RUNNING_OR_COMPLETED)


def _slot_count(service: Service) -> int:
    return sum(slots.count for slots in service.slots)
