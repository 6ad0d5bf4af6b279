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
- An error that Docker reports for this container ends the attempt, with Docker's message as the
  reason. While Docker does not respond, nothing ends: the step is repeated.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Final, TypeAlias

from dray.cluster.crash_loops import update_short_runs
from dray.model import (
    ASLEEP_UNTIL_UNIX_S,
    TERMINAL_ATTEMPT_STATES,
    AttemptReport,
    AttemptState,
    Health,
    SlotKey,
)
from dray.names import TaskId
from dray.node.agent.core.port_check import FIRST_CHECK, NO_CHECK, PortCheck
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
from dray.node.runtime.core.exits import KILLED_EXIT_CODE, SIGNAL_EXIT_CODE_BASE
from dray.node.runtime.interface import Refused
from dray.utils.backoff import Backoff

__all__ = [
    "PULL_TRIES_MAX",
    "REASON_LENGTH_MAX",
    "START_DEADLINE_S",
    "BecameIdle",
    "ClockReading",
    "Command",
    "CommandKind",
    "ConnectionArrived",
    "ContainerCreated",
    "ContainerExited",
    "ContainerGone",
    "ContainerStarted",
    "ContainerStopped",
    "DesiredStateChanged",
    "HealthObserved",
    "HookFailed",
    "HostShuttingDown",
    "ImageReady",
    "ImageSourceChanged",
    "PreviousContainerStopped",
    "RestartReviewed",
    "RestartRules",
    "StartDeadlineExceeded",
    "StepFailed",
    "StepRejected",
    "StopCause",
    "TaskEvent",
    "TaskState",
    "WaitElapsed",
    "apply_event",
    "build_attempt_report",
    "format_exit_reason",
    "next_command",
    "predict_restart_delay_s",
    "would_restart_at_once_on_any_exit",
]

START_DEADLINE_S: Final = 120.0  # from CREATING to RUNNING; pulling the image is not counted
PULL_TRIES_MAX: Final = 5  # tries to pull in one attempt while the registry is unreachable
RETRY_BACKOFF: Final = Backoff(first_s=0.5, max_s=30.0)  # between two tries of one step
REASON_LENGTH_MAX: Final = 500  # characters

_Attempt: TypeAlias = AttemptState
_END_CAUSE_BY_STOP_CAUSE: Final[Mapping[StopCause | None, EndCause]] = {
    StopCause.MACHINE: EndCause.INTERRUPTION,
    StopCause.DEADLINE: EndCause.OUTAGE,  # it has waited for a port, disk space or a lease
}


# ---- events --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ClockReading:
    """The current time: `monotonic_s` for decisions, `unix_s` (wall clock) for display."""

    monotonic_s: float
    unix_s: float


@dataclass(frozen=True, slots=True)
class DesiredStateChanged:
    """Whether the assignment wants the task to run; once it was False, it stays False."""

    is_wanted: bool


@dataclass(frozen=True, slots=True)
class WaitElapsed:
    """The wait of PENDING, or the pause before the next attempt, is over."""


@dataclass(frozen=True, slots=True)
class ImageReady:
    """The image is on the node."""

    image_digest: str


@dataclass(frozen=True, slots=True)
class ContainerCreated:
    """The container exists; its addresses are allocated.

    Attributes:
        address: Its IPv4 address; empty without one.
        address6: Its IPv6 address; empty without one.
        warning: Settings that the node does not support; empty: none.
    """

    container_id: str
    address: str = ""
    address6: str = ""
    warning: str = ""


@dataclass(frozen=True, slots=True)
class ContainerStarted:
    """The container was started, and its post_start hooks ran."""

    started_unix_s: float
    health: Health = Health.NONE
    check_failure: str = ""
    warning: str = ""


@dataclass(frozen=True, slots=True)
class HookFailed:
    """A post_start hook failed."""

    reason: str


