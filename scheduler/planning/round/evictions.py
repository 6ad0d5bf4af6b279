"""Chooses which tasks to stop for the evictions that preemption has planned.

Placement names the node, the service and the number of tasks. Tasks that are not running are chosen
first, then the highest slots. They are stopped normally, with their grace period. A later round
gives the freed capacity to the preempting slot, because placement handles higher priorities first;
the evicted slots wait for capacity elsewhere.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from dray.model import AttemptState, ServiceKey, TaskAssignment
from dray.names import NodeId
from dray.scheduler.planning.placement import Eviction
from dray.scheduler.planning.reconcile import ActionReason, ObservedState, StopTask
from dray.scheduler.store.core.snapshot import Snapshot

__all__ = ["eviction_stops"]


def eviction_stops(
    snapshot: Snapshot, observed: ObservedState, evictions: Iterable[Eviction]
) -> list[StopTask]:
    """Return the actions that stop displaced tasks.

    Args:
        snapshot: The snapshot of the plan.
        observed: The reports of the plan.
        evictions: The evictions that placement requests.
    """
    counts: dict[tuple[NodeId, ServiceKey], int] = defaultdict(int)
    for eviction in evictions:
        counts[eviction.node_id, eviction.service] += eviction.count
    stops: list[StopTask] = []
    for (node_id, service), count in counts.items():
        assignment = snapshot.assignments.get(node_id)
        tasks = [] if assignment is None else assignment.tasks
        victims = [task for task in tasks if task.slot.service_key == service and not task.stop]
        victims.sort(key=lambda task: (_is_running(observed, task), -task.slot.slot))
        stops += [
            StopTask(task.slot, task.task_id, node_id, ActionReason.DISPLACED)
            for task in victims[:count]
        ]
    return stops


def _is_running(observed: ObservedState, task: TaskAssignment) -> bool:
    attempt = observed.attempts.get(task.task_id)
    return attempt is not None and attempt.state is AttemptState.RUNNING
