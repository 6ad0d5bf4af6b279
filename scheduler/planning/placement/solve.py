"""Provides `place`, which assigns all new tasks of a scheduling round to nodes.

Guarantees, whatever the input:

- Pure and deterministic: the same arguments give the same result, whatever the order of the nodes;
  ties go to the lower node id.
- Exact: no node is ever given more than it has, in any resource (integers throughout).
- Complete: a task is refused only when no node can take it at its turn, and the reasons count every
  node once.
- Order: higher priority first; then services that others have a required affinity to; then the
  largest tasks, which are the hardest to fit. `PlacementResult.group_order` has the order.
- High availability: while a replica fits on another eligible node, no node gets more than its share
  of a service of two or more: one replica, or a tenth of them. After that the node with the fewest
  comes first. Among such nodes no zone gets more than half of the replicas (rounded up), where
  nodes have that label.
- Spread, if requested: those nodes win whose value of the first `spread_over` attribute has the
  fewest replicas; within it the second, and so on.
- Affinity: required rules hold, including other services' rules about the task; preferred ones
  outweigh prices, and prices outweigh the score.
- The service's own settings (spreading, preferred affinities, the policy BINPACK) outweigh the
  per-node share. Then no node and no zone gets more than half of the replicas while they fit
  elsewhere.
- Sets: members are kept apart before all other preferences (`set_spread.py`).
- Room: a node without room gets a task only if no other takes it (`fill.py`). This outweighs the
  spread and the preferences above, and refuses nothing but optional moves.
- Gangs: all slots of a gang's groups are placed, or none.
- Co-location groups: their tasks go to one node, if possible one that fits all (`colocation.py`).
- Projects: a single replica stays on its node, or joins its project's group, if there is room
  (`project_nodes.py`).

It packs reserved tasks by the score of `score.py`, and gives others the least loaded node, unless
their policy says otherwise. Requests that no node can meet (devices that are not GPUs or are named
by id, unknown attributes) are refused for every node, with that reason, rather than ignored.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from dray.scheduler.planning.placement.colocation import (
    ColocationTarget,
    best_node_among,
    choose_colocation_target,
)
from dray.scheduler.planning.placement.columns.arrays import np
from dray.scheduler.planning.placement.columns.cluster import PlacementView
from dray.scheduler.planning.placement.columns.request import TaskGroup
from dray.scheduler.planning.placement.conditions import placement_condition_masks
from dray.scheduler.planning.placement.explain import explain_unplaced_slots
from dray.scheduler.planning.placement.fill import GroupPlacement
from dray.scheduler.planning.placement.order import placement_order
from dray.scheduler.planning.placement.placement_state import PlacementState
from dray.scheduler.planning.placement.preempt import EvictionBudgets, FindAllowance, plan_evictions
from dray.scheduler.planning.placement.project_nodes import record_placement
from dray.scheduler.planning.placement.result import (
    Eviction,
    PlacedGroup,
    PlacementResult,
    RefusalReason,
    UnplacedSlots,
)
from dray.scheduler.planning.placement.set_spread import place_apart

_NOTHING_PLACED: Final = GroupPlacement([], [])


def place(
    cluster: PlacementView, groups: Sequence[TaskGroup], find_allowance: FindAllowance | None = None
) -> PlacementResult:
    """Return a node for every slot of every group, or why there is none.

    Args:
        cluster: The cluster as it is; not changed.
        groups: The tasks to place, in any order.
        find_allowance: Asked for the services that preemption considers; None: none has a budget.
    """
    placer = Placer(cluster, groups, find_allowance)
    result = placer.place(groups)
    placer.close()
    return result


class Placer:
    """Places groups on one view; each call takes the earlier ones into account.

    Not thread-safe.
    """

    def __init__(
        self,
        cluster: PlacementView,
        expected: Sequence[TaskGroup] = (),
        find_allowance: FindAllowance | None = None,
    ) -> None:
        """Begin with a view.

        Args:
            cluster: The cluster as it is; not changed.
            expected: The groups that will be placed, as far as known, for the score.
        """
        self._placement_state = PlacementState(cluster, expected)
        self._budgets = EvictionBudgets(self._placement_state, find_allowance)
        self._colocation_targets: dict[
            str, ColocationTarget
        ] = {}  # by co-location group, for one call

    def place(self, groups: Sequence[TaskGroup]) -> PlacementResult:
        """Return a node for every slot of every group, or why there is none."""
        self._colocation_targets = {}
        if len(groups) == 1 and len(groups[0].slots) == 1 and groups[0].colocation_group is None:
            filled = self._place_on_allowed_nodes(groups[0])
            if filled.node_rows:
                record_placement(self._placement_state, groups[0], filled.node_rows)
                return PlacementResult(
                    (self._build_placed_group(groups[0], filled),), group_order=(0,)
                )
        turns = placement_order(self._placement_state.view, groups)
        placed: dict[int, PlacedGroup] = {}
        unplaced: dict[int, UnplacedSlots] = {}
        evicted: list[Eviction] = []
        start = 0
        while start < len(turns):
            end = _gang_end_index(groups, turns, start)
            evicted += self._place_gang(groups, turns[start:end], placed, unplaced)
            start = end
        return PlacementResult(
            tuple(placed[index] for index in sorted(placed)),
            tuple(unplaced[index] for index in sorted(unplaced)),
            tuple(evicted),
            tuple(turns),
        )

    def close(self) -> None:
        """Cache the computed columns for the next placement on this view or a derived one."""
        self._placement_state.save_to_cache()

    def _place_gang(
        self,
        groups: Sequence[TaskGroup],
        members: Sequence[int],
        placed: dict[int, PlacedGroup],
        unplaced: dict[int, UnplacedSlots],
    ) -> list[Eviction]:
        """Place one group, or the groups of one gang; add to `placed` and `unplaced`."""
        mark = len(self._placement_state.allocations)
        filled: dict[int, GroupPlacement] = {}
        pinned: dict[int, TaskGroup] = {}
        for index in members:
            group = self._pin_to_colocation_node(groups[index])
            if group is None:
                filled[index], unplaced[index] = (
                    _NOTHING_PLACED,
                    self._explain_unplaced(groups[index], 0),
                )
                continue
            pinned[index] = group
            filled[index] = self._place_on_allowed_nodes(group)
            record_placement(self._placement_state, group, filled[index].node_rows)
            if len(filled[index].node_rows) < len(group.slots):
                unplaced[index] = self._explain_unplaced(group, len(filled[index].node_rows))
        refused = [index for index in members if index in unplaced]
        if refused and groups[members[0]].gang_name:
            self._placement_state.undo_allocations_since(mark)
            for index in members:
                unplaced[index] = self._explain_unplaced(groups[index], 0, unplaced.get(index))
            return []
        for index in members:
            if filled[index].node_rows:
                placed[index] = self._build_placed_group(groups[index], filled[index])
        preempted: list[Eviction] = []
        for index in refused:
            if index in pinned and groups[index].spec.dray.preempt:
                preempted += plan_evictions(
                    self._placement_state, pinned[index], unplaced[index].slots, self._budgets
                )
        return preempted

    def _place_on_allowed_nodes(self, group: TaskGroup) -> GroupPlacement:
        """Place as many tasks of a group as fit on its allowed nodes."""
        if group.allowed_nodes is None:
            return place_apart(self._placement_state, group)
        with self._placement_state.restrict_to_nodes(
            self._placement_state.request_for(group),
            self._placement_state.node_mask(group.allowed_nodes),
        ):
            return place_apart(self._placement_state, group)

    def _pin_to_colocation_node(self, group: TaskGroup) -> TaskGroup | None:
        """Return the group pinned to its co-location group's node; None if it fits on none.

        A group that may preempt is then left unpinned, and its co-location group follows it.
        """
        colocation = group.colocation_group
        if colocation is None:
            return group
        target = self._colocation_targets.get(colocation.name)
        if target is None:
            target = choose_colocation_target(self._placement_state, group)
        elif target.node_id is None:  # the earlier, larger groups did not fit either
            target = replace(
                target,
                node_id=best_node_among(self._placement_state, group, target.large_enough_nodes),
            )
        self._colocation_targets[colocation.name] = target
        if target.node_id is not None:
            return replace(group, pinned_to=target.node_id)
        return group if group.spec.dray.preempt or not target.large_enough_nodes.any() else None

    def _build_placed_group(self, group: TaskGroup, filled: GroupPlacement) -> PlacedGroup:
        nodes = self._placement_state.view.nodes
        node_ids = tuple([nodes[row].node_id for row in filled.node_rows])
        slots, choices = group.slots[: len(node_ids)], tuple(filled.choices)
        if not filled.gpu_indices:
            return PlacedGroup(group.service, slots, node_ids, (), choices)
        gpu_ids = tuple(
            tuple(nodes[row].capacity.gpus[device].id for device in devices)
            for row, devices in zip(filled.node_rows, filled.gpu_indices, strict=True)
        )
        return PlacedGroup(group.service, slots, node_ids, gpu_ids, choices)

    def _explain_unplaced(
        self, group: TaskGroup, done: int, before: UnplacedSlots | None = None
    ) -> UnplacedSlots:
        """Return why the slots after the first ones have no node.

        Args:
            done: Number of slots that have one.
            before: The group's own refusal, if it was the one that its gang failed for.
        """
        request = self._placement_state.request_for(group)
        masks = placement_condition_masks(self._placement_state, group, request)
        if group.gang_name:
            nowhere = np.zeros(len(self._placement_state.view.nodes), dtype=np.bool_)
            masks.append((RefusalReason.GANG, nowhere))
        target = (
            None
            if group.colocation_group is None
            else self._colocation_targets[group.colocation_group.name]
        )
        if target is not None and target.node_id is None and target.large_enough_nodes.any():
            masks.append((RefusalReason.COLOCATION_GROUP_TOO_LARGE, target.large_enough_nodes))
        unplaced = explain_unplaced_slots(self._placement_state, group, masks, group.slots[done:])
        return unplaced if before is None else with_explanation_from(unplaced, before)


def with_explanation_from(gang_refusal: UnplacedSlots, before: UnplacedSlots) -> UnplacedSlots:
    """Return the refusal of a gang's group that did not fit itself, with its own advice."""
    return UnplacedSlots(
        gang_refusal.slots, gang_refusal.refusals, before.closest_node, before.explanation
    )


def _gang_end_index(groups: Sequence[TaskGroup], turns: Sequence[int], start: int) -> int:
    """Return the end of the gang that begins at a position."""
    gang = groups[turns[start]].gang_name
    end = start + 1
    while gang and end < len(turns) and groups[turns[end]].gang_name == gang:
        end += 1
    return end