@dataclass(frozen=True, slots=True)
class ContainerExited:
    """The container exited without being told to stop.

    Attributes:
        exit_code: Exit status; None if unknown.
        oom_killed: The kernel's OOM killer killed it.
        error: Docker's error message.
        is_reboot: It exited because the host went down, which does not count as a failure.
        detail: Further explanation, such as the log tail.
        report_delay_s: Seconds between the exit and this event, spent finding the cause.
        has_lease_expired: It is a singleton that was killed because its lease expired, which does
            not count as a failure either.
        is_fenced: It was stopped because a volume's write lease expired; not a failure either.
        is_over_limit: A kill for memory was due to its own limit, rather than to a full node.
        is_engine_restart: A restart of the Docker Engine ended it; not a failure either.
    """

    exit_code: int | None
    oom_killed: bool = False
    error: str = ""
    is_reboot: bool = False
    detail: str = ""
    report_delay_s: float = 0.0
    has_lease_expired: bool = False
    is_fenced: bool = False
    is_over_limit: bool = False
    is_engine_restart: bool = False

    @property
    def is_interruption(self) -> bool:
        """Whether the node ended a program that would have gone on."""
        return self.is_reboot or self.is_engine_restart or self.has_lease_expired or self.is_fenced


@dataclass(frozen=True, slots=True)
class ContainerGone:
    """The container does not exist any more, and dray did not remove it."""

    is_reboot: bool = False


@dataclass(frozen=True, slots=True)
class HealthObserved:
    """The result of its health check, and how it failed."""

    health: Health
    check_failure: str = ""


@dataclass(frozen=True, slots=True)
class RestartReviewed:
    """The restart of an unhealthy container is decided again; see `decide_unhealthy_stop`."""

    slots_ahead: tuple[str, ...] | None = None


@dataclass(frozen=True, slots=True)
class PreviousContainerStopped:
    """The container of an earlier attempt ran again, and was stopped."""

    decision: Stop


@dataclass(frozen=True, slots=True)
class ContainerStopped:
    """The container was stopped, or did not exist; `hook_failure`: how a pre_stop hook failed."""

    hook_failure: str = ""


@dataclass(frozen=True, slots=True)
class BecameIdle:
    """The container has had no connections for a while, and may be scaled to zero."""


@dataclass(frozen=True, slots=True)
class ConnectionArrived:
    """A client is connecting to a task that was scaled to zero."""


@dataclass(frozen=True, slots=True)
class HostShuttingDown:
    """The host is about to reboot or power off."""


@dataclass(frozen=True, slots=True)
class ImageSourceChanged:
    """The task has a new login for its registry, or its image was pinned."""


@dataclass(frozen=True, slots=True)
class StepRejected:
    """The engine, the network or a volume refused this attempt."""

    refused: Refused


@dataclass(frozen=True, slots=True)
class StepFailed:
    """The step could not be executed (Docker unreachable …), through no fault of the task.

    Attributes:
        reason: Why, for users.
        retry_delay_s: Until it is repeated; None: exponential back-off.
    """

    reason: str
    retry_delay_s: float | None = None


@dataclass(frozen=True, slots=True)
class StartDeadlineExceeded:
    """Starting took too long."""


TaskEvent: TypeAlias = (
    DesiredStateChanged
    | WaitElapsed
    | ImageReady
    | ImageSourceChanged
    | ContainerCreated
    | ContainerStarted
    | HookFailed
    | ContainerExited
    | ContainerGone
    | HealthObserved
    | RestartReviewed
    | PreviousContainerStopped
    | ContainerStopped
    | BecameIdle
    | ConnectionArrived
    | HostShuttingDown
    | StepRejected
    | StepFailed
    | StartDeadlineExceeded
)


