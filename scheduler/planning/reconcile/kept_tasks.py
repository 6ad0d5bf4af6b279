"""Lets a slot that stops for a while start again in the container that it had.

Such a task leaves its node's assignment like any other, so it holds no capacity. A `KeptTask` is
stored first, which tells the node to keep the container. The slot's next task then has the same id,
provided that it goes to the same node. It is assigned once the node has stopped reporting the old
one, so the rest of the planner sees a new task.

A `docker start` of such a container starts its service, if that has one replica. The node lets a
startable one run and reports that, and `features/containers/engine_starts.py` scales it up.

The record is deleted, and with it the container, when the slot's definition or node changes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Final, TypeAlias

from dray.model import GLOBAL_KINDS, ServiceKey, ServiceRevision, SlotKey
from dray.names import TaskId
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reconcile.actions import (
    Action,
    ActionReason,
    CreateTask,
    DeleteVerdict,
    ForgetTask,
    StopTask,
    StoreVerdict,
)
from dray.scheduler.planning.reconcile.data.layer_databases import needs_layer
from dray.scheduler.planning.reconcile.global_slots import should_have_task
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.services import ServicePlan
from dray.scheduler.store.core.kept_records import KeptTask
from dray.scheduler.store.core.records import VolumePin

_PAUSE_REASONS: Final = frozenset(
    {
        ActionReason.SCALED_DOWN,
        ActionReason.RESTARTED,
        ActionReason.VOLUME_HELD,
        ActionReason.MEMBER_VOLUME_MOVED,
    }
)
# These operations remove a volume from its engine, which refuses while a container has it. A
# `docker start` during their last copy would also write to the data that they leave behind.
_LEAVING_KINDS: Final = frozenset({"conversion", "move", "transfer"})
_PinLister: TypeAlias = Callable[[ServiceKey, ServiceRevision, int], Sequence[VolumePin]]


def keep_stopped_tasks(
    context: PlanningContext, key: ServiceKey, plan: ServicePlan, list_pins: _PinLister
) -> None:
    """Add the changes of a service's kept tasks to its plan, and have new tasks resume them."""
    stored = context.list_kept_tasks(key)
    if not stored and not plan.stop_actions:
        return
    ending = {action.task_id for action in plan.stop_actions}
    kept: dict[SlotKey, KeptTask] = {}
    for task in (*stored.values(), *_list_pausing_tasks(context, plan)):
        if _can_resume(context, task, plan.target_revision, ending):
            pins = list_pins(key, task.service_revision, task.slot.slot)
            if _has_volumes(task, pins):
                kept[task.slot] = _update(context, task, plan.target_revision, pins)
    for slot, task in stored.items():
        if slot not in kept:
            plan.verdicts.append(DeleteVerdict(task, "it runs again, or its container is outdated"))
    new = {slot: task for slot, task in kept.items() if task != stored.get(slot)}
    plan.verdicts += [StoreVerdict(task, "it may start again") for task in new.values()]
    unrecorded = {task.task_id for task in new.values()} - {t.task_id for t in stored.values()}
    plan.stop_actions = [
        action
        for action in plan.stop_actions
        if not (isinstance(action, ForgetTask) and action.task_id in unrecorded)
    ]
    starts = (
        _resume(context, action, kept.get(action.slot), plan) for action in plan.start_actions
    )
    plan.start_actions = [action for action in starts if action is not None]


def _list_pausing_tasks(context: PlanningContext, plan: ServicePlan) -> Iterator[KeptTask]:
    for action in plan.stop_actions:
        is_end = isinstance(action, StopTask | ForgetTask) and action.reason in _PAUSE_REASONS
        for item in _list_slot_tasks(context, action.slot) if is_end else ():
            task = item.task
            if task.task_id == action.task_id:
                kind = context.snapshot.services[task.slot.service_key].spec.mode.kind
                # A stopped global service needs no placement either: its slot has only this node.
                is_restarting = action.reason is ActionReason.RESTARTED or (
                    action.reason is ActionReason.SCALED_DOWN and kind in GLOBAL_KINDS
                )
                yield KeptTask(
                    *(task.slot, task.task_id, item.node_id, task.service_revision),
                    *(task.gpu_ids, is_restarting),
                )


