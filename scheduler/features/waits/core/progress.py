"""Turns the states of the awaited services into an outcome and progress lines."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

from dray.model import JOB_KINDS, DependencyCondition
from dray.scheduler.features.waits.core import starts
from dray.scheduler.features.waits.core.stability import RestartHistory, has_stable_replicas
from dray.scheduler.features.waits.core.status_lines import (
    ServiceLog,
    describe_brief_status,
    describe_status,
    find_running_update,
    is_failing,
    list_problems,
    list_reasons,
)
from dray.views import (
    RolloutState,
    Service,
    ServiceProgress,
    SlotState,
    Task,
    WaitGoal,
    WaitOutcome,
    WriteKind,
)

REASON_DELAY_S: Final = 5.0  # most reasons for a wait pass sooner
_OUTCOME_BY_ROLLOUT_STATE: Final = {
    RolloutState.ROLLED_BACK: WaitOutcome.ROLLED_BACK,
    RolloutState.ROLLING_BACK: WaitOutcome.PENDING,
    RolloutState.PAUSED: WaitOutcome.PAUSED,
}
_OUTCOMES_BY_PRECEDENCE: Final = (
    WaitOutcome.PENDING,
    WaitOutcome.PAUSED,  # worse than a rollback, after which the old revision serves
    WaitOutcome.ROLLED_BACK,
    WaitOutcome.FAILED,
    WaitOutcome.NOT_READY,
    WaitOutcome.CRASH_LOOP,
    WaitOutcome.CRASHED,
    WaitOutcome.BLOCKED,
    WaitOutcome.CONVERGED,
)
_RUNNING_OR_COMPLETED: Final = frozenset({SlotState.RUNNING, SlotState.COMPLETED})


class RolloutTracker:
    """Tracks the services that a command waits for.

    Attributes:
        services: Those and their dependencies as last seen, by name.
    """

    def __init__(
        self,
        wanted: Mapping[str, int],
        *,
        goal: WaitGoal | None = None,
        kind: WriteKind | None = None,
        replaced: Collection[str] = (),
        ignores_ports: bool = False,
    ) -> None:
        """Wait for services at these revisions or newer ones; `replaced` get a rolling update."""
        self.services: Mapping[str, Service] = {}
        self._wanted = wanted
        self._awaited = dict(wanted)  # with the failed jobs that those wait for
        self._goal, self._kind, self._replaced = goal, kind, replaced
        self._ignores_ports = ignores_ports
        self._is_compose = goal in (WaitGoal.STARTED, WaitGoal.HEALTHY)
        self._tasks_of: Callable[[str], Sequence[Task]] = lambda _: ()
        self._logs: dict[str, ServiceLog] = {}
        self._restarts: dict[str, RestartHistory] = {}
        self._outcomes = dict.fromkeys(wanted, WaitOutcome.PENDING)
        self._now_s = 0.0
        self._began_unix_s = math.inf

    def observe(
        self,
        services: Mapping[str, Service],
        tasks_of: Callable[[str], Sequence[Task]],
        now_s: float,
        now_unix_s: float,
    ) -> list[str]:
        """Judge the services as they are at a monotonic time; return the lines for a log."""
        lines: list[str] = []
        self._began_unix_s = min(self._began_unix_s, now_unix_s)
        for name, revision in self._wanted.items():
            service = services.get(name)
            if service is None or service == self.services.get(name):
                continue
            restarts = self._restarts.setdefault(name, RestartHistory())
            is_own = service.rollout is not None and service.rollout.to_revision >= revision
            restarts.was_updating |= is_own and name in self._replaced  # also before a resume
            restarts.observe(service, now_s)
            if service.record.revision >= revision:
                log = self._logs.setdefault(name, ServiceLog(service, now_s))
                lines += log.observe(service, now_s, has_crashed=restarts.new_restarts > 0)
        self.services, self._tasks_of, self._now_s = services, tasks_of, now_s
        self._awaited = dict(sorted({**self._find_failed_jobs(), **self._wanted}.items()))
        conditions = starts.map_conditions(self._list_awaited().values())
        self._outcomes = {
            name: self._judge(services[name], revision, conditions[name], now_unix_s)
            if name in services
            else WaitOutcome.PENDING
            for name, revision in self._awaited.items()
        }
        return lines + [line for log in self._logs.values() for line in log.report_long_wait(now_s)]

    def _list_awaited(self) -> dict[str, Service]:
        return {name: self.services[name] for name in self._awaited if name in self.services}

    def _find_failed_jobs(self) -> dict[str, int]:
        """Return the revisions of failed jobs, such as migrations, that hold up the request."""
        return {
            job: service.record.revision
            for name, revision in self._wanted.items()
            if name in self.services
            for job in _list_awaited_jobs(self.services[name], revision)
            if (service := self.services.get(job)) and service.failed
            if _is_job(service) and _is_finished(service)
        }

    def outcome(self) -> WaitOutcome:
        """Return the overall outcome: the worst one, once nothing is pending."""
        hopeless = self._find_blocked_dependents()
        outcomes = (
            outcome
            for name, outcome in self._outcomes.items()
            if outcome is not WaitOutcome.PENDING or name not in hopeless
        )
        return min(outcomes, key=_OUTCOMES_BY_PRECEDENCE.index, default=WaitOutcome.CONVERGED)

    def _find_blocked_dependents(self) -> set[str]:
        """Return the services that wait, directly or not, for something that will not happen."""
        failed = {name for name, result in self._outcomes.items() if result is WaitOutcome.FAILED}
        # Failed jobs and updates meet no condition at all.
        given_up = (WaitOutcome.ROLLED_BACK, WaitOutcome.PAUSED, WaitOutcome.NOT_READY)
        blocking = {name for name, result in self._outcomes.items() if result in given_up}
        blocking |= {name for name in failed if _is_job(self.services[name])}
        blocked: set[str] = set()
        while more := {
            name
            for name, service in self.services.items()
            if name not in blocked
            for other in service.record.spec.depends_on
            if (other.service in failed and other.condition is DependencyCondition.COMPLETED)
            or (other.service in blocking and other.required)
            or other.service in blocked
        }:
            blocked |= more
        return blocked

    def _judge(
        self, service: Service, revision: int, asked: set[DependencyCondition], now_unix_s: float
    ) -> WaitOutcome:
        record, rollout, name = service.record, service.rollout, service.record.spec.name
        if record.revision < revision:
            return WaitOutcome.PENDING
        if record.spec.is_stopped:  # the result of an earlier update is irrelevant
            return WaitOutcome.CONVERGED if service.is_converged else WaitOutcome.PENDING
        own_state = rollout.state if rollout and rollout.to_revision >= revision else None
        if self._is_scaled_after_rollback(service):
            if has_stable_replicas(service, self._tasks_of(name), now_unix_s):
                return WaitOutcome.CONVERGED
        elif own_state in _OUTCOME_BY_ROLLOUT_STATE:
            # A rollback can be recorded as finished before the earlier revision is running again.
            # One that runs but is unhealthy may never recover by itself.
            is_back = own_state is not RolloutState.ROLLED_BACK or all(
                slots.state in (*_RUNNING_OR_COMPLETED, SlotState.UNHEALTHY)
                for slots in service.slots
            )
            return _OUTCOME_BY_ROLLOUT_STATE[own_state] if is_back else WaitOutcome.PENDING
        restarts = self._restarts.get(name) or RestartHistory()
        if own_state and restarts.has_crashed_after_update:
            return WaitOutcome.CRASHED
        if service.is_converged or (own_state and self._awaits_promotion(service)):
            return WaitOutcome.CONVERGED
        if self._is_compose and (outcome := self._judge_start(service, revision, asked)):
            return outcome
        if restarts.has_crash_looped_too_long and find_running_update(service) is None:
            return WaitOutcome.CRASH_LOOP  # an update has its own failure action
        if _is_finished(service):
            return WaitOutcome.FAILED
        if self._ignores_ports and service.unpublished_nodes:
            return WaitOutcome.CONVERGED if _lacks_only_ports(service) else WaitOutcome.PENDING
        return WaitOutcome.BLOCKED if service.blocked_reason else WaitOutcome.PENDING

    def _judge_start(
        self, service: Service, revision: int, asked: set[DependencyCondition]
    ) -> WaitOutcome | None:
        name = service.record.spec.name
        tasks = [task for task in self._tasks_of(name) if task.runs_revision >= revision]
        is_updating = name in self._replaced or find_running_update(service) is not None
        if self._goal is WaitGoal.HEALTHY:
            asked = asked | {DependencyCondition.HEALTHY}
        is_start_enough = asked <= {DependencyCondition.STARTED} and not is_updating
        if is_start_enough and starts.has_started(service, tasks):
            return WaitOutcome.CONVERGED
        has_missed = starts.has_missed(tasks, asked, is_updating=is_updating)
        has_missed |= not is_updating and starts.lacks_build(tasks, self._began_unix_s)
        return WaitOutcome.NOT_READY if has_missed and not _is_finished(service) else None

    def _is_scaled_after_rollback(self, service: Service) -> bool:
        rollout, revision = service.rollout, self._wanted.get(service.record.spec.name)
        if self._kind is not WriteKind.SCALING or rollout is None or revision is None:
            return False
        return rollout.state is RolloutState.ROLLED_BACK and rollout.to_revision >= revision

    def _awaits_promotion(self, service: Service) -> bool:
        """Return whether a blue-green update has gone as far as it goes without an operator.

        Once all traffic goes to the new revision, the old one only lingers for a while.
        """
        canary = service.rollout.canary if service.rollout is not None else None
        policy = service.record.spec.dray.canary
        if canary is None or (policy is not None and 100 in policy.steps):  # a step may still fail
            return False
        return (canary.is_held and self._kind is not WriteKind.PROMOTION) or canary.percent == 100

    def awaits_ports(self) -> bool:
        """Return whether a task of an awaited service has yet to listen."""
        return any(service.awaits_ports for service in self._list_awaited().values())

    def total_canary_pause_s(self) -> float:
        """Return how long canary updates wait between their steps, all in all, seconds."""
        pauses = (
            canary.pause_s * len(canary.steps)
            for service in self._list_awaited().values()
            if service.rollout is not None and service.rollout.canary is not None
            if (canary := service.record.spec.dray.canary) is not None
        )
        return max(pauses, default=0.0)

    def service_progress(self, *, is_final: bool = True) -> list[ServiceProgress]:
        """Return each service's progress by name; until the end, without reasons that may pass."""
        return [self._describe_service(name, is_final=is_final) for name in self._awaited]

    def _describe_service(self, name: str, *, is_final: bool) -> ServiceProgress:
        service, log = self.services.get(name), self._logs.get(name)
        if service is None:
            return ServiceProgress(name, WaitOutcome.PENDING, summary="waits")
        counts = (count for count in service.slots if count.state in _RUNNING_OR_COMPLETED)
        done, desired = sum(count.count - count.crash_looping for count in counts), service.desired
        if update := find_running_update(service):
            done, desired = update.updated, update.total
        is_lasting = is_final or log is None or self._now_s - log.changed_s >= REASON_DELAY_S
        is_notable = is_failing(service) or (update is not None and update.canary is not None)
        return ServiceProgress(
            name,
            self._outcomes[name],
            min(done, desired),
            desired,
            describe_brief_status(service, log.stop_first_reason if log else ""),
            list_reasons(service) if is_lasting or is_notable else (),
            service.watched_until_unix_s,
        )

    def has_logged(self, line: str) -> bool:
        """Return whether the progress has already had the reason of a "service: reason" line."""
        name, _, reason = line.partition(": ")
        return name in self._logs and self._logs[name].has_printed(reason)

    def warning_lines(self) -> list[str]:
        """Return the problems to print as warnings after the services have converged."""
        lines = []
        for name, service in self._list_awaited().items():
            unready = starts.list_unready_reasons(self._tasks_of(name) if self._is_compose else ())
            texts = [text for text in service.problems if text not in unready]
            texts += self._restarts[name].list_warnings() if name in self._restarts else ()
            if service.rollout and service.desired and self._is_scaled_after_rollback(service):
                texts.append(
                    "its last update was rolled back, so it runs revision "
                    f"{service.rollout.from_revision}; `dray up` retries the update"
                )
            lines += [f"{name}: {text}" for text in texts]
        return lines

    def rollout_failure_messages(self) -> list[str]:
        """Return the messages of the services' rollouts, which explain their failures."""
        return [
            f"{name}: {service.rollout.message}"
            for name, service in self._list_awaited().items()
            if service.rollout is not None and service.rollout.message
        ]

    def unconverged_services(self) -> list[str]:
        """Return the services that have not converged, failed ones first."""
        rank = {self.outcome(): -1, WaitOutcome.BLOCKED: 1, WaitOutcome.PENDING: 2}
        names = (n for n, outcome in self._outcomes.items() if outcome is not WaitOutcome.CONVERGED)
        return sorted(names, key=lambda name: rank.get(self._outcomes[name], 0))

    def problem_lines(self) -> list[str]:
        """Return a line for each problem that keeps a service from converging."""
        return [
            f"{name}: {problem}"
            for name, service in self._list_awaited().items()
            if not service.is_converged
            for problem in list_problems(service)
            or list_reasons(service)
            or (describe_status(service),)
        ]


def _is_job(service: Service) -> bool:
    return service.record.spec.mode.kind in JOB_KINDS


def _is_finished(service: Service) -> bool:
    """Return whether all of a job is done, or some of it has failed and nothing runs any more."""
    completed = sum(slots.count for slots in service.slots if slots.state is SlotState.COMPLETED)
    is_over = service.failed > 0 and service.failed + completed >= service.desired
    return service.is_converged or is_over


def _lacks_only_ports(service: Service) -> bool:
    if service.watched_until_unix_s or find_running_update(service) is not None:
        return False
    is_up = all(slots.state in _RUNNING_OR_COMPLETED for slots in service.slots)
    is_whole = sum(slots.count for slots in service.slots) == service.desired
    return is_up and is_whole and bool(service.has_only_port_problems)


def _list_awaited_jobs(service: Service, revision: int) -> tuple[str, ...]:
    """Return the jobs that a revision waits for, once nothing else is under way."""
    is_busy = any(
        count.state in (SlotState.STARTING, SlotState.STOPPING) for count in service.slots
    )
    update = find_running_update(service)
    is_earlier = service.record.revision < revision or (update and update.to_revision < revision)
    return () if is_busy or is_earlier else service.awaited_jobs
