"""Keeps a task on its drained node while its database is in an anonymous volume."""

from __future__ import annotations

from dray.model import ServiceModeKind, SlotKey, VolumeLoss
from dray.scheduler.planning.reconcile.inputs.observed import NodeObservation
from dray.scheduler.store.core.snapshot import Snapshot


def find_anonymous_database(snapshot: Snapshot, node: NodeObservation | None, slot: SlotKey) -> str:
    """Return the path of a database that a slot must not leave behind; empty: it has none."""
    if node is None or not node.anonymous_databases:
        return ""
    record = snapshot.services.get(slot.service_key)
    if record is None or record.spec.mode.kind is not ServiceModeKind.REPLICATED:
        return ""
    if record.spec.dray.volume_loss is VolumeLoss.ACCEPT:
        return ""
    # An earlier revision may have left a volume at a path that has another mount now.
    named = {m.target.rstrip("/") for m in record.spec.task.container.mounts if m.source}
    return min(
        {path for owner, path in node.anonymous_databases if owner == slot} - named, default=""
    )
