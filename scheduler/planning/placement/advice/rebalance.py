"""Provides `plan_moves`, which plans a few task moves that consolidate or rebalance nodes.

Every move is start-first: the new task starts, then the old one stops. A plan is valid at every
step: made in order, each move fits on its target node with all conditions met, while the old task
still holds its resources.
"""

from __future__ import annotations

import enum
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace

from dray.model import ServiceKey
from dray.names import NodeId
from dray.scheduler.planning.placement.advice.balancing_moves import plan_balancing_moves
from dray.scheduler.planning.placement.advice.consolidation import plan_consolidation
from dray.scheduler.planning.placement.advice.moves import Move
from dray.scheduler.planning.placement.columns.cluster import ClusterView
from dray.scheduler.planning.placement.columns.view_cache import ViewCache

__all__ = ["Move", "MoveGoal", "MovePlan", "plan_moves"]


class MoveGoal(enum.Enum):
    """The goal of moves."""

    COMPACT = 1
    """Empty the nodes that cost most."""
    REBALANCE = 2
    """Use all nodes evenly, for instance after one has returned."""


@dataclass(frozen=True, slots=True)
class MovePlan:
    """Moves in the order in which they can be made.

    Attributes:
        moves: The moves.
        emptied_nodes: Nodes that lose all their tasks, but those of global services.
        load_max_before: The highest load of a node: the larger of its shares of CPU and memory.
        load_max_after: The same after all moves.
    """

    moves: tuple[Move, ...]
    emptied_nodes: tuple[NodeId, ...]
    load_max_before: float
    load_max_after: float


def plan_moves(
    cluster: ClusterView,
    budget_moves: int,
    goal: MoveGoal = MoveGoal.COMPACT,
    unmovable: AbstractSet[ServiceKey] = frozenset(),
) -> MovePlan:
    """Return the moves that achieve most of the goal and are worth their disruption.

    Tasks whose data cannot move, singletons, ending tasks, tasks of jobs and global services, and
    tasks without a known specification stay. Nodes that take no new tasks are left alone.

    Args:
        cluster: The cluster; not changed.
        budget_moves: Limit of the number of moves, >= 0.
        goal: The goal.
        unmovable: Further services that are not moved.
    """
    cluster = replace(
        cluster, cache=ViewCache(), cache_position=0, tasks_changed_since_cached=0
    )  # leaves the caller's cache untouched
    if goal is MoveGoal.REBALANCE:
        moves, loads = plan_balancing_moves(cluster, budget_moves, unmovable)
        return MovePlan(moves, (), *loads)
    moves, emptied, loads = plan_consolidation(cluster, budget_moves, unmovable)
    return MovePlan(moves, emptied, *loads)
