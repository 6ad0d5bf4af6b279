"""Defines the state of a task, and derives its next command and its report from it."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final

from dray.model import (
    ASLEEP_UNTIL_UNIX_S,
    TERMINAL_ATTEMPT_STATES,
    AttemptReport,
    AttemptState,
    Health,
    SlotKey,
)
from dray.names import TaskId
from dray.node.agent.core.port_check import NO_CHECK, PortCheck
from dray.node.agent.core.restarts import (
    EXIT_HISTORY_MAX,
)
from dray.node.agent.core.stop_gate import (
    Stop,
    StopCause,
)


@dataclass(frozen=True, slots=True)
class TaskState:
    """The state of one task: its newest attempt, and the history that restarts depend on.

    Attributes:
        is_wanted: False once it was told to stop, until it is resumed.
        attempt: Number of the container run, from 1.
        stop_cause: Why it is STOPPING; None otherwise.
        health: Result of its health check.
        container_id: Docker's id; empty while there is no container. An attempt that is to start
            the container of the last one has it from its beginning.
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
        number_offset: What `container_number` differs by from `attempt`.
        earlier_start_unix_s: When its container had last started before this attempt; 0: never.
        log_starts_unix_s: Where the previous and the latest run begin in its container's log.
        has_run_well: Its container has had a run that went well, and that has ended.
        was_healthy: Its health check had passed before its current result.
        is_kept: It is not assigned, and its stopped container waits for it to be assigned again.
        is_stopped_by_user: `docker stop` has ended it, so its restart policy does not apply.
        is_started_by_user: `docker start` has started its container, so no step does that again.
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
    number_offset: int = 0
    earlier_start_unix_s: float = 0.0
    log_starts_unix_s: tuple[float, float] = (0.0, 0.0)
    has_run_well: bool = False
    was_healthy: bool = False
    is_kept: bool = False
    is_stopped_by_user: bool = False
    is_started_by_user: bool = False

    @property
    def container_number(self) -> int:
        """The number in its container's name and labels. It only grows, by one per container."""
        return self.attempt + self.number_offset

    @property
    def has_been_healthy(self) -> bool:
        """Whether its health check has ever passed, in this attempt or an earlier one."""
        return self.was_healthy or self.health is Health.HEALTHY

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
        """(attempt, state), which never decreases while the task is assigned."""
        return (self.attempt, self.state)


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


_COMMAND_BY_STATE: Final[Mapping[AttemptState, CommandKind]] = MappingProxyType(
    {
        AttemptState.PENDING: CommandKind.WAIT,
        AttemptState.PULLING: CommandKind.PULL,
        AttemptState.CREATING: CommandKind.CREATE,
        AttemptState.STARTING: CommandKind.START,
        AttemptState.RUNNING: CommandKind.WAIT_FOR_EXIT,
        AttemptState.STOPPING: CommandKind.STOP,
        AttemptState.COMPLETED: CommandKind.NONE,
        AttemptState.FAILED: CommandKind.NONE,
        AttemptState.REJECTED: CommandKind.NONE,
        AttemptState.STOPPED: CommandKind.NONE,
    }
)


def next_command(state: TaskState) -> Command:
    """Return the command for a state."""
    kind = _COMMAND_BY_STATE[state.state]
    if kind is CommandKind.NONE and state.next_attempt_unix_s:
        kind = CommandKind.WAIT
    return Command(kind, state.wait_until_at_s, state.deadline_at_s)


def build_attempt_report(state: TaskState) -> AttemptReport:
    """Return a task's report to the leader."""
    ports = state.ports if state.state is AttemptState.RUNNING else NO_CHECK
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
        # Nothing else gives a stopped task a reason.
        has_hook_failed=state.state is AttemptState.STOPPED and bool(state.reason),
        container_number=state.container_number if state.number_offset else 0,
        has_run_well=state.has_run_well,
        is_stopped_by_user=state.is_stopped_by_user and state.state is AttemptState.FAILED,
    )
