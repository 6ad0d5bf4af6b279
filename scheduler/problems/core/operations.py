"""Finds the operations on volumes that are stuck."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dray.scheduler.planning.reconcile.data.copies import volume_display_name
from dray.scheduler.problems.core.tracking import Symptom
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.volumes.core.operations import Kind, describe
from dray.views import Problem

__all__ = ["list_operation_symptoms"]

WAIT_GRACE_S: Final = 30.0
HOLD_GRACE_S: Final = 1_800.0  # a large restore may take longer, but its services are down
RUN_GRACE_S: Final = 86_400.0


def list_operation_symptoms(snapshot: Snapshot) -> Iterator[Symptom]:
    """Yield the running operations; one becomes a problem sooner if it waits or holds a volume."""
    for pin in snapshot.volume_pins.values():
        operation = pin.running_operation
        # One that has not failed over is a problem of its replication.
        if operation is None or operation.kind == Kind.FAILOVER:
            continue
        name, text = volume_display_name(snapshot, pin), describe(operation)
        step, topic = f"dray volume cancel {name}", f"operation {operation.operation_id}"
        if operation.problem:
            message, grace_s, topic = (
                f"its operation is stuck: {text}",
                WAIT_GRACE_S,
                f"stuck {topic}",
            )
        else:
            message = f"its operation takes long: {text}"
            grace_s = HOLD_GRACE_S if operation.is_holding else RUN_GRACE_S
        yield Symptom(topic, grace_s, Problem("volume", name, pin.project, "", "", message, step))
