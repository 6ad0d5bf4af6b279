"""Placement: assigns tasks to nodes. Pure, vectorised over numpy columns with one row per node."""

from dray.scheduler.planning.placement.columns.cluster import (
    PlacementView,
    build_placement_view,
    update_placement_view,
)
from dray.scheduler.planning.placement.columns.request import ColocationGroup, TaskGroup
from dray.scheduler.planning.placement.moves.balancing import Move
from dray.scheduler.planning.placement.moves.plan import MoveGoal, MovePlan, plan_moves
from dray.scheduler.planning.placement.node import (
    NodeClass,
    PlacementNode,
    PlacementRules,
    RunningTasks,
)
from dray.scheduler.planning.placement.result import (
    ClosestFittingNode,
    Eviction,
    PlacedGroup,
    PlacedSlot,
    PlacementResult,
    RefusalCount,
    RefusalReason,
    ResourceShortage,
    UnplacedSlots,
)
from dray.scheduler.planning.placement.solve import Placer, place

__all__ = [
    "ClosestFittingNode",
    "ColocationGroup",
    "Eviction",
    "Move",
    "MoveGoal",
    "MovePlan",
    "NodeClass",
    "PlacedGroup",
    "PlacedSlot",
    "PlacementNode",
    "PlacementResult",
    "PlacementRules",
    "PlacementView",
    "Placer",
    "RefusalCount",
    "RefusalReason",
    "ResourceShortage",
    "RunningTasks",
    "TaskGroup",
    "UnplacedSlots",
    "build_placement_view",
    "place",
    "plan_moves",
    "update_placement_view",
]
