"""Applies a service's restart policy: whether an exited task restarts, and after which backoff.

A container that ran long enough is restarted immediately. The delay doubles with each consecutive
short run, so that a crash loop costs the host little. The module is pure.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final, assert_never

from dray.model import AttemptState, RestartCondition, RestartPolicy
from dray.node.agent.core.stop_gate import RestartRules
from dray.node.runtime.interface import RefusalKind, Refused
from dray.utils.backoff import Backoff

RESTART_DELAY_MAX_S: Final = 60.0  # Docker's own cap; a longer delay of the policy is kept
RESTART_DELAY_MIN_S: Final = 0.1  # Docker's own initial delay
STABLE_AFTER_S: Final = 10.0  # Docker's own measure of a successful start
EXIT_HISTORY_MAX: Final = 200  # of one task; a policy's limit of attempts is below
_BACKOFF_DOUBLINGS_MAX: Final = 16
# Only another revision can remedy these.
_PROGRAM_REFUSALS: Final = (
    RefusalKind.COMMAND_NOT_FOUND,
    RefusalKind.COMMAND_NOT_EXECUTABLE,
    RefusalKind.WRONG_PLATFORM,
    RefusalKind.INVALID,
)


class EndCause(enum.Enum):
    """What has ended an attempt, as far as its restart policy is concerned."""

    PROGRAM = 1
    """Its exit, its health check, its hook, or its own configuration."""
    SURROUNDINGS = 2
    """Something on the node that may last, such as a missing mount or too little memory."""
    OUTAGE = 3
    """Something that is expected to pass, such as an unreachable registry or a full disk."""
    INTERRUPTION = 4
    """A reboot, an engine restart or a lost lease. The next attempt needs no back-off."""

    @property
    def is_transient(self) -> bool:
        """Whether a service is restarted even without a restart policy."""
        return self in (EndCause.OUTAGE, EndCause.INTERRUPTION)

    def is_counted(self, *, is_job: bool) -> bool:
        """Return whether it uses up an attempt. A job must come to an end if its cause may last."""
        return self is EndCause.PROGRAM or (is_job and self is EndCause.SURROUNDINGS)


@dataclass(frozen=True, slots=True)
class RestartAfterDelay:
    """A new attempt starts after `delay_s`."""

    delay_s: float


@dataclass(frozen=True, slots=True)
class NoRestart:
    """No further attempt follows; `reason` is empty after an exit that the policy expects."""

    reason: str = ""


def classify_refusal(refused: Refused, rules: RestartRules, attempt: int) -> EndCause:
    """Return why an attempt was refused. What is missing from the start may be a typing error."""
    if refused.retryable or refused.kind is RefusalKind.IMAGE_DENIED:  # a login can be renewed
        return EndCause.OUTAGE
    if refused.kind in _PROGRAM_REFUSALS:
        return EndCause.PROGRAM
    is_image_lost = rules.has_known_image and refused.kind is RefusalKind.IMAGE_NOT_FOUND
    has_existed = is_image_lost or attempt > 1
    return EndCause.OUTAGE if has_existed and not rules.is_job else EndCause.SURROUNDINGS


def decide_restart(
    policy: RestartPolicy,
    state: AttemptState,
    *,
    is_job: bool,
    failures: int,
    exit_count: int,
    is_transient: bool = False,
) -> RestartAfterDelay | NoRestart:
    """Decide what follows an attempt that has ended.

    Args:
        state: COMPLETED, FAILED or REJECTED.
        is_job: A job that succeeds is done, whatever the policy says.
        failures: Consecutive short runs, including this one; 0 if this one ran long enough.
        exit_count: Exits within the policy's window, including this one.
        is_transient: The cause is transient, such as a host reboot or a registry outage. A service
            is then restarted even without a restart policy.
    """
    assert state in (AttemptState.COMPLETED, AttemptState.FAILED, AttemptState.REJECTED), state
    is_success = state is AttemptState.COMPLETED
    if is_job and is_success:
        return NoRestart()
    match policy.condition:
        case RestartCondition.NONE if is_job or not is_transient:
            return NoRestart("" if is_success else "its restart policy is `no`")
        case RestartCondition.ON_FAILURE if is_success:
            return NoRestart()
        case (
            RestartCondition.NONE
            | RestartCondition.ON_FAILURE
            | RestartCondition.ANY
            | RestartCondition.UNLESS_STOPPED
        ):
            pass
        case _:
            assert_never(policy.condition)
    if policy.attempts_max is not None and exit_count > min(
        policy.attempts_max, EXIT_HISTORY_MAX - 1
    ):
        within = f" within {policy.window_s:g} s" if policy.window_s > 0 else ""
        count = "once" if policy.attempts_max == 1 else f"{policy.attempts_max} times"
        return NoRestart(f"it was restarted {count}{within}, the limit of its restart policy")
    return RestartAfterDelay(_compute_backoff_s(policy, state, failures))


def _compute_backoff_s(policy: RestartPolicy, state: AttemptState, failures: int) -> float:
    """Return the backoff before the next attempt, which grows up to the policy's delay.

    It starts at that delay if each attempt has a cost: attempts are limited and must outlast
    whatever the service waits for, or each one sends a request to a registry.
    """
    if not failures:
        return 0.0
    first_s = RESTART_DELAY_MIN_S
    max_s = max(policy.delay_s or RestartPolicy().delay_s, RESTART_DELAY_MIN_S)
    if policy.attempts_max is not None or state is AttemptState.REJECTED:
        first_s = max(policy.delay_s, RESTART_DELAY_MIN_S)
        max_s = max(policy.delay_s, RESTART_DELAY_MAX_S)
    return Backoff(first_s, max_s).step_s(min(failures, _BACKOFF_DOUBLINGS_MAX + 1))


def has_run_stably(policy: RestartPolicy, ran_s: float) -> bool:
    """Return whether a container that ran this long counts as successfully started."""
    return ran_s >= max(policy.window_s, STABLE_AFTER_S)


def exits_in_window(
    policy: RestartPolicy, ends_unix_s: tuple[float, ...], now_unix_s: float
) -> tuple[float, ...]:
    """Return the exit times that still count, oldest first, at most `EXIT_HISTORY_MAX`."""
    if policy.window_s > 0:
        ends_unix_s = tuple(at for at in ends_unix_s if at > now_unix_s - policy.window_s)
    return ends_unix_s[-EXIT_HISTORY_MAX:]
