"""Advances canary and blue-green updates: decides the new revision's share of the traffic.

The new tasks run alongside the old ones, which all stay until the last step is over. So a rollback
only changes the share, and has to start nothing.

- A step first starts its tasks: the same percentage of slots gets a new task as the step's share.
  When all of them serve and listen on their ports, the new revision gets the share.
- The step ends when `pause_s` has passed and the new revision has shown that it works.
- The update is rolled back when a new task fails or keeps a port closed, or when its error rate
  exceeds the old revision's by `error_percent`. `error_rates` compares them, as for any update.
- Blue-green has two steps: all new tasks without traffic, until a user promotes them; then all the
  traffic, while the old tasks stay for `BLUE_GREEN_RETENTION_S`.
- After the last step the other tasks are replaced as in any update.

The ingress proxies count requests from when they started. So what matters is the difference from a
baseline, which the verdict stores so that the next leader can continue with it.

Time alone never shows that a canary works. Behind routes the evidence is a successful request in
each step. Requests are counted when they end, so while the proxies have counted none for either
revision, a reply on a TCP connection will do: all traffic may be WebSockets, or may not pass the
proxies. Without routes such a reply or a passing health check is the evidence.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final, Protocol

from dray.model import Canary, RequestCounts
from dray.scheduler.planning.rollout.error_rates import (
    SAMPLE_REQUESTS_MIN,
    describe_error_rates,
    is_error_rate_suspicious,
    is_error_rate_worse,
    requests_since,
)
from dray.scheduler.store.core import legacy
from dray.scheduler.store.core.planner_time import NO_TIME, PlannerTime
from dray.scheduler.store.core.records import CanaryVerdict

BLUE_GREEN_RETENTION_S: Final = (
    300.0  # old tasks stay so long after a blue-green update has got all traffic
)
POLL_INTERVAL_S: Final = 1.0  # request and port reports trigger no round
# The baseline is reset after this time and count, so that a good day cannot hide new errors.
BASELINE_MIN_AGE_S: Final = 60.0
BASELINE_MIN_REQUESTS: Final = 1_000  # to the new revision
CLOSED_PORT_TIMEOUT_MIN_S: Final = (
    60.0  # a port may stay closed for the pause of a step, and at least this long
)
ROLLBACK_ERROR_COUNT_MIN: Final = 5  # in a small share of the traffic, one error looks significant
OLD_TASK_LOAD_FACTOR_MAX: Final = 1.25  # load factor allowed on old tasks while new ones do not fit
NO_REQUESTS: Final = RequestCounts()


@dataclass(frozen=True, slots=True)
class CanaryTaskHealth:
    """What nodes report of the running tasks of the new revision.

    Attributes:
        closed_port: A TCP port that clients need and a task does not listen on; 0: none.
        are_ports_unknown: A task has just started, and its ports are not known yet.
        is_healthy: A task has a health check, and passes it.
        has_replied_over_tcp: A task has accepted a TCP connection and sent data.
    """

    closed_port: int = 0
    are_ports_unknown: bool = False
    is_healthy: bool = False
    has_replied_over_tcp: bool = False


def missing_canary_success_signal(
    tasks: CanaryTaskHealth,
    old: RequestCounts | None,
    new: RequestCounts | None,
    *,
    successes: int,
    error_percent: float,
    has_routes: bool,
) -> str:
    """Return what a step still waits for, in words; empty: nothing.

    Args:
        tasks: What is known of the new tasks.
        old: Recent requests to the old revision; None: unknown.
        new: Recent requests to the new revision; None: unknown.
        successes: Successful requests to the new revision in this step.
        error_percent: By how many percentage points its error rate may be higher.
        has_routes: The proxies lead to the service.
    """
    if not has_routes:
        is_shown = tasks.is_healthy or tasks.has_replied_over_tcp
        return "" if is_shown else "a reply on a TCP connection, as it has no health check"
    if old is None or new is None:
        return "the request counts of all proxies"
    if not successes:
        is_uncounted = not old.requests and not new.requests
        return "" if is_uncounted and tasks.has_replied_over_tcp else "a successful request"
    if error_percent < 100 and is_error_rate_suspicious(old, new, error_percent / 100):
        return "more requests, as some of the first ones failed"
    return ""


@dataclass(frozen=True, slots=True)
class CanaryStage:
    """One step of a canary update.

    Attributes:
        traffic_percent: The new revision's share of the traffic.
        slots_percent: The share of slots that have a new task.
        pause_s: How long the step lasts; None: until a user promotes it.
    """

    traffic_percent: int
    slots_percent: int
    pause_s: float | None


@dataclass(frozen=True, slots=True)
class CanaryInputs:
    """The inputs of a canary update besides its slots.

    Attributes:
        old_requests: Requests to the old revision, as the proxies have counted them.
        new_requests: Requests to the new one.
        has_ingress_routes: The service has ingress routes, so there may be requests.
        promoted_step: The step that a user has promoted it past; 0: none.
        task_health: What nodes report about the new tasks.
    """

    old_requests: RequestCounts = NO_REQUESTS
    new_requests: RequestCounts = NO_REQUESTS
    has_ingress_routes: bool = False
    promoted_step: int = 0
    task_health: CanaryTaskHealth = field(default_factory=CanaryTaskHealth)


class SlotHealth(Protocol):
    """The health of a slot's new task."""

    @property
    def is_new_task_healthy(self) -> bool:
        """Whether its new task serves."""
        ...

    @property
    def has_failed(self) -> bool:
        """Whether its new task has failed."""
        ...


