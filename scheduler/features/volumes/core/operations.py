"""Defines the operations on volumes: their steps, what conflicts, and which step comes next.

A volume has one operation at a time, stored in its pin. Every step may be repeated, and the commit
that records its result also stores the next step. So any leader can continue any operation.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.errors import DeadlineExceeded, DrayError, ErrorCode, FailedPrecondition, Unavailable
from dray.scheduler.planning.reconcile.data.copies import volume_display_name
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.scheduler.store.core.volume_records import (
    OperationError,
    VolumeOperation,
    VolumeReplication,
)
from dray.units import format_size
from dray.views import TransferProgress


class Kind(enum.StrEnum):
    """What an operation does. The values are stored."""

    MOVE = "move"  # of replicated volumes, while their services run
    TRANSFER = "transfer"  # the move of a plain volume
    CONVERT = "conversion"
    FAILOVER = "failover"
    RECOVER = "recovery"  # a failover that a user has asked for
    REVERT = "revert"
    RESTORE = "restore"
    UPLOAD = "file restore"
    FORK = "fork"
    BACKUP = "backup"
    VERIFY = "verification"


class Step(enum.StrEnum):
    """One step of an operation. The values are stored, and shown to users."""

    PULL_IMAGES = "pulling its images"
    CATCH_UP = "sending snapshots"
    CHECK_TARGET = "checking the node"
    PREPARE = "checking the storage pool"  # and copying into it; earlier leaders know no such step
    STOP = "stopping its services"
    SEND_LAST = "copying the last changes"
    PROMOTE = "switching to the new copy"
    COPY = "copying"
    COMPARE = "comparing both copies"
    CONVERT = "converting"
    TAKE_OVER = "promoting a replica"
    ROLL_BACK = "replacing its data"
    SAVE_OLD = "saving the present data"
    RESTORE = "restoring"
    RECEIVE = "receiving the file"
    SNAPSHOT = "taking a snapshot"
    CLONE = "cloning the snapshot"
    BACK_UP = "backing up"
    VERIFY = "verifying"
    REMOVE_SOURCE = "removing the old copy"
    REMOVE_COPY = "removing the unused copy"
    REMOVE_SNAPSHOT = "removing the snapshot"
    RECORD_PLACES = "checking what was converted"


STEPS: Final[Mapping[str, tuple[Step, ...]]] = {
    Kind.MOVE: (Step.PULL_IMAGES, Step.CATCH_UP, Step.STOP, Step.SEND_LAST, Step.PROMOTE),
    Kind.TRANSFER: (Step.CHECK_TARGET, Step.STOP, Step.COPY, Step.COMPARE, Step.REMOVE_SOURCE),
    Kind.CONVERT: (Step.PREPARE, Step.STOP, Step.CONVERT),
    Kind.FAILOVER: (Step.TAKE_OVER,),
    Kind.RECOVER: (Step.TAKE_OVER,),
    Kind.REVERT: (Step.STOP, Step.ROLL_BACK),
    Kind.RESTORE: (Step.STOP, Step.SAVE_OLD, Step.RESTORE),
    Kind.UPLOAD: (Step.STOP, Step.RECEIVE),
    Kind.FORK: (Step.STOP, Step.SNAPSHOT, Step.CLONE, Step.REMOVE_SNAPSHOT),
    Kind.BACKUP: (Step.BACK_UP,),
    Kind.VERIFY: (Step.VERIFY,),
}
_UNDO_BY_STEP: Final[Mapping[str, Step]] = {
    Step.COPY: Step.REMOVE_COPY,
    Step.COMPARE: Step.REMOVE_COPY,
    Step.SNAPSHOT: Step.REMOVE_SNAPSHOT,
    Step.CLONE: Step.REMOVE_SNAPSHOT,
    Step.CONVERT: Step.RECORD_PLACES,
}
CLEANUP_STEPS: Final = frozenset({Step.REMOVE_SOURCE, *_UNDO_BY_STEP.values()})
"""These come last, and change neither the outcome nor the data in use."""
_HOLDING_STEPS: Final = frozenset(
    step
    for steps in STEPS.values()
    if Step.STOP in steps
    for step in steps[steps.index(Step.STOP) :]
    if step not in CLEANUP_STEPS
)
READING_KINDS: Final = frozenset({Kind.BACKUP, Kind.VERIFY})
# The table of conflicts: which running operations a new one interrupts. Any other refuses it,
# except that a scheduled backup or verification gives way to every user.
_INTERRUPTS: Final[Mapping[str, frozenset[Kind]]] = {
    Kind.FAILOVER: READING_KINDS,
    Kind.RECOVER: READING_KINDS | {Kind.FAILOVER},
    Kind.RESTORE: frozenset({Kind.FAILOVER}),
    Kind.FORK: frozenset({Kind.FAILOVER}),
}

NODE_TIMEOUT_S: Final = 60.0  # for a daemon to restart, or to reach a new leader
RETRY_TIMEOUT_S: Final = 30.0  # for a container to be removed, or a lease to expire
RETRY_INTERVAL_S: Final = 0.3
SLOW_RETRY_INTERVAL_S: Final = 5.0
RESUMPTIONS_MAX: Final = 3  # a step that outlasts every leader must not keep its services down
_MESSAGE_CHARS_MAX: Final = 1_000


class VolumeBusy(FailedPrecondition):
    """Another operation has the volume."""


class Postponed(FailedPrecondition):
    """A job or an update is running, which stopping the services would make fail."""


# ---- the record


def describe(operation: VolumeOperation, progress: TransferProgress | None = None) -> str:
    """Return an operation for users: "move: copying the last changes"."""
    text = f"{name_kind(operation)}: {progress.step if progress else operation.step}"
    if progress and progress.total_bytes:
        percent = 100 * progress.done_bytes // progress.total_bytes
        text += f", {percent}% of {format_size(progress.total_bytes)}"
    return f"{text} ({operation.problem})" if operation.problem else text


def name_kind(operation: VolumeOperation) -> str:
    """Return what users call an operation."""
    return Kind.MOVE if operation.kind == Kind.TRANSFER else operation.kind


def find_pins(snapshot: Snapshot, operation_id: str) -> list[VolumePin]:
    """Return the pins on which an operation runs, in order."""
    pins = (
        pin
        for pin in snapshot.volume_pins.values()
        if (operation := pin.running_operation) and operation.operation_id == operation_id
    )
    return sorted(pins, key=lambda pin: (pin.project, pin.volume))


def is_placeholder(pin: VolumePin) -> bool:
    """Return whether a pin exists only for the operation that creates its volume."""
    return pin.generation == 0


def with_operation(pin: VolumePin, operation: VolumeOperation) -> VolumePin:
    """Return a pin with an operation; the end of a revert releases its data."""
    state = pin.replication
    if state is None and operation.kind == Kind.CONVERT:
        state = VolumeReplication()
    if state is not None and operation.kind == Kind.REVERT and not operation.step:
        state = replace(state, reverting_to="")
    return replace(pin, operation=operation, replication=state)


def enter_step(operation: VolumeOperation, step: str) -> VolumeOperation:
    """Return an operation at the start of a step; empty: at its end."""
    is_holding = step in _HOLDING_STEPS
    return replace(
        operation,
        step=step,
        is_holding=is_holding,
        has_held=operation.has_held or is_holding,
        resumptions=0,
        problem="",
    )


def advance(operation: VolumeOperation) -> VolumeOperation:
    """Return an operation after its step has succeeded."""
    if operation.step in CLEANUP_STEPS:
        return enter_step(operation, "")
    steps = (*STEPS[operation.kind], "")
    return enter_step(operation, steps[steps.index(operation.step) + 1])


def abort(operation: VolumeOperation, error: DrayError) -> VolumeOperation:
    """Return an operation after its step has failed for good; this releases its volumes."""
    message = error.message[:_MESSAGE_CHARS_MAX]
    if operation.step in CLEANUP_STEPS:
        return replace(enter_step(operation, ""), problem=f"{operation.step} failed: {message}")
    failure = OperationError(error.code.value, message, error.hint[:_MESSAGE_CHARS_MAX])
    return replace(enter_step(operation, _UNDO_BY_STEP.get(operation.step, "")), error=failure)


def raise_if_failed(operation: VolumeOperation) -> None:
    """Raise the error of an operation. It is final: the same request would only repeat it."""
    if (error := operation.error) is not None:
        code = ErrorCode(error.code)
        raise DrayError(error.message, code=code, retryable=False, hint=error.hint)


# ---- conflicts


def begin(
    snapshot: Snapshot,
    keys: Collection[VolumeKey],
    operation: VolumeOperation,
    *,
    is_urgent: bool = False,
) -> list[VolumePin]:
    """Return the pins that start an operation, and end those that it interrupts.

    A volume that is yet to be created gets a placeholder on the operation's node. An urgent
    operation interrupts any backup or verification.

    Raises:
        VolumeBusy: One of the volumes has another operation.
    """
    changed: dict[VolumeKey, VolumePin] = {}
    started = enter_step(operation, STEPS[operation.kind][0])
    for key in keys:
        pin = snapshot.volume_pins.get(key)
        if pin is None:
            assert operation.node_id is not None, (key, operation)
            pin = VolumePin(
                key.project, key.volume, operation.node_id, generation=0, is_removed=True
            )
            if parse_anonymous_key(operation.label):
                pin = replace(pin, anonymous_key=operation.label)
        running = pin.running_operation
        if running is None and pin.is_held and operation.kind != Kind.REVERT:
            raise _build_busy_error(snapshot, pin)  # a revert that has yet to get its operation
        if running is not None:
            gives_way = is_urgent and running.kind in READING_KINDS
            if not (gives_way or _may_interrupt(operation, running)):
                raise _build_busy_error(snapshot, pin)
            cause = f"the {running.kind} was interrupted by a {name_kind(operation)}"
            ended = abort(running, DrayError(cause, code=ErrorCode.ABORTED))
            for other in find_pins(snapshot, running.operation_id):
                other_key = VolumeKey(other.project, other.volume)
                changed.setdefault(other_key, with_operation(other, ended))
        changed[key] = with_operation(pin, started)
    return list(changed.values())


def _may_interrupt(new: VolumeOperation, running: VolumeOperation) -> bool:
    gives_way = running.is_automatic and running.kind in READING_KINDS and not new.is_automatic
    return gives_way or running.kind in _INTERRUPTS.get(new.kind, ())


def check_editable(snapshot: Snapshot, pin: VolumePin | None) -> None:
    """Raise `VolumeBusy` if a direct write, a new pin or a removal would disturb an operation."""
    running = pin.running_operation if pin else None
    is_changing = running is not None and running.kind not in {*READING_KINDS, Kind.FAILOVER}
    if pin is not None and (is_changing or pin.is_held):
        raise _build_busy_error(snapshot, pin)


def _build_busy_error(snapshot: Snapshot, pin: VolumePin) -> VolumeBusy:
    name, running = volume_display_name(snapshot, pin), pin.running_operation
    return VolumeBusy(
        f"{name} is busy: {describe(running) if running else 'it is moved, converted or reverted'}",
        hint=f"retry when `dray volume ls` no longer shows that, or `dray volume cancel {name}`",
    )


# ---- the next step


@dataclass(frozen=True, slots=True)
class Facts:
    """What the leader knows about an operation's surroundings; empty text stands for "none".

    Attributes:
        elapsed_s: For how long this leader has been at the present step.
        stop_timeout_s: How long the services may take to stop.
        obsolete: Why the operation no longer applies.
        missing: What a revert lacks for now, apart from a node.
        lost_node: A node that the step needs, and that is down or was removed.
        absent_node: One that is neither lost nor connected.
        user: A service with a task that may use the volumes.
    """

    elapsed_s: float = 0.0
    stop_timeout_s: float = 0.0
    obsolete: str = ""
    missing: str = ""
    lost_node: str = ""
    absent_node: str = ""
    user: str = ""


@dataclass(frozen=True, slots=True)
class Run:
    """Execute the stored step."""


@dataclass(frozen=True, slots=True)
class Wait:
    """Do nothing yet."""

    reason: str


@dataclass(frozen=True, slots=True)
class GoBack:
    """Repeat an earlier step."""

    step: Step


@dataclass(frozen=True, slots=True)
class Abort:
    """End the operation, also in the middle of a step."""

    error: DrayError


Decision: TypeAlias = Run | Wait | GoBack | Abort


def choose_next_step(operation: VolumeOperation, facts: Facts) -> Decision:
    """Return what to do about a running operation now."""
    if operation.is_cancelled and operation.step not in CLEANUP_STEPS:
        return Abort(DrayError(f"the {name_kind(operation)} was cancelled", code=ErrorCode.ABORTED))
    if operation.step not in {*STEPS.get(operation.kind, ()), *CLEANUP_STEPS}:
        return Wait("a later release of dray has started it")
    if facts.obsolete:
        return Abort(FailedPrecondition(facts.obsolete, retryable=True))
    if operation.kind == Kind.REVERT:
        return _choose_revert_step(operation, facts)
    if operation.kind in READING_KINDS:  # the step itself records why it fails
        is_early = operation.resumptions > 0 and facts.elapsed_s < NODE_TIMEOUT_S
        is_waiting = is_early and facts.absent_node
        return Wait(f"{facts.absent_node} does not respond") if is_waiting else Run()
    return _choose_changing_step(operation, facts)


def _choose_revert_step(operation: VolumeOperation, facts: Facts) -> Decision:
    """Never give up: the services are reverted already, and must not start on the newer data."""
    if facts.missing:
        return Wait(facts.missing)
    if facts.lost_node:
        return Wait(f"{facts.lost_node} is down")
    if facts.absent_node:
        return Wait(f"{facts.absent_node} does not respond")
    if facts.user and operation.step != Step.STOP:
        return GoBack(Step.STOP)
    return Wait(f"{facts.user} has not stopped") if facts.user else Run()


def _choose_changing_step(operation: VolumeOperation, facts: Facts) -> Decision:
    if facts.lost_node:
        return Abort(Unavailable(f"{facts.lost_node} is down", hint="see `dray node ls`"))
    if operation.is_holding and operation.resumptions > RESUMPTIONS_MAX:
        return Abort(Unavailable(f"the leader changed {operation.resumptions} times meanwhile"))
    if facts.absent_node:
        reason = f"{facts.absent_node} does not respond"
        is_late = facts.elapsed_s >= NODE_TIMEOUT_S
        return Abort(Unavailable(reason, hint="see `dray node ls`")) if is_late else Wait(reason)
    if not (operation.is_holding and facts.user):
        return Run()
    if operation.step != Step.STOP:
        return Abort(FailedPrecondition(f"{facts.user} has started on the volume meanwhile"))
    reason = f"{facts.user} has not stopped"
    is_late = facts.elapsed_s >= facts.stop_timeout_s
    return Abort(DeadlineExceeded(reason)) if is_late else Wait(reason)


def choose_retry_delay_s(
    operation: VolumeOperation, error: DrayError, trying_s: float
) -> float | None:
    """Return when a failed step is repeated; None: it has failed for good.

    Args:
        trying_s: For how long this leader has been trying it.
    """
    is_early = trying_s < RETRY_TIMEOUT_S
    if operation.kind in (Kind.REVERT, Kind.FAILOVER):
        return RETRY_INTERVAL_S if is_early and error.retryable else SLOW_RETRY_INTERVAL_S
    if is_early and error.retryable and operation.kind not in READING_KINDS:
        return RETRY_INTERVAL_S
    # A node refuses a step until it has ended what the previous leader had asked of it.
    return SLOW_RETRY_INTERVAL_S if is_early and operation.resumptions else None
