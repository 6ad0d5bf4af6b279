"""Turns the nodes' reports about memory into events."""

from __future__ import annotations

from collections.abc import Iterator

from dray.model import EventKind, EventLevel, NodeCondition
from dray.names import slot_name
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.snapshot import Snapshot


def describe_memory(
    snapshot: Snapshot, observed: ObservedState
) -> Iterator[tuple[str, EventDraft]]:
    """Yield an event for each node under pressure and each task with a recent kill, by their ids.

    A container may survive the kill of one of its processes, which nothing else would show.
    """
    for node_id, node in observed.nodes.items():
        record, assignment = snapshot.nodes.get(node_id), snapshot.assignments.get(node_id)
        if record is None or node.usage is None or node.condition is not NodeCondition.READY:
            continue
        if fault := node.usage.memory_fault:
            name = f"node {record.name}"
            yield node_id, _warn(EventKind.NODE, name, fault, "memory pressure")
        kills = {kill.task_id: kill for kill in node.usage.memory_kills}
        for task in assignment.tasks if assignment and kills else ():
            if kill := kills.get(task.task_id):
                name = f"{task.slot.project}/{slot_name(task.slot.service, task.slot.slot)}"
                cause = "it was over its limit" if kill.is_over_limit else f"{record.name} was full"
                text = f"the kernel killed one of its processes for memory, because {cause}"
                yield task.task_id, _warn(EventKind.TASK, name, text, "killed for memory")


def _warn(kind: EventKind, subject: str, text: str, reason: str) -> EventDraft:
    return EventDraft(kind, EventLevel.WARNING, subject, f"{subject}: {text}", reason)
