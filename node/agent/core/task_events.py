"""Defines the events that change the state of a task, and describes exits for users."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, TypeAlias

from dray.cluster.quotes import add_quote
from dray.model import (
    Health,
)
from dray.node.agent.core.stop_gate import (
    REASON_BY_CAUSE,
    StopCause,
)
from dray.node.runtime.core.exits import KILLED_EXIT_CODE, SIGNAL_EXIT_CODE_BASE
from dray.node.runtime.interface import Refused

REASON_LENGTH_MAX: Final = 500  # characters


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
        last_started_unix_s: When it started last; 0: it is new.
    """

    container_id: str
    address: str = ""
    address6: str = ""
    warning: str = ""
    last_started_unix_s: float = 0.0


@dataclass(frozen=True, slots=True)
class ContainerDiscarded:
    """The last attempt's container cannot start again; `reason` is empty if no user need know."""

    reason: str = ""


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
class StartedByUser:
    """`docker start` has started the container of a task that had ended."""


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
        is_namespace_lost: It was killed with the PID namespace that it shares; nor is that one.
        is_stopped_by_user: `docker stop` or `docker kill` has ended it.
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
    is_namespace_lost: bool = False
    is_stopped_by_user: bool = False

    @property
    def is_interruption(self) -> bool:
        """Whether the node ended a program that would have gone on."""
        is_by_lease = self.has_lease_expired or self.is_fenced
        return self.is_reboot or self.is_engine_restart or self.is_namespace_lost or is_by_lease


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
class NamespaceReplaced:
    """A container whose namespace this one shares has been restarted or replaced."""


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
    | ContainerDiscarded
    | ContainerStarted
    | HookFailed
    | StartedByUser
    | ContainerExited
    | ContainerGone
    | HealthObserved
    | RestartReviewed
    | NamespaceReplaced
    | ContainerStopped
    | BecameIdle
    | ConnectionArrived
    | HostShuttingDown
    | StepRejected
    | StepFailed
    | StartDeadlineExceeded
)


def format_exit_reason(event: ContainerExited) -> str:
    """Return why a container exited, for users; empty if there is nothing to report."""
    return add_quote(_describe_exit(event), event.detail)[:REASON_LENGTH_MAX]


def _describe_exit(event: ContainerExited) -> str:
    if event.is_stopped_by_user:
        hint = "`docker start` or `dray start` starts it"
        return f"it was stopped with `docker stop` or `kill`; {hint}"
    if event.is_reboot:
        return REASON_BY_CAUSE[StopCause.MACHINE]
    if event.has_lease_expired:
        return REASON_BY_CAUSE[StopCause.LEASE_EXPIRED]
    if event.is_fenced:
        return REASON_BY_CAUSE[StopCause.FENCED]
    if event.is_engine_restart:
        return "the Docker Engine was restarted without live-restore"
    if event.is_namespace_lost:
        return "it was killed, as happens when the container whose PID namespace it shares ends"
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
