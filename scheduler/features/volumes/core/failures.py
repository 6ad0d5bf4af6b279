"""Records that an operation has failed: its pins, and the events that say what is left."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from dray.errors import DrayError
from dray.model import EventKind, EventLevel
from dray.scheduler.features.volumes.core.operations import (
    CLEANUP_STEPS,
    READING_KINDS,
    Kind,
    Postponed,
    Step,
    abort,
    name_kind,
    with_operation,
)
from dray.scheduler.planning.reconcile.data.copies import volume_display_name
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.volume_records import VolumeOperation

_REMAINS_BY_STEP: Final[dict[str, str]] = {
    Step.ROLL_BACK: "its services are reverted, but its data may or may not be",
    Step.RESTORE: "the volume has all of its old data or all of the backup",
    Step.RECEIVE: "the volume has all of its old data or all of the file",
    Step.CLONE: "the volume has its old data, or the fork with the old data kept beside it",
}


def describe_remains(operation: VolumeOperation) -> str:
    """Return what an operation leaves if it ends at its present step; empty: nothing changed."""
    if operation.kind == Kind.REVERT and operation.step == Step.STOP:
        return "its services are reverted, but its data is not"
    return _REMAINS_BY_STEP.get(operation.step, "")


def record_failure(
    view: ReplicationView, pins: Sequence[VolumePin], error: DrayError
) -> tuple[list[VolumePin], list[EventDraft]]:
    """Return the pins and the events of an operation whose step has failed for good."""
    operation = pins[0].operation
    assert operation is not None
    ended, remains = abort(operation, error), describe_remains(operation)
    if ended.error is not None and remains:
        hint = "; ".join(filter(None, (remains, ended.error.hint)))
        ended = replace(ended, error=replace(ended.error, hint=hint))
    changed = [with_operation(_without_revert(pin), ended) for pin in pins]
    if _defers_conversion(operation, error):
        changed = [
            _with_conversion_error(pin, str(error), retries=not operation.is_cancelled)
            for pin in changed
        ]
    # Backups have their own events, and what the leader merely tried becomes a problem.
    if operation.kind in READING_KINDS or (operation.is_automatic and not operation.has_held):
        return changed, []
    kind = name_kind(operation)
    if operation.step in CLEANUP_STEPS:
        text = f"has a leftover of its {kind}: {ended.problem}"
    elif operation.kind == Kind.MOVE and operation.has_held and operation.node_id:
        target = view.name_of(operation.node_id)
        text = f"had its services stopped for a move to {target}, which failed: {error}"
    else:
        text = "; ".join(filter(None, (f"had a {kind} that failed: {error.message}", remains)))
    names = (volume_display_name(view.snapshot, pin) for pin in pins)
    level, reason, by = EventLevel.WARNING, f"volume {kind} failed", operation.by
    return changed, [
        EventDraft(EventKind.VOLUME, level, name, f"volume {name} {text}", reason, by=by)
        for name in names
    ]


def _without_revert(pin: VolumePin) -> VolumePin:
    """Return a pin with its lineage from before a revert, so that its replicas count again."""
    state = pin.replication
    if state is None or not pin.is_reverting or not state.promotions:
        return pin
    *earlier, replaced = state.promotions
    origin = replaced.lineage.partition("-")[2]  # see `lineage_of`
    return replace(
        pin,
        generation=replaced.generation,
        since_unix_s=int(origin) / 1000 if not earlier and origin.isdecimal() else pin.since_unix_s,
        replication=replace(state, promotions=tuple(earlier)),
    )


def _defers_conversion(operation: VolumeOperation, error: DrayError) -> bool:
    """Return whether a conversion must not be repeated at once."""
    if operation.kind != Kind.CONVERT or operation.step in CLEANUP_STEPS:
        return False
    return operation.has_held or not (error.retryable or isinstance(error, Postponed))


def _with_conversion_error(pin: VolumePin, text: str, *, retries: bool) -> VolumePin:
    assert pin.replication is not None
    state = replace(pin.replication, conversion_error=text[:1_000], retries_conversion=retries)
    return replace(pin, replication=state)
