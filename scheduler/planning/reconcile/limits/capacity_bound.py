"""Computes an upper bound on how many tasks of a service the cluster could hold.

Without it, a mistyped replica count would be planned in full in every round: each slot would get an
id and a placement attempt, only to be refused like all the others.
"""

from __future__ import annotations

from typing import Final

from dray.model import ServiceSpec
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext

__all__ = ["TASK_CAPACITY_BOUND_MIN", "task_capacity_bound"]

TASK_CAPACITY_BOUND_MIN: Final = 1_000  # this many new tasks are tried without checking capacity
OVERCOMMIT_FACTOR_MAX: Final = 10  # the largest overcommit factor of a node class


def task_capacity_bound(context: PlanningContext, spec: ServiceSpec) -> int:
    """Return an upper bound on the tasks that fit in the empty cluster."""
    reserved = spec.task.reservations
    bound = 0
    for node_id in context.snapshot.nodes:
        node = context.node_observation(node_id)
        if node is None or node.info is None:  # it may yet connect
            bound += context.snapshot.cluster.limits.tasks_per_node_max
            continue
        capacity = node.info.capacity
        amounts = (
            (capacity.cpu_millis, reserved.cpu_millis),
            (capacity.memory_bytes, reserved.memory_bytes),
        )
        fits = [
            OVERCOMMIT_FACTOR_MAX * available // requested
            for available, requested in amounts
            if requested
        ]
        bound += max(0, min([capacity.tasks_max, *fits]))
    return max(TASK_CAPACITY_BOUND_MIN, bound)