# ---- state ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class TaskState:
    """The state of one task: its newest attempt, and the history that restarts depend on.

    Attributes:
        is_wanted: False once it was told to stop; never True again.
        attempt: Number of the container run, from 1.
        stop_cause: Why it is STOPPING; None otherwise.
        health: Result of its health check.
        container_id: Docker's id; empty while there is no container.
        address: IPv4 address; empty without one.
        address6: IPv6 address; empty without one.
        exit_code: Exit status, once it ended by itself.
        reason: Why it is in this state, for users; may be empty.
        since_unix_s: When it entered the state.
        started_unix_s: When the container started; 0 before that.
        image_digest: What the image was resolved to.
        ends_unix_s: When attempts ended by themselves, oldest first; those that the restart policy
            still counts.
        failures: Consecutive attempts that did not run well.
        tries: Failed tries of the current step.
        wait_until_at_s: No step before this time, on the monotonic clock.
        next_attempt_unix_s: When the next attempt is due; 0: none is.
        deadline_at_s: When starting has taken too long, monotonic; None: no limit now.
        remark: A warning, such as settings that the node does not support; empty: none.
        restarts_total: How often a container ended by itself or lost a lease, and was restarted.
        oom_kills_total: How often a container exited after the kernel had killed for memory.
        short_runs_s: Run times of the last containers that exited early; see `crash_loops`.
        service_revision: Its revision, which its logs need once it is unassigned; 0: unknown.
        interruption: Why dray or a reboot ended the previous attempt; empty: it ended by itself.
        ports: Whether its container listens where its clients need it.
    """

    task_id: TaskId
    slot: SlotKey
    is_wanted: bool = True
    attempt: int = 1
    state: AttemptState = AttemptState.PENDING
    stop_cause: StopCause | None = None
    health: Health = Health.NONE
    container_id: str = ""
    address: str = ""
    address6: str = ""
    exit_code: int | None = None
    reason: str = ""
    since_unix_s: float = 0.0
    started_unix_s: float = 0.0
    image_digest: str = ""
    ends_unix_s: tuple[float, ...] = ()
    failures: int = 0
    tries: int = 0
    wait_until_at_s: float = 0.0
    next_attempt_unix_s: float = 0.0
    deadline_at_s: float | None = None
    remark: str = ""
    restarts_total: int = 0
    oom_kills_total: int = 0
    short_runs_s: tuple[float, ...] = ()
    service_revision: int = 0
    interruption: str = ""
    ports: PortCheck = NO_CHECK

    @property
    def has_attempt_ended(self) -> bool:
        """Whether the newest attempt is over."""
        return self.state in TERMINAL_ATTEMPT_STATES

    @property
    def is_finished(self) -> bool:
        """Whether the attempt is over and no other one follows."""
        return self.has_attempt_ended and self.next_attempt_unix_s == 0.0

    @property
    def is_scaled_to_zero(self) -> bool:
        """Whether the next attempt starts with the next connection."""
        is_far = self.next_attempt_unix_s >= ASLEEP_UNTIL_UNIX_S
        return self.state is AttemptState.COMPLETED and is_far

    @property
    def stop_decision(self) -> Stop:
        """The decision for which it is STOPPING."""
        return Stop(self.stop_cause or StopCause.ORDERED, self.reason)

    @property
    def version(self) -> tuple[int, AttemptState]:
        """(attempt, state), which never decreases."""
        return (self.attempt, self.state)


# ---- commands ------------------------------------------------------------------------------------


class CommandKind(enum.Enum):
    """What a task's runner does next."""

    WAIT = 1
    """Until `WaitElapsed`: for the leader, dependencies, or the time `not_before_at_s`."""
    PULL = 2
    CREATE = 3
    START = 4
    WAIT_FOR_EXIT = 5
    """Wait for the container's end."""
    STOP = 6
    """Withdraw the endpoint, drain connections, signal, kill."""
    NONE = 7
    """Nothing: the task is over."""


@dataclass(frozen=True, slots=True)
class Command:
    """One step of one task.

    Attributes:
        kind: What to do.
        not_before_at_s: Not before this time, monotonic.
        deadline_at_s: Give up at this time, monotonic; None: no limit.
    """

    kind: CommandKind
    not_before_at_s: float = 0.0
    deadline_at_s: float | None = None


