"""Implements the pure state machine of a task and its attempts (container runs).

`apply_event` applies an event to a `TaskState`; `next_command` returns what to do next in a state.
Both are tables over `AttemptState` and depend on nothing else, so a daemon that was killed between
any two steps loads the state, compares it with the container (`adoption.py`), and repeats the
command. All commands are idempotent: creating finds an existing container by its name, starting and
stopping do nothing the second time.

    PENDING → PULLING → CREATING → STARTING → RUNNING → STOPPING → STOPPED
                │           │          │          │          │
                └───────────┴──────────┴─ REJECTED└──────────┴─ COMPLETED, FAILED

Rules
- (attempt, state) never goes back. An event without an entry for the state came late: ignored.
- A container that may run goes through STOPPING before its attempt ends, so that no task ever has
  two running containers. Before a refusal ends an attempt, its runner stops what runs of it.
- The next attempt starts the same container, unless the service says otherwise. CREATING then only
  prepares its volumes, files and address.
- A task that is not wanted from its beginning goes from STARTING to STOPPED: it only gets a
  container.
- An error that Docker reports for this container ends the attempt, with Docker's message as the
  reason. While Docker does not respond, nothing ends: the step is repeated.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Final, TypeAlias

from dray.cluster.crash_loops import update_short_runs
from dray.model import (
    ASLEEP_UNTIL_UNIX_S,
    AttemptState,
    Health,
)
from dray.node.agent.core.port_check import FIRST_CHECK, NO_CHECK
from dray.node.agent.core.restarts import (
    EXIT_HISTORY_MAX,
    EndCause,
    NoRestart,
    RestartAfterDelay,
    classify_refusal,
    decide_restart,
    exits_in_window,
    has_run_stably,
)
from dray.node.agent.core.stop_gate import (
    REASON_BY_CAUSE,
    Keep,
    RestartRules,
    Stop,
    StopCause,
    decide_stop,
    decide_unhealthy_stop,
    parse_check_failure,
)
from dray.node.agent.core.task import TaskState
from dray.node.agent.core.task_events import (
    REASON_LENGTH_MAX,
    BecameIdle,
    ClockReading,
    ConnectionArrived,
    ContainerCreated,
    ContainerDiscarded,
    ContainerExited,
    ContainerGone,
    ContainerStarted,
    ContainerStopped,
    DesiredStateChanged,
    HealthObserved,
    HookFailed,
    HostShuttingDown,
    ImageReady,
    ImageSourceChanged,
    NamespaceReplaced,
    RestartReviewed,
    StartDeadlineExceeded,
    StartedByUser,
    StepFailed,
    StepRejected,
    TaskEvent,
    WaitElapsed,
    format_exit_reason,
)
from dray.utils.backoff import Backoff

START_DEADLINE_S: Final = 120.0  # from CREATING to RUNNING; pulling the image is not counted
PULL_TRIES_MAX: Final = 5  # tries to pull in one attempt while the registry is unreachable
RETRY_BACKOFF: Final = Backoff(first_s=0.5, max_s=30.0)  # between two tries of one step
_SCALED_TO_ZERO_REASON: Final = "scaled to zero until a client connects"

_Attempt: TypeAlias = AttemptState
_END_CAUSE_BY_STOP_CAUSE: Final[Mapping[StopCause | None, EndCause]] = {
    StopCause.MACHINE: EndCause.INTERRUPTION,
    StopCause.NAMESPACE: EndCause.INTERRUPTION,
    StopCause.DEADLINE: EndCause.OUTAGE,  # it has waited for a port, disk space or a lease
}


def apply_event(
    state: TaskState, event: TaskEvent, rules: RestartRules, now: ClockReading
) -> TaskState:
    """Return the state after an event; the same object if the event has no effect."""
    handler = _TRANSITIONS.get((state.state, type(event)))
    after = state if handler is None else handler(state, event, rules, now)
    assert after.version >= state.version, (state, event, after)
    return after


def predict_restart_delay_s(
    state: TaskState, event: TaskEvent, rules: RestartRules, now: ClockReading
) -> float | None:
    """Return how many seconds after an event the next attempt is due; None: none follows."""
    after = apply_event(state, event, rules, now)
    return after.wait_until_at_s - now.monotonic_s if after.next_attempt_unix_s else None


def resume_task(state: TaskState, now: ClockReading) -> TaskState:
    """Return a kept task that is assigned again; its attempts count from 1, as for a new one."""
    assert state.is_kept, state
    fresh = TaskState(
        state.task_id,
        state.slot,
        address=state.address,
        address6=state.address6,
        since_unix_s=now.unix_s,
        service_revision=state.service_revision,
        is_started_by_user=state.is_started_by_user,
    )
    return _pass_on_container(state, fresh, is_reused=True)


def _pass_on_container(last: TaskState, fresh: TaskState, *, is_reused: bool) -> TaskState:
    """Return a new attempt with the container of the last one, or with the next number."""
    fresh = replace(fresh, was_healthy=last.has_been_healthy)
    if not (is_reused and last.container_id):
        return replace(fresh, number_offset=last.container_number + 1 - fresh.attempt)
    return replace(
        fresh,
        container_id=last.container_id,
        number_offset=last.container_number - fresh.attempt,
        earlier_start_unix_s=last.earlier_start_unix_s,
        log_starts_unix_s=last.log_starts_unix_s,
        has_run_well=last.has_run_well,
    )


def _enter_state(
    state: TaskState, to: AttemptState, now: ClockReading, reason: str = ""
) -> TaskState:
    """Return the attempt in another state, with the fields of the old state reset."""
    return replace(
        state,
        state=to,
        reason=reason[:REASON_LENGTH_MAX],
        since_unix_s=now.unix_s,
        tries=0,
        wait_until_at_s=0.0,
        next_attempt_unix_s=0.0,
        stop_cause=None,
    )


def _on_wait_elapsed(
    state: TaskState, event: TaskEvent, _rules: RestartRules, now: ClockReading
) -> TaskState:
    assert isinstance(event, WaitElapsed)
    return _enter_state(state, _Attempt.PULLING, now)


def _on_image_ready(
    state: TaskState, event: TaskEvent, _rules: RestartRules, now: ClockReading
) -> TaskState:
    assert isinstance(event, ImageReady)
    entered = _enter_state(state, _Attempt.CREATING, now)
    return replace(
        entered, image_digest=event.image_digest, deadline_at_s=now.monotonic_s + START_DEADLINE_S
    )


def _on_created(
    state: TaskState, event: TaskEvent, _rules: RestartRules, now: ClockReading
) -> TaskState:
    assert isinstance(event, ContainerCreated)
    log_starts_unix_s = state.log_starts_unix_s
    if event.last_started_unix_s != state.earlier_start_unix_s:  # else its last start was refused
        log_starts_unix_s = (log_starts_unix_s[1], now.unix_s)
    return replace(
        _enter_state(state, _Attempt.STARTING, now, event.warning),
        remark=event.warning,
        container_id=event.container_id,
        address=event.address,
        address6=event.address6,
        earlier_start_unix_s=event.last_started_unix_s,
        log_starts_unix_s=log_starts_unix_s,
    )


def _on_discarded(
    state: TaskState, event: TaskEvent, _rules: RestartRules, _now: ClockReading
) -> TaskState:
    assert isinstance(event, ContainerDiscarded)
    return replace(
        state,
        container_id="",
        number_offset=state.number_offset + 1,
        earlier_start_unix_s=0.0,
        log_starts_unix_s=(0.0, 0.0),
        has_run_well=False,
        is_started_by_user=False,
        interruption=event.reason or state.interruption,
    )


def _on_started(
    state: TaskState, event: TaskEvent, rules: RestartRules, now: ClockReading
) -> TaskState:
    assert isinstance(event, ContainerStarted)
    remark = event.warning or state.remark
    running = replace(
        _enter_state(state, _Attempt.RUNNING, now, remark),
        remark=remark,
        started_unix_s=event.started_unix_s,
        health=event.health,
        was_healthy=state.has_been_healthy,
        ports=FIRST_CHECK if rules.may_need_ports and event.health is Health.NONE else NO_CHECK,
        deadline_at_s=None,
        is_started_by_user=False,
    )
    if event.health is Health.UNHEALTHY:  # while its post_start hooks ran
        return _handle_unhealthy(running, event.check_failure, rules, now)
    return running


def _on_stop_requested_before_create(
    state: TaskState, event: TaskEvent, _rules: RestartRules, now: ClockReading
) -> TaskState:
    """Stop an attempt that has not started a container yet."""
    assert isinstance(event, DesiredStateChanged)
    if event.is_wanted or not state.is_wanted:
        return state
    return replace(_enter_state(state, _Attempt.STOPPED, now), is_wanted=False)


def _on_stop_requested(
    state: TaskState, event: TaskEvent, _rules: RestartRules, now: ClockReading
) -> TaskState:
    """Stop an attempt whose container may run, or is being created."""
    assert isinstance(event, DesiredStateChanged)
    if event.is_wanted or not state.is_wanted:
        return state
    return replace(_enter_stopping(state, decide_stop(StopCause.ORDERED), now), is_wanted=False)


def _on_stop_requested_after_exit(
    state: TaskState, event: TaskEvent, _rules: RestartRules, _now: ClockReading
) -> TaskState:
    """Rule out further attempts of a task whose attempt is ending or over."""
    assert isinstance(event, DesiredStateChanged)
    if event.is_wanted or not state.is_wanted:
        return state
    return replace(state, is_wanted=False, next_attempt_unix_s=0.0)


def _enter_stopping(state: TaskState, decision: Stop, now: ClockReading) -> TaskState:
    entered = _enter_state(state, _Attempt.STOPPING, now, decision.reason)
    return replace(entered, stop_cause=decision.cause, deadline_at_s=None)


def _on_host_shutdown(
    state: TaskState, event: TaskEvent, _rules: RestartRules, now: ClockReading
) -> TaskState:
    assert isinstance(event, HostShuttingDown)
    return _enter_stopping(state, decide_stop(StopCause.MACHINE), now)


def _on_idle(
    state: TaskState, event: TaskEvent, _rules: RestartRules, now: ClockReading
) -> TaskState:
    assert isinstance(event, BecameIdle)
    return _enter_stopping(state, decide_stop(StopCause.IDLE), now)


def _enter_scaled_to_zero(state: TaskState, now: ClockReading) -> TaskState:
    """End an idle attempt successfully; the next one starts with the next connection."""
    return replace(
        _enter_state(state, _Attempt.COMPLETED, now, _SCALED_TO_ZERO_REASON),
        failures=0,
        short_runs_s=(),
        deadline_at_s=None,
        wait_until_at_s=math.inf,
        next_attempt_unix_s=ASLEEP_UNTIL_UNIX_S,
    )


def _on_connection_arrived(
    state: TaskState, event: TaskEvent, _rules: RestartRules, now: ClockReading
) -> TaskState:
    assert isinstance(event, ConnectionArrived)
    if not state.is_scaled_to_zero:
        return state
    return replace(  # like one that has just ended: its address stays published
        state,
        since_unix_s=now.unix_s,
        wait_until_at_s=now.monotonic_s,
        next_attempt_unix_s=now.unix_s,
    )


def _on_start_deadline(
    state: TaskState, event: TaskEvent, _rules: RestartRules, now: ClockReading
) -> TaskState:
    assert isinstance(event, StartDeadlineExceeded)
    last = f": {state.reason}" if state.reason else ""
    reason = f"it did not start within {START_DEADLINE_S:g} s{last}"
    return _enter_stopping(state, decide_stop(StopCause.DEADLINE, reason), now)


def _on_hook_failed(
    state: TaskState, event: TaskEvent, _rules: RestartRules, now: ClockReading
) -> TaskState:
    assert isinstance(event, HookFailed)
    return _enter_stopping(state, decide_stop(StopCause.HOOK_FAILED, event.reason), now)


def _on_health_observed(
    state: TaskState, event: TaskEvent, rules: RestartRules, now: ClockReading
) -> TaskState:
    assert isinstance(event, HealthObserved)
    if event.health is state.health:
        return state
    updated = replace(state, health=event.health, was_healthy=state.has_been_healthy)
    if state.state is not _Attempt.RUNNING:
        return updated
    if event.health is Health.UNHEALTHY:
        return _handle_unhealthy(updated, event.check_failure, rules, now)
    return replace(updated, reason=state.remark)


def _on_restart_reviewed(
    state: TaskState, event: TaskEvent, rules: RestartRules, now: ClockReading
) -> TaskState:
    assert isinstance(event, RestartReviewed)
    if state.health is not Health.UNHEALTHY:
        return state
    check_failure = parse_check_failure(state.reason)
    return _handle_unhealthy(state, check_failure, rules, now, event.slots_ahead)


def _handle_unhealthy(
    state: TaskState,
    check_failure: str,
    rules: RestartRules,
    now: ClockReading,
    slots_ahead: tuple[str, ...] | None = None,
) -> TaskState:
    """Stop an unhealthy container, or record why it keeps running."""
    decision = decide_unhealthy_stop(
        rules, check_failure, slots_ahead, was_healthy=state.was_healthy
    )
    if not isinstance(decision, Keep):
        return _enter_stopping(state, decision, now)
    reason = decision.reason[:REASON_LENGTH_MAX]
    return state if reason == state.reason else replace(state, reason=reason)


def _on_namespace_replaced(
    state: TaskState, event: TaskEvent, _rules: RestartRules, now: ClockReading
) -> TaskState:
    assert isinstance(event, NamespaceReplaced)
    return _enter_stopping(state, decide_stop(StopCause.NAMESPACE), now)


def _on_exited(
    state: TaskState, event: TaskEvent, rules: RestartRules, now: ClockReading
) -> TaskState:
    """End an attempt whose container ended by itself."""
    assert isinstance(event, ContainerExited)
    if event.is_stopped_by_user:
        ended = _enter_state(state, _Attempt.FAILED, now, format_exit_reason(event))
        return replace(ended, exit_code=event.exit_code, is_stopped_by_user=True)
    is_success = event.exit_code == 0 and not event.is_interruption
    to = _Attempt.COMPLETED if is_success else _Attempt.FAILED
    oom_kills_total = state.oom_kills_total + event.oom_killed
    ended = replace(state, exit_code=event.exit_code, oom_kills_total=oom_kills_total)
    exited_at = ClockReading(
        now.monotonic_s - event.report_delay_s, now.unix_s - event.report_delay_s
    )
    cause = EndCause.PROGRAM
    if event.is_interruption:
        cause = EndCause.INTERRUPTION
    elif event.oom_killed and not event.is_over_limit and not is_success:
        cause = EndCause.SURROUNDINGS
    ended = _end_attempt(ended, to, format_exit_reason(event), rules, exited_at, cause)
    is_unexpected = event.is_interruption and not event.is_reboot
    if is_unexpected and ended.next_attempt_unix_s:  # users see it; no restart policy counts it
        return replace(ended, restarts_total=ended.restarts_total + 1)
    return ended


def _on_container_gone(
    state: TaskState, event: TaskEvent, rules: RestartRules, now: ClockReading
) -> TaskState:
    assert isinstance(event, ContainerGone)
    gone = replace(state, container_id="")
    reason = "its container was removed outside dray"
    if event.is_reboot:
        reason = REASON_BY_CAUSE[StopCause.MACHINE]
    cause = EndCause.INTERRUPTION if event.is_reboot else EndCause.SURROUNDINGS
    return _end_attempt(gone, _Attempt.FAILED, reason, rules, now, cause)


def _on_stopped(
    state: TaskState, event: TaskEvent, rules: RestartRules, now: ClockReading
) -> TaskState:
    """End an attempt whose container was stopped: on request, or because it had failed."""
    assert isinstance(event, ContainerStopped)
    was_ready = state.ports.apply_to_report(state.health) in (Health.NONE, Health.HEALTHY)
    if rules.keeps_container and state.started_unix_s and was_ready and not state.failures:
        state = replace(state, has_run_well=True)
    if state.stop_cause is StopCause.IDLE and state.is_wanted:
        return _enter_scaled_to_zero(state, now)
    if state.stop_cause in (StopCause.ORDERED, None) or not state.is_wanted:
        stopped = _enter_state(state, _Attempt.STOPPED, now, event.hook_failure)
        return replace(stopped, deadline_at_s=None, is_started_by_user=False)
    cause = _END_CAUSE_BY_STOP_CAUSE.get(state.stop_cause, EndCause.PROGRAM)
    return _end_attempt(state, _Attempt.FAILED, state.reason, rules, now, cause)


def _on_step_refused(
    state: TaskState, event: TaskEvent, rules: RestartRules, now: ClockReading
) -> TaskState:
    """Repeat the step if it may succeed later; otherwise reject the attempt."""
    assert isinstance(event, StepRejected)
    refused = event.refused
    tries_left = state.state is not _Attempt.PULLING or state.tries + 1 < PULL_TRIES_MAX
    if refused.retryable and tries_left:
        return _schedule_retry(state, refused.message, now)
    cause = classify_refusal(refused, rules, state.attempt)
    return _end_attempt(state, _Attempt.REJECTED, refused.message, rules, now, cause)


def _on_step_failed(
    state: TaskState, event: TaskEvent, _rules: RestartRules, now: ClockReading
) -> TaskState:
    """Repeat the step; the start deadline is extended while the engine does not respond."""
    assert isinstance(event, StepFailed | StepRejected)
    reason = event.reason if isinstance(event, StepFailed) else event.refused.message
    has_deadline = state.deadline_at_s is not None
    deadline_at_s = now.monotonic_s + START_DEADLINE_S if has_deadline else None
    retry = replace(_schedule_retry(state, reason, now), deadline_at_s=deadline_at_s)
    if isinstance(event, StepFailed) and event.retry_delay_s is not None:
        wait_until_at_s = now.monotonic_s + event.retry_delay_s
        return replace(retry, tries=state.tries, wait_until_at_s=wait_until_at_s)
    return retry


def _schedule_retry(state: TaskState, reason: str, now: ClockReading) -> TaskState:
    delay_s = RETRY_BACKOFF.step_s(state.tries + 1)
    return replace(
        state,
        reason=reason[:REASON_LENGTH_MAX],
        tries=state.tries + 1,
        wait_until_at_s=now.monotonic_s + delay_s,
    )


def _end_attempt(
    state: TaskState,
    to: AttemptState,
    reason: str,
    rules: RestartRules,
    now: ClockReading,
    cause: EndCause,
) -> TaskState:
    """End the attempt, and decide whether another one follows.

    Args:
        state: The state before the end.
        to: COMPLETED, FAILED or REJECTED.
    """
    is_interrupted = cause is EndCause.INTERRUPTION
    ran_s = now.unix_s - state.started_unix_s if state.started_unix_s else 0.0
    is_stable = has_run_stably(rules.restart, ran_s)
    failures = 0 if is_interrupted or is_stable else state.failures + 1
    exit_times = exits_in_window(rules.restart, state.ends_unix_s, now.unix_s)
    if cause.is_counted(is_job=rules.is_job):
        exit_times = (*exit_times, now.unix_s)[-EXIT_HISTORY_MAX:]
    has_crashed = not is_interrupted and to is not _Attempt.REJECTED
    runs_s = update_short_runs(state.short_runs_s, ran_s, is_success=to is _Attempt.COMPLETED)
    ended = replace(
        _enter_state(state, to, now, reason),
        ends_unix_s=exit_times,
        failures=failures,
        deadline_at_s=None,
        short_runs_s=runs_s if has_crashed else (),
        interruption=reason[:REASON_LENGTH_MAX] if is_interrupted else "",
        is_started_by_user=False,
        has_run_well=rules.keeps_container and (state.has_run_well or is_stable),
    )
    if not state.is_wanted:
        return ended
    decision = decide_restart(
        rules.restart,
        to,
        is_job=rules.is_job,
        failures=failures,
        exit_count=len(exit_times),
        is_transient=cause.is_transient and not _has_used_its_only_run(state, rules, cause),
    )
    match decision:
        case NoRestart(why):
            full_reason = "; ".join(part for part in (reason, why) if part)
            return replace(ended, reason=full_reason[:REASON_LENGTH_MAX])
        case RestartAfterDelay(delay_s):
            return replace(
                ended,
                wait_until_at_s=now.monotonic_s + delay_s,
                next_attempt_unix_s=now.unix_s + delay_s,
                restarts_total=state.restarts_total + has_crashed,
            )


def _has_used_its_only_run(state: TaskState, rules: RestartRules, cause: EndCause) -> bool:
    """Return whether a program whose file forbids a restart may have run in this attempt."""
    if not rules.restart.is_forbidden or state.stop_cause is StopCause.NAMESPACE:
        return False  # a container without its namespace is stopped only to start it again
    is_start_interrupted = state.state is _Attempt.STARTING and cause is EndCause.INTERRUPTION
    return bool(state.started_unix_s) or is_start_interrupted


def _begin_next_attempt(
    state: TaskState, event: TaskEvent, rules: RestartRules, now: ClockReading
) -> TaskState:
    """Begin the next attempt, if one is due."""
    assert isinstance(event, WaitElapsed)
    if not state.next_attempt_unix_s or not state.is_wanted:
        return state
    fresh = TaskState(
        state.task_id,
        state.slot,
        attempt=state.attempt + 1,
        address=state.address,
        address6=state.address6,
        since_unix_s=now.unix_s,
        ends_unix_s=state.ends_unix_s,
        failures=state.failures,
        restarts_total=state.restarts_total,
        oom_kills_total=state.oom_kills_total,
        short_runs_s=state.short_runs_s,
        service_revision=state.service_revision,
        interruption=state.interruption,
    )
    return _pass_on_container(state, fresh, is_reused=rules.keeps_container)


def _on_started_by_user(
    state: TaskState, event: TaskEvent, rules: RestartRules, now: ClockReading
) -> TaskState:
    """Begin the attempt that takes charge of the running container."""
    assert isinstance(event, StartedByUser)
    if not state.is_wanted:
        return state
    due = replace(state, next_attempt_unix_s=now.unix_s, failures=0, ends_unix_s=())
    return replace(_begin_next_attempt(due, WaitElapsed(), rules, now), is_started_by_user=True)


def _retry_pull(
    state: TaskState, _event: TaskEvent, rules: RestartRules, now: ClockReading
) -> TaskState:
    """Retry at once a task that never got its image; a job that has given up stays failed."""
    if (
        state.image_digest
        or not state.is_wanted
        or (rules.is_job and not state.next_attempt_unix_s)
    ):
        return state
    due = replace(state, next_attempt_unix_s=now.unix_s, failures=0)
    return _begin_next_attempt(due, WaitElapsed(), rules, now)


_TransitionHandler: TypeAlias = Callable[
    [TaskState, TaskEvent, RestartRules, ClockReading], TaskState
]

_TRANSITIONS: Final[Mapping[tuple[AttemptState, type], _TransitionHandler]] = MappingProxyType(
    {
        (_Attempt.PENDING, WaitElapsed): _on_wait_elapsed,
        (_Attempt.PENDING, DesiredStateChanged): _on_stop_requested_before_create,
        (_Attempt.PULLING, ImageReady): _on_image_ready,
        (_Attempt.PULLING, StepRejected): _on_step_refused,
        (_Attempt.PULLING, StepFailed): _on_step_failed,
        (_Attempt.PULLING, DesiredStateChanged): _on_stop_requested_before_create,
        (_Attempt.CREATING, ContainerCreated): _on_created,
        (_Attempt.CREATING, ContainerDiscarded): _on_discarded,
        (_Attempt.CREATING, StepRejected): _on_step_refused,
        (_Attempt.CREATING, StepFailed): _on_step_failed,
        (_Attempt.CREATING, StartDeadlineExceeded): _on_start_deadline,
        (_Attempt.CREATING, DesiredStateChanged): _on_stop_requested,
        (_Attempt.CREATING, HostShuttingDown): _on_host_shutdown,
        (_Attempt.STARTING, ContainerStarted): _on_started,
        (_Attempt.STARTING, ContainerStopped): _on_stopped,
        (_Attempt.STARTING, HookFailed): _on_hook_failed,
        (_Attempt.STARTING, HealthObserved): _on_health_observed,
        (_Attempt.STARTING, ContainerExited): _on_exited,
        (_Attempt.STARTING, ContainerGone): _on_container_gone,
        (_Attempt.STARTING, StepRejected): _on_step_refused,
        (_Attempt.STARTING, StepFailed): _on_step_failed,
        (_Attempt.STARTING, StartDeadlineExceeded): _on_start_deadline,
        (_Attempt.STARTING, DesiredStateChanged): _on_stop_requested,
        (_Attempt.STARTING, HostShuttingDown): _on_host_shutdown,
        (_Attempt.RUNNING, HealthObserved): _on_health_observed,
        (_Attempt.RUNNING, RestartReviewed): _on_restart_reviewed,
        (_Attempt.RUNNING, NamespaceReplaced): _on_namespace_replaced,
        (_Attempt.RUNNING, ContainerExited): _on_exited,
        (_Attempt.RUNNING, ContainerGone): _on_container_gone,
        (_Attempt.RUNNING, StepFailed): _on_step_failed,
        (
            _Attempt.RUNNING,
            StepRejected,
        ): _on_step_failed,  # it may run: only its end ends the attempt
        (_Attempt.RUNNING, DesiredStateChanged): _on_stop_requested,
        (_Attempt.RUNNING, HostShuttingDown): _on_host_shutdown,
        (_Attempt.RUNNING, BecameIdle): _on_idle,
        (_Attempt.STOPPING, ContainerStopped): _on_stopped,
        (_Attempt.STOPPING, StepFailed): _on_step_failed,
        (_Attempt.STOPPING, StepRejected): _on_step_failed,
        (_Attempt.STOPPING, DesiredStateChanged): _on_stop_requested_after_exit,
        (_Attempt.COMPLETED, DesiredStateChanged): _on_stop_requested_after_exit,
        (_Attempt.COMPLETED, ConnectionArrived): _on_connection_arrived,
        (_Attempt.FAILED, DesiredStateChanged): _on_stop_requested_after_exit,
        (_Attempt.REJECTED, DesiredStateChanged): _on_stop_requested_after_exit,
        (_Attempt.COMPLETED, WaitElapsed): _begin_next_attempt,
        (_Attempt.FAILED, WaitElapsed): _begin_next_attempt,
        (_Attempt.REJECTED, WaitElapsed): _begin_next_attempt,
        (_Attempt.COMPLETED, StartedByUser): _on_started_by_user,
        (_Attempt.FAILED, StartedByUser): _on_started_by_user,
        (_Attempt.REJECTED, ImageSourceChanged): _retry_pull,
    }
)
"""The transition for each pair of state and event; all other pairs change nothing."""