def _update(
    context: PlanningContext, task: KeptTask, target: ServiceRevision, pins: Sequence[VolumePin]
) -> KeptTask:
    """Return a kept task with its service's revision, and with whether a user may start it now."""
    record = context.snapshot.services[task.slot.service_key]
    is_refused = task.is_start_refused and task.service_revision == target
    # One that has been started stays startable until it is assigned.
    is_single = record.stopped_replicas == 1 if record.spec.is_stopped else task.is_startable
    is_startable = (
        is_single
        and not (is_refused or record.spec.dray.singleton or context.is_drained(task.node_id))
        and not any(pin.is_held or pin.running_operation for pin in pins)
    )
    return replace(
        task, service_revision=target, is_startable=is_startable, is_start_refused=is_refused
    )


def _list_slot_tasks(context: PlanningContext, slot: SlotKey) -> Sequence[AssignedTask]:
    return context.assigned_tasks.get(slot.service_key, {}).get(slot.slot, ())


def _can_resume(
    context: PlanningContext, task: KeptTask, target: ServiceRevision, ending: set[TaskId]
) -> bool:
    """Return whether a slot has no running task, and its next one could be this one."""
    key = task.slot.service_key
    record = context.snapshot.services[key]
    if record.spec.mode.kind in GLOBAL_KINDS:
        running = context.snapshot.service_revision(key, target) or record
        is_wanted = task.is_restarting and context.is_registered(task.node_id)
        if is_wanted and not record.spec.is_stopped:
            is_wanted = context.keeps_tasks(task.node_id) and should_have_task(
                context, running, task.node_id, has_task=True
            )
    else:
        is_wanted = task.slot.slot <= max(record.spec.mode.replicas, record.stopped_replicas)
    items = _list_slot_tasks(context, task.slot)
    return (
        is_wanted
        and record.spec.keeps_containers
        and context.is_registered(task.node_id)
        and all(item.task.stop or item.task.task_id in ending for item in items)
        and context.are_revisions_equivalent(key, task.service_revision, target)
    )


def _has_volumes(task: KeptTask, pins: Sequence[VolumePin]) -> bool:
    """Return whether a task's volumes are still on its node, and are to stay in its engine."""
    for pin in pins:
        operation = pin.running_operation
        is_leaving = pin.is_held and operation is not None and operation.kind in _LEAVING_KINDS
        if is_leaving or pin.node_id != task.node_id:
            return False
    return True


def _resume(
    context: PlanningContext, action: Action, task: KeptTask | None, plan: ServicePlan
) -> Action | None:
    """Return a slot's new task with its kept one; None: it waits for that task or its node."""
    if task is None or not isinstance(action, CreateTask):
        return action
    key, node_id = task.slot.service_key, task.node_id
    is_allowed = action.pinned_to in (None, node_id) and node_id in (action.among or {node_id})
    is_same = context.are_revisions_equivalent(key, task.service_revision, action.service_revision)
    if context.is_down(node_id) or not is_allowed or not is_same:
        return action
    node = context.node_observation(node_id)
    layer = node.layers.get(task.task_id) if node else None
    has_database = bool(layer and layer.databases) and needs_layer(context.snapshot, key)
    is_usable = context.keeps_tasks(node_id) and not context.is_engine_unavailable(node_id)
    if not context.has_current_reports(node_id):
        if not (is_usable or has_database):
            return action
        plan.add_note(key, reasons.KeptContainerWaits(context.node_name(node_id)))
        return None
    is_assigned = any(
        item.task.task_id == task.task_id for item in _list_slot_tasks(context, task.slot)
    )
    if is_assigned or task.task_id in context.observed.attempts:
        return None
    # On another node it would start without its database, and one that a user has started runs
    # already. So placement has no say in those cases.
    must_stay = task.is_restarting or has_database or context.is_started_by_user(task)
    return replace(action, kept=replace(task, is_restarting=must_stay))