@dataclass(frozen=True, slots=True)
class CanaryProgress:
    """The result of advancing a canary update.

    Attributes:
        verdict: Its new state.
        canary_slots: Slots that have a new task alongside the old one.
        old_tasks_min: This many old tasks stay even if new ones do not fit.
        failed_slots: Slots whose new task has failed, which causes a rollback.
        rollback_reason: A message about its error rate or a closed port, which also causes a
            rollback.
        wake_at_unix_s: When to check again regardless of events, or None.
        waiting_for: The evidence that the step waits for, in words; empty: none.
    """

    verdict: CanaryVerdict
    canary_slots: frozenset[int] = frozenset()
    old_tasks_min: int = 0
    failed_slots: tuple[int, ...] = ()
    rollback_reason: str = ""
    wake_at_unix_s: PlannerTime | None = None
    waiting_for: str = ""


def canary_stages(canary: Canary) -> tuple[CanaryStage, ...]:
    """Return the steps of an update."""
    if canary.is_blue_green:
        return (CanaryStage(0, 100, None), CanaryStage(100, 100, BLUE_GREEN_RETENTION_S))
    return tuple(CanaryStage(percent, percent, canary.pause_s) for percent in canary.steps)


def advance_canary(
    canary: Canary,
    verdict: CanaryVerdict,
    slots: Mapping[int, SlotHealth],
    traffic: CanaryInputs,
    now_unix_s: PlannerTime,
) -> CanaryProgress:
    """Advance a canary update as far as its steps allow.

    Args:
        verdict: Its stored progress; its steps are not over.
        slots: The desired slots; at least one.
        traffic: Request counts and promotions.
    """
    verdict = legacy.clamp_canary_times(verdict, now_unix_s)
    verdict = replace(
        verdict,
        closed_since_unix_s=(verdict.closed_since_unix_s or now_unix_s)
        if traffic.task_health.closed_port
        else NO_TIME,
        step_successes=min(
            verdict.step_successes, traffic.new_requests.successes
        ),  # counts may fall
    )
    if errors := _error_rate_failure(canary, verdict, traffic) or _closed_port_error(
        canary, verdict, traffic, now_unix_s
    ):
        return CanaryProgress(verdict, rollback_reason=errors)
    verdict = _refresh_request_baseline(verdict, traffic, now_unix_s)
    steps = canary_stages(canary)
    while 0 < verdict.step <= len(steps):  # the file may have fewer by now
        stage = steps[verdict.step - 1]
        count = max(1, math.ceil(len(slots) * stage.slots_percent / 100))
        beside = frozenset(sorted(slots)[:count])
        failed = tuple(sorted(number for number in beside if slots[number].has_failed))
        if failed:
            return CanaryProgress(verdict, beside, failed_slots=failed)
        is_open = not traffic.task_health.closed_port and not traffic.task_health.are_ports_unknown
        if (
            not verdict.since_unix_s
            and is_open
            and all(slots[slot].is_new_task_healthy for slot in beside)
        ):
            verdict = _shift_traffic(verdict, stage, traffic, now_unix_s)
        is_promoted = verdict.step == traffic.promoted_step
        if is_promoted and stage.pause_s is not None:
            break
        due = verdict.since_unix_s + (math.inf if stage.pause_s is None else stage.pause_s)
        is_due = bool(verdict.since_unix_s) and now_unix_s >= due
        awaits = _describe_step_wait(canary, verdict, traffic, is_due=is_due)
        if not verdict.since_unix_s or awaits or not (is_promoted or is_due):
            is_timed = verdict.since_unix_s and stage.pause_s is not None
            wake_times = [due] if is_timed and now_unix_s < due else []
            if awaits or not is_open or (verdict.percent and traffic.has_ingress_routes):
                wake_times.append(now_unix_s + POLL_INTERVAL_S)
            old_min, wake_at = (
                _old_tasks_needed(canary, stage, len(slots)),
                min(wake_times, default=None),
            )
            return CanaryProgress(
                verdict, beside, old_min, wake_at_unix_s=wake_at, waiting_for=awaits
            )
        verdict = replace(verdict, step=verdict.step + 1, since_unix_s=NO_TIME)
    return CanaryProgress(replace(verdict, step=0))


