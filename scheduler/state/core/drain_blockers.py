"""Explains why tasks remain on a drained node."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from dray.model import Availability
from dray.names import NodeId
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import SlotState, Task

__all__ = ["drain_blockers"]


def drain_blockers(
    snapshot: Snapshot, memory: LeaderState | None, tasks: Iterable[Task]
) -> list[str]:
    """Return one sentence for each drained node that tasks of a service cannot leave.

    Args:
        snapshot: What is stored.
        memory: What the leader knows; None: the reasons are unknown.
        tasks: The tasks of the service.
    """
    if memory is None:
        return []
    drained = {
        node_id
        for node_id, record in snapshot.nodes.items()
        if record.availability is Availability.DRAIN
    }
    if not drained:
        return []
    cause: dict[NodeId, str] = {}
    counts: Counter[NodeId] = Counter()
    for task in tasks:
        if task.node_id not in drained or task.state is SlotState.STOPPING or task.node_id is None:
            continue
        service = f"{task.slot.project}/{task.slot.service}"
        if reason := memory.pending_reasons.get(task.slot):
            reason = "there is no other node" if len(snapshot.nodes) == 1 else reason
            cause.setdefault(task.node_id, f", until another node can take them: {reason}")
        elif note := memory.planning_notes.get(service):
            cause.setdefault(task.node_id, f": {note}")
        else:
            continue
        counts[task.node_id] += 1
    return [
        f"{'1 task stays' if count == 1 else f'{count} tasks stay'} on "
        f"{snapshot.nodes[node_id].name}, which is drained{cause[node_id]}"
        for node_id, count in sorted(counts.items())
    ]
