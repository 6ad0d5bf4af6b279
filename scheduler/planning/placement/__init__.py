"""Placement: assigns tasks to nodes. Pure, vectorised over numpy columns with one row per node."""

from dray.scheduler.planning.placement.advice.rebalance import Move, MoveGoal, MovePlan, plan_moves
from dray.scheduler.planning.placement.columns.cluster import ClusterView, cluster_view, folded
from dray.scheduler.planning.placement.columns.request import Household, TaskGroup
from dray.scheduler.planning.placement.node import (
    NodeClass,
    PlacementNode,
    PlacementRules,
    RunningShare,
)
from dray.scheduler.planning.placement.result import (
    Eviction,
    Nearest,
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
    "Eviction",
    "Household",
    "Move",
    "MoveGoal",
    "MovePlan",
    "Nearest",
    "NodeClass",
    "Placed",
    "PlacedGroup",
    "PlacementNode",
    "PlacementResult",
    "PlacementRules",
    "Placer",
    "RefusalCount",
    "RefusalReason",
    "RunningShare",
    "Shortage",
    "TaskGroup",
    "Unplaced",
    "cluster_view",
    "folded",
    "place",
    "plan_moves",
]