def _describe_step_wait(
    canary: Canary, verdict: CanaryVerdict, traffic: CanaryInputs, *, is_due: bool
) -> str:
    """Return what a step waits for besides time and the start of its tasks; empty: nothing."""
    if port := traffic.task_health.closed_port:
        return f"its replicas to listen on port {port}"
    if not is_due:
        return ""
    return missing_canary_success_signal(
        traffic.task_health,
        requests_since(verdict.old_baseline_counts, traffic.old_requests),
        requests_since(verdict.new_baseline_counts, traffic.new_requests),
        successes=traffic.new_requests.successes - verdict.step_successes,
        error_percent=canary.error_percent,
        has_routes=traffic.has_ingress_routes,
    )


def _closed_port_error(
    canary: Canary, verdict: CanaryVerdict, traffic: CanaryInputs, now_unix_s: PlannerTime
) -> str:
    """Return which port has been closed for too long, in words; empty: none."""
    timeout_s, port = (
        max(canary.pause_s, CLOSED_PORT_TIMEOUT_MIN_S),
        traffic.task_health.closed_port,
    )
    if not port or now_unix_s < verdict.closed_since_unix_s + timeout_s:
        return ""
    return f"a replica did not listen on port {port} within {timeout_s:g} s"


def _old_tasks_needed(canary: Canary, stage: CanaryStage, slots: int) -> int:
    """Return how many old tasks the traffic needs: each may get somewhat more than usual."""
    if canary.is_blue_green:
        return slots
    return math.ceil((100 - stage.traffic_percent) / 100 * slots / OLD_TASK_LOAD_FACTOR_MAX)


def _shift_traffic(
    verdict: CanaryVerdict, stage: CanaryStage, traffic: CanaryInputs, now_unix_s: PlannerTime
) -> CanaryVerdict:
    """Return the state of a step whose tasks all serve: the new revision gets its share."""
    if not verdict.percent:  # it had no traffic until now; the old one may get none from now on
        old = traffic.old_requests if verdict.step == 1 else verdict.old_baseline_counts
        verdict = verdict.with_new_baseline(old, traffic.new_requests, now_unix_s)
    successes = traffic.new_requests.successes
    return replace(
        verdict, percent=stage.traffic_percent, since_unix_s=now_unix_s, step_successes=successes
    )


def _refresh_request_baseline(
    verdict: CanaryVerdict, traffic: CanaryInputs, now_unix_s: PlannerTime
) -> CanaryVerdict:
    """Return the state with a new baseline, if the current one is old."""
    if now_unix_s < verdict.based_unix_s + BASELINE_MIN_AGE_S:
        return verdict
    old = requests_since(verdict.old_baseline_counts, traffic.old_requests)
    new = requests_since(verdict.new_baseline_counts, traffic.new_requests)
    if new is not None and new.requests < BASELINE_MIN_REQUESTS:
        return verdict
    has_old = old is None or old.requests >= SAMPLE_REQUESTS_MIN
    return verdict.with_new_baseline(
        traffic.old_requests if has_old else verdict.old_baseline_counts,
        traffic.new_requests,
        now_unix_s,
    )


def _error_rate_failure(canary: Canary, verdict: CanaryVerdict, traffic: CanaryInputs) -> str:
    """Describe the new revision's excess errors; empty if there are none, or too few requests."""
    old = requests_since(verdict.old_baseline_counts, traffic.old_requests)
    new = requests_since(verdict.new_baseline_counts, traffic.new_requests)
    if not verdict.percent or old is None or new is None or canary.error_percent >= 100:
        return ""
    # An old revision without errors counts as well tested: it may get no more traffic to prove it.
    measure = old if old.errors else RequestCounts(max(old.requests, BASELINE_MIN_REQUESTS))
    is_worse = is_error_rate_worse(measure, new, canary.error_percent / 100)
    has_enough_errors = new.errors >= ROLLBACK_ERROR_COUNT_MIN
    return describe_error_rates(old, new) if is_worse and has_enough_errors else ""
