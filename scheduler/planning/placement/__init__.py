"""Placement: assigns tasks to nodes. Pure, vectorised over numpy columns with one row per node."""

from dray.scheduler.planning.placement.advice.rebalance import Move, MoveGoal, MovePlan, plan_moves
from dray.scheduler.planning.placement.columns.cluster import ClusterView, cluster_view, update_view
from dray.scheduler.planning.placement.columns.request import ColocationGroup, TaskGroup
from dray.scheduler.planning.placement.node import (
    NodeClass,
    PlacementNode,
    PlacementRules,
    RunningTasks,
)
from dray.scheduler.planning.placement.result import (
    Eviction,
    NearestNode,
    Placed,
    PlacedGroup,
    PlacementResult,
    RefusalCount,
    RefusalReason,
    Shortage,
    Unplaced,
)
from dray.scheduler.planning.placement.solve import Placer, place

__all__ = [
    "ClusterView",
    "ColocationGroup",
    "Eviction",
    "Move",
    "MoveGoal",
    "MovePlan",
    "NearestNode",
    "NodeClass",
    "Placed",
    "PlacedGroup",
    "PlacementNode",
    "PlacementResult",
    "PlacementRules",
    "Placer",
    "RefusalCount",
    "RefusalReason",
    "RunningTasks",
    "Shortage",
    "TaskGroup",
    "Unplaced",
    "cluster_view",
    "place",
    "plan_moves",
    "update_view",
]
