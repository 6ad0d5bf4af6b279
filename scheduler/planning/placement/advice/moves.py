"""Defines a task move, and the rebalancing helpers for movable tasks and node load."""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from dray.model import ServiceKey, ServiceModeKind, ServiceSpec, SlotKey
from dray.names import NodeId
from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.columns.cluster import ClusterView
from dray.scheduler.planning.placement.columns.request import TaskGroup
from dray.scheduler.planning.placement.node import RunningTasks

__all__ = ["Move", "build_replacement_group", "is_movable", "node_loads"]


@dataclass(frozen=True, slots=True)
class Move:
    """Moves one task of a service to another node, start-first.

    Attributes:
        service: The service; any of its tasks on that node.
        from_node: The node that it leaves.
        to_node: The node of its successor.
        gpu_ids: The devices that the successor gets.
    """

    service: ServiceKey
    from_node: NodeId
    to_node: NodeId
    gpu_ids: tuple[str, ...] = ()


def is_movable(tasks: RunningTasks, unmovable: AbstractSet[ServiceKey]) -> bool:
    """Return whether these running tasks may be moved; `unmovable` lists services that stay."""
    spec = tasks.spec
    if spec is None or tasks.stopping_count or spec.dray.singleton:
        return False
    if tasks.is_pinned_by_volume and not tasks.can_move_with_data:
        return False
    return spec.mode.kind is ServiceModeKind.REPLICATED and tasks.service not in unmovable


def node_loads(cluster: ClusterView, free: NDArray[np.int64]) -> NDArray[np.float64]:
    """Return the larger of each node's reserved shares of CPU and memory: float64[n_nodes]."""
    capacity = cluster.capacity[:, :2].astype(np.float64)
    used = capacity - free[:, :2]
    shares: NDArray[np.float64] = np.divide(
        used, capacity, out=np.zeros_like(used), where=capacity > 0
    ).max(axis=1, initial=0.0)
    return shares


def build_replacement_group(service: ServiceKey, spec: ServiceSpec, count: int) -> TaskGroup:
    """Return a group of successors of running tasks; the numbers of its slots are arbitrary."""
    slots = tuple(
        SlotKey(service.project, service.service, number) for number in range(1, count + 1)
    )
    return TaskGroup(service, spec, slots, spec.mode.replicas + 1)
