"""Bounds how many tasks of a service the cluster could hold if it ran nothing else.

A mistyped number of replicas would otherwise be planned in full in every round: each slot gets an
id and is tried, only to be told the same as all others.
"""

from __future__ import annotations

from typing import Final

from dray.model import ServiceSpec
from dray.scheduler.planning.reconcile.inputs.situation import Situation

__all__ = ["FEW", "room_at_most"]

FEW: Final = 1_000  # so many new tasks are tried without a look at the nodes
OVERCOMMIT_MAX: Final = 10  # times what a node has: the most that a class of nodes may give out


def room_at_most(situation: Situation, spec: ServiceSpec) -> int:
    """Return a number of tasks that is certainly not too low: at least `FEW`."""
    reserved = spec.task.reservations
    most = 0
    for node_id in situation.snapshot.nodes:
        node = situation.node(node_id)
        if node is None or node.info is None:  # it may yet connect
            most += situation.snapshot.cluster.limits.tasks_per_node_max
            continue
        capacity = node.info.capacity
        amounts = (
            (capacity.cpu_millis, reserved.cpu_millis),
            (capacity.memory_bytes, reserved.memory_bytes),
        )
        fits = [OVERCOMMIT_MAX * has // asked for has, asked in amounts if asked]
        most += max(0, min([capacity.tasks_max, *fits]))
    return max(FEW, most)
