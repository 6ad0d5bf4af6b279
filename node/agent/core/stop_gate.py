"""Decides whether the node stops a container, and names the reason. Every stop passes here.

It is the node's counterpart of the scheduler's stop gate. The reason becomes that of the task's
attempt, which the leader turns into an event and shows in `dray ps -a` and `dray explain`.

Two stops can wait: one for a failed health check, since the container may recover, and an ordered
one whose successor may have been lost since. The guard of singletons and the fence of volumes kill
without the daemon, which names their reasons afterwards.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from dray.cluster.quotes import add_quote
from dray.model import (
    FactView,
    MemberState,
    RestartCondition,
    RestartPolicy,
    TaskAssignment,
    UnhealthyAction,
)
from dray.node.core.usable_endpoints import EndpointStatus, classify_endpoint

AWAITS_SUCCESSOR_REASON: Final = (
    "it keeps running until a successor serves; to stop it now, use `dray stop`"
)
_KEPT_PREFIX: Final = "; it keeps running"
_CHECK_FAILURE_LENGTH_MAX: Final = 300  # characters; leaves room in a reason for why it is kept
_NAMED_SLOTS_MAX: Final = 3


@dataclass(frozen=True, slots=True)
class RestartRules:
    """What the state machine needs from the task's service revision.

    Attributes:
        has_known_image: Its image was pinned or built, so a failure to find it is no typing error.
    """

    restart: RestartPolicy
    is_job: bool = False
    has_data: bool = False
    on_unhealthy: UnhealthyAction | None = None
    may_need_ports: bool = False
    has_known_image: bool = False
    keeps_container: bool = False


class StopCause(enum.Enum):
    """Why a container is being stopped."""

    ORDERED = 1
    """By the leader, which records the reason."""
    UNHEALTHY = 2
    DEADLINE = 3
    """It did not start in time."""
    HOOK_FAILED = 4
    """A post_start hook failed."""
    MACHINE = 5
    """The host is shutting down; the task starts again after the boot."""
    IDLE = 6
    """It has no connections; the task starts again with the next one."""
    NAMESPACE = 12
    """The namespace that it shares is no longer that of its owner; the task starts again."""
    # A task is never STOPPING for the following, so they are never stored.
    REJECTED = 7
    """A step of its attempt was refused."""
    LEASE_EXPIRED = 8
    FENCED = 9
    KEPT = 10
    """Its task is stopped, and a user has started it with Docker."""
    DETACHED = 11
    """The client of an attached run went away before the end of its input."""
    SUPERSEDED = 13
    """A user has started it with Docker, and its successor may write to the same files."""

    @property
    def is_graceful(self) -> bool:
        """Whether this is a graceful stop: connections drain and pre_stop hooks run."""
        return self in (StopCause.ORDERED, StopCause.MACHINE, StopCause.IDLE, StopCause.NAMESPACE)

    @property
    def is_immediate(self) -> bool:
        """Whether there is no grace period, because the container could damage data."""
        return self in (StopCause.FENCED, StopCause.DETACHED, StopCause.SUPERSEDED)


REASON_BY_CAUSE: Final[Mapping[StopCause, str]] = {
    StopCause.ORDERED: "",
    StopCause.UNHEALTHY: "its health check failed",
    StopCause.DEADLINE: "it did not start in time",
    StopCause.HOOK_FAILED: "a post_start hook failed",
    StopCause.MACHINE: "the node was rebooted",
    StopCause.IDLE: "it has no connections",
    StopCause.REJECTED: "its start was refused",
    StopCause.LEASE_EXPIRED: "its singleton lease expired: the leader was unreachable for too long",
    StopCause.FENCED: (
        "it was stopped because the write lease of its volume expired: "
        "the witnesses did not respond"
    ),
    StopCause.NAMESPACE: "the container whose namespace it shares was restarted or replaced",
    StopCause.KEPT: "its service is stopped",
    StopCause.SUPERSEDED: "its task has ended",
    StopCause.DETACHED: "its client went away before the end of the input",
}


@dataclass(frozen=True, slots=True)
class Stop:
    """The decision to stop a container, with the reason for users."""

    cause: StopCause
    reason: str


@dataclass(frozen=True, slots=True)
class Keep:
    """The decision to let an unhealthy container run; with `needs_turn`, only until its turn."""

    reason: str
    needs_turn: bool = False


def decide_stop(cause: StopCause, reason: str = "") -> Stop:
    """Decide a stop that nothing may delay; `reason` replaces the general one of its cause."""
    assert cause is not StopCause.UNHEALTHY, "see `decide_unhealthy_stop`"
    return Stop(cause, reason or REASON_BY_CAUSE[cause])


def may_have_lost_successor(task: TaskAssignment, view: FactView, *, has_stalled: bool) -> bool:
    """Return whether the leader must confirm a stop that relies on a successor.

    The order is old if this node was cut off or has stalled; after a stall, so is its view. While
    every node is alive, a missing endpoint only means that gossip is slower than the leader.
    """
    if not task.needs_successor:
        return False
    if has_stalled:
        return True
    if all(member.state in (MemberState.ALIVE, MemberState.LEFT) for member in view.members()):
        return False
    return not any(
        other.endpoint.slot == task.slot
        and other.endpoint.task_id != task.task_id
        and classify_endpoint(other)[0] is EndpointStatus.READY
        for other in view.endpoints(task.slot.service_key)
    )


def decide_unhealthy_stop(
    rules: RestartRules,
    check_failure: str,
    slots_ahead: Sequence[str] | None = None,
    *,
    was_healthy: bool,
) -> Stop | Keep:
    """Decide whether an unhealthy container is stopped now.

    Args:
        check_failure: How its check failed; may be empty.
        slots_ahead: The replicas whose restarts come first; empty: it is its turn; None: unknown.
        was_healthy: The task's check has passed before.
    """
    failure = check_failure[:_CHECK_FAILURE_LENGTH_MAX]
    reason, action = add_quote(REASON_BY_CAUSE[StopCause.UNHEALTHY], failure), rules.on_unhealthy
    would_end = rules.restart.condition is RestartCondition.NONE and not rules.is_job
    if action is UnhealthyAction.KEEP or would_end:
        return Keep(reason)
    if action is None and not was_healthy:
        # The check itself may be broken, as without `curl` in the image; no restart would fix that.
        return Keep(f"{reason}{_KEPT_PREFIX} because the check has never passed")
    if action is UnhealthyAction.RESTART_AT_ONCE or rules.is_job:
        return Stop(StopCause.UNHEALTHY, reason)
    if action is None and rules.has_data:
        # A database under load fails slow checks while it accepts writes; recovery takes longer.
        return Keep(
            f"{reason}{_KEPT_PREFIX} because it has data; "
            "use `dray restart`, or set x-dray.on_unhealthy"
        )
    if slots_ahead is None:
        return Keep(reason, needs_turn=True)
    if slots_ahead:
        names = ", ".join(slots_ahead[:_NAMED_SLOTS_MAX])
        return Keep(
            f"{reason}{_KEPT_PREFIX} until after the restart of {names}; "
            "to restart more at a time, raise x-dray.unavailable_max",
            needs_turn=True,
        )
    return Stop(StopCause.UNHEALTHY, reason)


def parse_check_failure(reason: str) -> str:
    """Return how a check failed, given a reason from `decide_unhealthy_stop`; else empty."""
    summary, _, check_failure = reason.partition(_KEPT_PREFIX)[0].partition(": ")
    return check_failure if summary == REASON_BY_CAUSE[StopCause.UNHEALTHY] else ""
