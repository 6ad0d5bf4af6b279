"""Falls back from a start-first to a stop-first update when both tasks do not fit.

That happens when the new task needs the old one's host port, its place under
`max_replicas_per_node`, or its memory: start-first would wait forever. So an unplaced new task that
would fit on the old task's node without it replaces it there stop-first, with a note for users.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import replace
from typing import Final, TypeAlias

from dray.model import ServiceKey, SlotKey, UpdateOrder
from dray.scheduler.planning import reasons
from dray.scheduler.planning.placement import (
    PlacementResult,
    PlacementView,
    TaskGroup,
    UnplacedSlots,
    place,
    update_placement_view,
)
from dray.scheduler.planning.reconcile import (
    Action,
    AssignedTask,
    ForgetTask,
    MoveTask,
    Plan,
    PlanScope,
    StatusNote,
    StopTask,
    TaskIndex,
    service_display_name,
)
from dray.scheduler.planning.reconcile.actions import UPDATE_REASONS
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.store.core.snapshot import Snapshot

SLOTS_TRIED_MAX: Final = 50  # slots that are tried in one round; the others wait for the next ones
_AssignedTasks: TypeAlias = Mapping[ServiceKey, Mapping[int, list[AssignedTask]]]


def fall_back_to_stop_first(
    snapshot: Snapshot,
    node_columns: ClusterViewBuilder,
    view: PlacementView,
    plan: Plan,
    groups: Sequence[TaskGroup],
    placement: PlacementResult,
    scope: PlanScope | None,
) -> tuple[Plan, PlacementResult]:
    """Return the plan with such updates changed to stop-first, and the placement without them.

    Args:
        view: The view that placement used.
        groups: The groups that were to be placed.
        scope: The scope of the plan, or None.
    """
    if not placement.unplaced:
        return plan, placement
    refused = {slot: unplaced for unplaced in placement.unplaced for slot in unplaced.slots}
    taken = {node_id for group in placement.groups for node_id in group.node_ids}
    evicting = {eviction.slot for eviction in placement.evictions}
    group_of = {slot: group for group in groups for slot in group.slots}
    converted: dict[SlotKey, MoveTask] = {}
    tries = 0
    held = TaskIndex(snapshot) if scope is None else scope.assigned_tasks
    moving = {a.slot.service_key for a in plan.actions if isinstance(a, StopTask | ForgetTask)}
    for action in plan.actions:
        if not _is_unplaced_update(action, refused, evicting) or tries >= SLOTS_TRIED_MAX:
            continue
        assert isinstance(action, MoveTask)
        service = action.slot.service_key
        if action.old_node_id in taken or service in moving or _has_stopping_task(held, service):
            continue  # something changes there already: check again in the next round
        tries += 1
        alone = replace(
            group_of[action.slot], slots=(action.slot,), gang_name="", colocation_group=None
        )
        if _fits_without_old_task(snapshot, node_columns, view, action, alone):
            converted[action.slot] = replace(action, order=UpdateOrder.STOP_FIRST)
            taken.add(action.old_node_id)
    ending = _slots_with_stopping_task(refused, held)
    if not converted and not ending:
        return plan, placement
    notes = {
        service_display_name(slot.service_key): refused[slot].refusals[0].reason
        for slot in converted
    }
    new_notes = tuple(
        StatusNote(subject, reasons.OverlapDoesNotFit(reason)) for subject, reason in notes.items()
    )
    actions = tuple(converted.get(action.slot, action) for action in plan.actions)
    left = _without_slots(placement.unplaced, converted.keys() | ending)
    return (
        replace(plan, actions=actions, notes=(*plan.notes, *new_notes)),
        replace(placement, unplaced=left),
    )


def _is_unplaced_update(
    action: Action, refused: Mapping[SlotKey, UnplacedSlots], evicting: AbstractSet[SlotKey]
) -> bool:
    """Return whether an action is a start-first update whose new task was not placed."""
    return (
        isinstance(action, MoveTask)
        and action.order is UpdateOrder.START_FIRST
        and action.reason in UPDATE_REASONS
        and action.slot in refused
        and action.slot not in evicting
    )


def _fits_without_old_task(
    snapshot: Snapshot,
    node_columns: ClusterViewBuilder,
    view: PlacementView,
    action: MoveTask,
    group: TaskGroup,
) -> bool:
    """Return whether the new task would fit on the old one's node without the old one."""
    node = node_columns.node_without_tasks(snapshot, action.old_node_id, {action.old_task_id})
    if node is None:
        return False
    result = place(update_placement_view(view, [node]), [group])
    return any(action.old_node_id in placed.node_ids for placed in result.groups)


def _has_stopping_task(held: _AssignedTasks, service: ServiceKey) -> bool:
    """Return whether a task of a service is stopping, which will free capacity."""
    return any(item.task.stop for items in held.get(service, {}).values() for item in items)


def _slots_with_stopping_task(refused: Iterable[SlotKey], held: _AssignedTasks) -> set[SlotKey]:
    """Return the slots that have a stopping task, which will free capacity."""
    return {
        slot
        for slot in refused
        if any(item.task.stop for item in held.get(slot.service_key, {}).get(slot.slot, ()))
    }


def _without_slots(
    unplaced: Iterable[UnplacedSlots], slots: AbstractSet[SlotKey]
) -> tuple[UnplacedSlots, ...]:
    remaining = []
    for group in unplaced:
        left = tuple(slot for slot in group.slots if slot not in slots)
        if left:
            remaining.append(group if len(left) == len(group.slots) else replace(group, slots=left))
    return tuple(remaining)
