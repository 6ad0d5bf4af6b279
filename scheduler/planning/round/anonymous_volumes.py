"""Places a slot's next task on the node that has the slot's anonymous volumes, if it fits there.

This concerns the volumes that have no pin (`reconcile/data/anonymous_pins`), such as caches and
those of several replicas. Their services still fail over and leave a drained node.
A slot's kept container (`reconcile/kept_tasks`) draws it in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, TypeAlias

from dray.model import SlotKey
from dray.names import NodeId
from dray.scheduler.planning.placement import PlacementResult, TaskGroup
from dray.scheduler.planning.reconcile import (
    ActionReason,
    CreateTask,
    ForgetTask,
    MoveTask,
    ObservedState,
    Plan,
)
from dray.scheduler.store.core.snapshot import Snapshot

_StartAction: TypeAlias = CreateTask | MoveTask
_GroupsAndPlacement: TypeAlias = tuple[list[TaskGroup], PlacementResult]

_SAME_NODE_REASONS: Final = frozenset(
    {ActionReason.NEW_SLOT, ActionReason.NEW_REVISION, ActionReason.ROLLED_BACK, ActionReason.ENDED}
)


def anonymous_volume_nodes(
    snapshot: Snapshot, observed: ObservedState, plan: Plan
) -> dict[SlotKey, list[NodeId]]:
    """Return the nodes that have anonymous volumes of each slot, the last used first."""
    copies = sorted(
        (-used_unix_s, node_id, slot)
        for node_id, node in observed.nodes.items()
        if node.anonymous_volumes and node_id in snapshot.nodes
        for slot, used_unix_s in node.anonymous_volumes.items()
    )
    homes: dict[SlotKey, list[NodeId]] = {}
    for _, node_id, slot in copies:
        homes.setdefault(slot, []).append(node_id)
    for action in plan.actions if homes else ():
        # The end of a task may be known before the time at which it last used its volumes.
        if isinstance(action, ForgetTask) and action.node_id in homes.get(action.slot, ()):
            homes[action.slot].remove(action.node_id)
            homes[action.slot].insert(0, action.node_id)
    for action in plan.actions if snapshot.kept_tasks else ():
        if isinstance(action, CreateTask) and action.kept is not None:
            homes[action.slot] = [action.kept.node_id]
    return homes


def place_near_anonymous_volumes(
    wanted: Sequence[_StartAction],
    homes: Mapping[SlotKey, Sequence[NodeId]],
    plan: Plan,
    place: Callable[[Sequence[_StartAction]], _GroupsAndPlacement],
) -> _GroupsAndPlacement:
    """Place new tasks; those that do not fit beside their volumes go to any node.

    Args:
        wanted: The actions that need a node.
        homes: The result of `anonymous_volume_nodes`.
        place: Returns the groups and the placement of actions, without changing anything.
    """
    at_home = (
        {action.slot: action for action in _restrict_to_volume_nodes(wanted, homes)}
        if homes
        else {}
    )
    groups, placement = place([at_home.get(action.slot, action) for action in wanted])
    if not at_home:
        return groups, placement
    failed = {slot for unplaced in placement.unplaced for slot in unplaced.slots}
    failed = (failed | {eviction.slot for eviction in placement.evictions}) & at_home.keys()
    if not failed:
        return groups, placement
    # The ended task still takes its capacity in this round. Its removal starts the next one.
    postponed = failed & {action.slot for action in plan.actions if isinstance(action, ForgetTask)}
    return place(
        [
            action if action.slot in failed else at_home.get(action.slot, action)
            for action in wanted
            if action.slot not in postponed
        ]
    )


def _restrict_to_volume_nodes(
    wanted: Sequence[_StartAction],
    homes: Mapping[SlotKey, Sequence[NodeId]],
) -> Iterator[CreateTask]:
    """Yield the actions that are free to go to their volumes, restricted to that node."""
    for action in wanted:
        nodes = homes.get(action.slot)
        if (
            not nodes
            or not isinstance(action, CreateTask)
            or action.reason not in _SAME_NODE_REASONS
        ):
            continue
        if action.pinned_to is not None or action.household is not None:
            continue
        if action.among is None or nodes[0] in action.among:
            yield replace(action, among=frozenset(nodes[:1]))