_SCALED_TO_ZERO_REASON: Final = "scaled to zero until a client connects"
_COMMAND_BY_STATE: Final[Mapping[AttemptState, CommandKind]] = MappingProxyType(
    {
        _Attempt.PENDING: CommandKind.WAIT,
        _Attempt.PULLING: CommandKind.PULL,
        _Attempt.CREATING: CommandKind.CREATE,
        _Attempt.STARTING: CommandKind.START,
        _Attempt.RUNNING: CommandKind.WAIT_FOR_EXIT,
        _Attempt.STOPPING: CommandKind.STOP,
        _Attempt.COMPLETED: CommandKind.NONE,
        _Attempt.FAILED: CommandKind.NONE,
        _Attempt.REJECTED: CommandKind.NONE,
        _Attempt.STOPPED: CommandKind.NONE,
    }
)


def next_command(state: TaskState) -> Command:
    """Return the command for a state."""
    kind = _COMMAND_BY_STATE[state.state]
    if kind is CommandKind.NONE and state.next_attempt_unix_s:
        kind = CommandKind.WAIT
    return Command(kind, state.wait_until_at_s, state.deadline_at_s)


# ---- transitions ---------------------------------------------------------------------------------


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


def would_restart_at_once_on_any_exit(
    state: TaskState, rules: RestartRules, now: ClockReading
) -> bool:
    """Return whether the next attempt starts as soon as the container ends, however it does."""
    return all(
        predict_restart_delay_s(state, ContainerExited(code), rules, now) == 0.0 for code in (0, 1)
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
    return replace(
        _enter_state(state, _Attempt.STARTING, now, event.warning),
        remark=event.warning,
        container_id=event.container_id,
        address=event.address,
        address6=event.address6,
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
        ports=FIRST_CHECK if rules.may_need_ports and event.health is Health.NONE else NO_CHECK,
        deadline_at_s=None,
    )
    if event.health is Health.UNHEALTHY:  # while its post_start hooks ran
        return _handle_unhealthy(running, event.check_failure, rules, now)
    return running


def _on_stop_requested_before_create(
    state: TaskState, event: TaskEvent, _rules: RestartRules, now: ClockReading
) -> TaskState:
    """Stop an attempt that has no container yet."""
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
    updated = replace(state, health=event.health)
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
    decision = decide_unhealthy_stop(rules, check_failure, slots_ahead)
    if not isinstance(decision, Keep):
        return _enter_stopping(state, decision, now)
    reason = decision.reason[:REASON_LENGTH_MAX]
    return state if reason == state.reason else replace(state, reason=reason)


def _on_previous_container_stopped(
    state: TaskState, event: TaskEvent, _rules: RestartRules, _now: ClockReading
) -> TaskState:
    assert isinstance(event, PreviousContainerStopped)
    return replace(state, interruption=event.decision.reason)


def _on_exited(
    state: TaskState, event: TaskEvent, rules: RestartRules, now: ClockReading
) -> TaskState:
    """End an attempt whose container ended by itself."""
    assert isinstance(event, ContainerExited)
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


def format_exit_reason(event: ContainerExited) -> str:
    """Return why a container exited, for users; empty if there is nothing to report."""
    reason = _describe_exit(event)
    full_reason = f"{reason}: {event.detail}" if event.detail else reason
    return full_reason[:REASON_LENGTH_MAX]


def _describe_exit(event: ContainerExited) -> str:
    if event.is_reboot:
        return REASON_BY_CAUSE[StopCause.MACHINE]
    if event.has_lease_expired:
        return REASON_BY_CAUSE[StopCause.LEASE_EXPIRED]
    if event.is_fenced:
        return REASON_BY_CAUSE[StopCause.FENCED]
    if event.is_engine_restart:
        return "the Docker Engine was restarted without live-restore"
    if event.oom_killed and event.is_over_limit:
        return "it was killed: out of memory, over its limit (raise that, or reduce its memory use)"
    if event.oom_killed:
        return "it was killed: out of memory, the node was full"
    if event.error:
        return event.error
    if event.exit_code is None:
        return "it exited with an unknown exit code"
    if event.exit_code == KILLED_EXIT_CODE:  # Docker does not always see that it was for memory
        return "it failed with exit code 137 (signal 9): it was killed, or ran out of memory"
    if event.exit_code > SIGNAL_EXIT_CODE_BASE:
        number = event.exit_code - SIGNAL_EXIT_CODE_BASE
        return f"it failed with exit code {event.exit_code} (signal {number})"
    return "" if event.exit_code == 0 else f"it failed with exit code {event.exit_code}"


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
    if state.stop_cause is StopCause.IDLE and state.is_wanted:
        return _enter_scaled_to_zero(state, now)
    if state.stop_cause in (StopCause.ORDERED, None) or not state.is_wanted:
        stopped = _enter_state(state, _Attempt.STOPPED, now, event.hook_failure)
        return replace(stopped, deadline_at_s=None)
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
    failures = 0 if is_interrupted or has_run_stably(rules.restart, ran_s) else state.failures + 1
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
    )
    if not state.is_wanted:
        return ended
    decision = decide_restart(
        rules.restart,
        to,
        is_job=rules.is_job,
        failures=failures,
        exit_count=len(exit_times),
        is_transient=cause.is_transient,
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


def _begin_next_attempt(
    state: TaskState, event: TaskEvent, _rules: RestartRules, now: ClockReading
) -> TaskState:
    """Begin the next attempt, if one is due."""
    assert isinstance(event, WaitElapsed)
    if not state.next_attempt_unix_s or not state.is_wanted:
        return state
    return TaskState(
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
        (_Attempt.CREATING, StepRejected): _on_step_refused,
        (_Attempt.CREATING, StepFailed): _on_step_failed,
        (_Attempt.CREATING, StartDeadlineExceeded): _on_start_deadline,
        (_Attempt.CREATING, DesiredStateChanged): _on_stop_requested,
        (_Attempt.CREATING, HostShuttingDown): _on_host_shutdown,
        (_Attempt.STARTING, ContainerStarted): _on_started,
        (_Attempt.STARTING, HookFailed): _on_hook_failed,
        (_Attempt.STARTING, HealthObserved): _on_health_observed,
        (_Attempt.STARTING, PreviousContainerStopped): _on_previous_container_stopped,
        (_Attempt.STARTING, ContainerExited): _on_exited,
        (_Attempt.STARTING, ContainerGone): _on_container_gone,
        (_Attempt.STARTING, StepRejected): _on_step_refused,
        (_Attempt.STARTING, StepFailed): _on_step_failed,
        (_Attempt.STARTING, StartDeadlineExceeded): _on_start_deadline,
        (_Attempt.STARTING, DesiredStateChanged): _on_stop_requested,
        (_Attempt.STARTING, HostShuttingDown): _on_host_shutdown,
        (_Attempt.RUNNING, HealthObserved): _on_health_observed,
        (_Attempt.RUNNING, RestartReviewed): _on_restart_reviewed,
        (_Attempt.RUNNING, PreviousContainerStopped): _on_previous_container_stopped,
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
        (_Attempt.REJECTED, ImageSourceChanged): _retry_pull,
    }
)
"""The transition for each pair of state and event; all other pairs change nothing."""


def build_attempt_report(state: TaskState) -> AttemptReport:
    """Return a task's report to the leader."""
    ports = state.ports if state.state is _Attempt.RUNNING else NO_CHECK
    return AttemptReport(
        task_id=state.task_id,
        attempt=state.attempt,
        state=state.state,
        health=ports.apply_to_report(state.health),
        ports=ports.report,
        container_id=state.container_id,
        address=state.address,
        address6=state.address6,
        exit_code=state.exit_code,
        reason=ports.reason or state.reason,
        since_unix_s=state.since_unix_s,
        started_unix_s=state.started_unix_s,
        # An update must also see the failed starts that no restart policy counts.
        restarts=max(len(state.ends_unix_s), min(state.failures, EXIT_HISTORY_MAX)),
        next_attempt_unix_s=state.next_attempt_unix_s,
        image_digest=state.image_digest,
        restarts_total=state.restarts_total,
        short_runs_s=state.short_runs_s,
        interruption=state.interruption,
    )
