"""Groups, sends and retries the alerts and heartbeats of one leader term.

A message counts as sent only once its target has accepted it, and that is stored with the problems.
So a new leader sends what the old one could not, and at worst repeats its last message.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from dray.cluster.problem_groups import identify_problem
from dray.cluster.problem_kinds import ProblemKind
from dray.errors import DrayError
from dray.scheduler.features.alerts.core import routing
from dray.scheduler.features.alerts.core.disclosure import omit_output
from dray.scheduler.features.alerts.core.messages import (
    TEST_MESSAGE,
    Message,
    build_message,
    sort_problems,
)
from dray.scheduler.features.alerts.sender import send_message
from dray.scheduler.features.projects.log_tails import add_log_tails
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.diagnosis import complete_problems
from dray.scheduler.state.core.symptoms import ProblemKey, Symptom
from dray.scheduler.state.environment import SchedulerEnvironment, StateProvider
from dray.scheduler.store.core.alert_records import AlertTargetRecord, ProblemLog, TrackedProblem
from dray.scheduler.store.core.snapshot import Snapshot
from dray.utils.backoff import Backoff
from dray.views import AlertTarget, Problem

GROUP_WAIT_S: Final = 5.0
GROUP_WAIT_MAX_S: Final = 25.0  # while other problems are about to open
MESSAGE_INTERVAL_MIN_S: Final = 30.0
HEARTBEAT_INTERVAL_S: Final = 60.0
RETRY_BACKOFF: Final = Backoff(first_s=5.0, max_s=300.0)
FAILURE_GRACE_S: Final = 120.0
SENDS_MAX: Final = 4  # at once; each is a process of about 60 MB


@dataclass(slots=True)
class _Delivery:
    """The state of one target; times are monotonic unless named otherwise."""

    record: AlertTargetRecord
    waiting_since_s: float | None = None
    due_at_s: float = 0.0
    is_sending: bool = False
    sent_unix_s: float = 0.0
    failures: int = 0
    error: str = ""
    # The causes in its messages, so that their ends are grouped alike.
    cause_by_key: dict[ProblemKey, str] = field(default_factory=dict)


class AlertDispatcher:
    """The deliveries of one term.

    Attributes:
        symptoms: Those of the last poll, which know more than the stored problems.
    """

    def __init__(self, environment: SchedulerEnvironment, states: StateProvider) -> None:
        """Start without having sent anything."""
        self.symptoms: Sequence[Symptom] = ()
        self._environment = environment
        self._states = states
        self._clock = environment.clock
        self._deliveries: dict[str, _Delivery] = {}
        self._accepted: list[tuple[str, Sequence[TrackedProblem]]] = []
        self._sends = asyncio.Semaphore(SENDS_MAX)

    def describe(self, target: AlertTarget) -> AlertTarget:
        """Return a target with the result of its last delivery in this term."""
        if (delivery := self._deliveries.get(target.name)) is None:
            return target
        return replace(target, sent_unix_s=delivery.sent_unix_s, problem=delivery.error)

    def list_symptoms(self, snapshot: Snapshot) -> Iterator[Symptom]:
        """Yield the targets that fail, so that the others and `dray status` report them."""
        for name, delivery in self._deliveries.items():
            if delivery.error and name in snapshot.alert_targets:
                message, step = f"it cannot be reached: {delivery.error}", f"dray alert test {name}"
                problem = Problem(
                    ProblemKind.ALERTS, f"alert target {name}", message=message, next_step=step
                )
                yield Symptom("alerts", FAILURE_GRACE_S, problem)

    def dispatch(
        self,
        before: ProblemLog,
        log: ProblemLog,
        state: ClusterState,
        next_opening_s: float,
        group: asyncio.TaskGroup,
    ) -> ProblemLog:
        """Start the deliveries that are due; return the log with those that have succeeded.

        Args:
            before: The log of the previous poll.
            next_opening_s: When another problem may open.
            group: Runs the deliveries.
        """
        records, now_s = state.snapshot.alert_targets, self._clock.monotonic_s()
        silences = routing.list_silences(state.snapshot, state.now_unix_s)
        log = routing.address_endings(before, log, [r.target for r in records.values()], silences)
        while self._accepted:
            log = routing.mark_sent(log, *self._accepted.pop(0))
        self._deliveries = {name: self._find_delivery(record) for name, record in records.items()}
        for delivery in self._deliveries.values():
            target = delivery.record.target
            news = routing.list_news(log, target, silences)
            if delivery.is_sending:
                continue
            if not news and not target.is_heartbeat:
                delivery.waiting_since_s, delivery.failures, delivery.error = None, 0, ""
                continue
            since_s = delivery.waiting_since_s = delivery.waiting_since_s or now_s
            is_more_coming = next_opening_s <= since_s + GROUP_WAIT_MAX_S
            wait_s = GROUP_WAIT_MAX_S if is_more_coming else GROUP_WAIT_S
            if now_s >= max(delivery.due_at_s, since_s + wait_s if news else 0.0):
                delivery.is_sending = True
                known = [item for item in log.problems if target.name in item.notified]
                group.create_task(self._deliver(delivery, news, known), name="alert")
        return log

    def _find_delivery(self, record: AlertTargetRecord) -> _Delivery:
        """Return a target's state; a replaced one is tried at once."""
        known = self._deliveries.get(record.target.name)
        return (
            known if known and (known.record == record or known.is_sending) else _Delivery(record)
        )

    async def _deliver(
        self, delivery: _Delivery, news: Sequence[TrackedProblem], known: Sequence[TrackedProblem]
    ) -> None:
        """Send the news; `known` are the lasting problems that the target has received."""
        target, log = delivery.record.target, self._environment.log
        try:
            async with self._sends:
                url = self._environment.sealer.unseal(delivery.record).url.decode()
                message = await self._write_message(delivery, news, known) if news else TEST_MESSAGE
                await send_message(url, message, target.service_name)
        except DrayError as error:
            log.warning("alert not sent", target=target.name, error=error.message)
            delivery.error, delivery.failures = error.message, delivery.failures + 1
            delay_s = RETRY_BACKOFF.step_s(delivery.failures)
            if target.is_heartbeat:
                delay_s = min(delay_s, HEARTBEAT_INTERVAL_S)
        else:
            if news:
                log.info("alert sent", target=target.name, problems=len(news))
            self._accepted.append((target.name, news))
            delivery.waiting_since_s, delivery.failures, delivery.error = None, 0, ""
            delivery.sent_unix_s = self._clock.unix_s()
            delay_s = HEARTBEAT_INTERVAL_S if target.is_heartbeat else MESSAGE_INTERVAL_MIN_S
        delivery.is_sending, delivery.due_at_s = False, self._clock.monotonic_s() + delay_s

    async def _write_message(
        self, delivery: _Delivery, news: Sequence[TrackedProblem], known: Sequence[TrackedProblem]
    ) -> Message:
        state = self._states.current()
        problems, causes = self._diagnose(state, delivery, news, known)
        if delivery.record.target.includes_logs:
            problems = await add_log_tails(self._environment.relays, state, problems)
        else:
            problems, causes = list(map(omit_output, problems)), list(map(omit_output, causes))
        leader = self._environment.leadership.leader()
        node = state.snapshot.nodes.get(leader.node_id) if leader and leader.node_id else None
        name = node.name if node else str(leader.address) if leader else "the leader"
        web = state.snapshot.web
        return build_message(problems, name, web.host if web else "", causes)

    def _diagnose(
        self,
        state: ClusterState,
        delivery: _Delivery,
        news: Sequence[TrackedProblem],
        known: Sequence[TrackedProblem],
    ) -> tuple[list[Problem], list[Problem]]:
        """Return the news as `dray status` shows them, and their causes that were sent earlier."""
        current = {(symptom.key, symptom.problem.kind): symptom for symptom in self.symptoms[::-1]}
        failures = []
        for item in (*news, *known):
            stored = item.problem
            symptom = current.get((_get_key(item), stored.kind))
            if symptom is not None and not stored.ended_unix_s:
                problem = replace(
                    symptom.problem, message=stored.message, since_unix_s=stored.since_unix_s
                )
                failures.append(replace(symptom, problem=problem))
        diagnosed = complete_problems(state, failures)
        delivery.cause_by_key = {
            key: diagnosed[key].caused_by
            if key in diagnosed
            else delivery.cause_by_key.get(key, "")
            for key in map(_get_key, (*news, *known))
        }
        opened = {_get_key(item) for item in news if not item.problem.ended_unix_s}
        problems = [problem for key, problem in diagnosed.items() if key in opened]
        missing = {problem.caused_by for problem in problems} - set(map(identify_problem, problems))
        causes = [problem for problem in diagnosed.values() if identify_problem(problem) in missing]
        without_symptom = [
            replace(item.problem, caused_by=delivery.cause_by_key[_get_key(item)])
            for item in news
            if item.problem.ended_unix_s or _get_key(item) not in diagnosed
        ]
        return problems + sort_problems(without_symptom), causes


def _get_key(item: TrackedProblem) -> ProblemKey:
    return item.topic, item.problem.subject
