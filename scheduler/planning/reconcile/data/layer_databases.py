"""Keeps a task on its node while its container holds a database outside every mount.

A move would delete that database with the container. Nodes report such databases, but may be late,
so the node inspects the container again before each move. Until it has responded, the task stays.
A node that is down cannot be asked, so a stored `DatabasePin` makes the task wait for it. Updates
are not held: waiting would not save the data.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from dray.cluster.node_messages import LayerDatabase, TaskLayer
from dray.model import (
    JOB_KINDS,
    AttemptState,
    ServiceKey,
    ServiceModeKind,
    TaskAssignment,
    VolumeLoss,
)
from dray.names import NodeId, TaskId
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reconcile.actions import Action, ActionReason, MoveTask, StopTask
from dray.scheduler.planning.reconcile.data.member_sets import has_replicating_peers
from dray.scheduler.planning.reconcile.inputs.observed import NodeObservation
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext, is_relief
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.node_checks import LayerNeed
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.volume_records import DatabasePin
from dray.views import DatabaseLoss

_VOLUNTARY_MOVES: Final = frozenset(
    {ActionReason.NODE_DRAINED, ActionReason.NODE_ISOLATED, ActionReason.REBALANCED}
)
# The task does not serve, and its node may be unable to inspect it: only a known database holds it.
_REPAIRING_MOVES: Final = frozenset({ActionReason.DISK_FULL, ActionReason.ENGINE_UNAVAILABLE})


def list_reported_layers(
    snapshot: Snapshot, node_id: NodeId, node: NodeObservation | None
) -> Iterator[tuple[TaskAssignment, TaskLayer]]:
    """Yield a node's tasks whose containers hold a database that counts, or cannot be inspected.

    That includes stopped tasks whose containers are kept.
    """
    if node is None or not node.layers:
        return
    assignment = snapshot.assignments.get(node_id)
    tasks = {task.task_id: task for task in (assignment.tasks if assignment else ())}
    tasks |= {
        kept.task_id: kept.to_assignment()
        for kept in snapshot.kept_tasks.values()
        if kept.node_id == node_id
    }
    for task in tasks.values():
        layer = node.layers.get(task.task_id)
        if layer is not None and not task.stop and needs_layer(snapshot, task.slot.service_key):
            yield task, layer


def list_layer_databases(
    snapshot: Snapshot, node_id: NodeId, node: NodeObservation | None
) -> Iterator[tuple[TaskAssignment, LayerDatabase]]:
    """Yield a node's tasks whose containers hold databases that count, each with the first."""
    for task, layer in list_reported_layers(snapshot, node_id, node):
        if layer.databases:
            yield task, layer.databases[0]


def list_database_losses(
    before: Snapshot, after: Snapshot, nodes: Mapping[NodeId, NodeObservation]
) -> tuple[DatabaseLoss, ...]:
    """Return the databases that a write deletes by replacing or stopping a task, or might."""
    losses = set()
    for node_id, node in nodes.items():
        for task, layer in list_reported_layers(before, node_id, node):
            key = task.slot.service_key
            old, record = before.services[key].spec, after.services.get(key)
            is_replaced = record is None or not record.spec.keeps_tasks_of(old)
            replicas = record.spec.scale if record else 0
            if record and record.spec.keeps_containers:
                replicas = replicas or record.stopped_replicas
            elif record:
                is_replaced |= record.awaits_restart(task.service_revision)
            if not is_replaced and replicas >= min(task.slot.slot, old.scale):
                continue
            name = f"{key.project}/{key.service}"
            if layer.databases:
                losses.add(DatabaseLoss(name, path=layer.databases[0].path))
            elif layer.problem:
                losses.add(DatabaseLoss(name, problem=layer.problem))
    return tuple(sorted(losses, key=lambda loss: (loss.service, loss.path, loss.problem)))


def find_reported_layer(
    context: PlanningContext, node_id: NodeId, task: TaskAssignment
) -> TaskLayer | None:
    """Return what a node has reported of a task's container, unless that may be lost."""
    node = context.node_observation(node_id)
    layer = node.layers.get(task.task_id) if node else None
    return layer if layer and _may_hold_data(context, task) else None


def list_container_pins(context: PlanningContext, key: ServiceKey) -> Iterator[DatabasePin]:
    """Yield a pin for each reported database that a service's containers would keep."""
    if not context.has_layer_findings or not _waits_for_containers(context, key):
        return
    for node_id, task in _list_containers(context, key):
        layer = find_reported_layer(context, node_id, task)
        if layer and layer.databases:
            yield DatabasePin(task.slot, node_id, layer.databases[0].path, task.task_id)


def holds_container(context: PlanningContext, pin: DatabasePin) -> bool:
    """Return whether a pin's task still has its container, and may have the database in it."""
    key, node = pin.slot.service_key, context.node_observation(pin.node_id)
    if not context.is_registered(pin.node_id) or not _waits_for_containers(context, key):
        return False
    # A node that has just connected, or cannot reach its engine, may not have read the container.
    attempt = context.observed.attempts.get(TaskId(pin.task_id))
    is_read = bool(node and node.has_reported_layers and attempt and attempt.container_id)
    is_gone = is_read and node is not None and pin.task_id not in node.layers
    tasks = (task for _, task in _list_containers(context, key, pin.slot.slot))
    return not is_gone and any(task.task_id == pin.task_id for task in tasks)


def _waits_for_containers(context: PlanningContext, key: ServiceKey) -> bool:
    spec = context.snapshot.services[key].spec
    return (
        spec.mode.kind is ServiceModeKind.REPLICATED
        and spec.keeps_containers
        and needs_layer(context.snapshot, key)
        and not has_replicating_peers(context.snapshot, key)
    )


def _list_containers(
    context: PlanningContext, key: ServiceKey, number: int | None = None
) -> Iterator[tuple[NodeId, TaskAssignment]]:
    """Yield the tasks of a service, or of one slot, whose containers are to stay."""
    slots = context.assigned_tasks.get(key, {})
    for items in slots.values() if number is None else [slots.get(number, [])]:
        yield from ((item.node_id, item.task) for item in items if not item.task.stop)
    for slot, kept in context.list_kept_tasks(key).items():
        if number in (None, slot.slot):
            yield kept.node_id, kept.to_assignment()


def find_move_obstacle(
    context: PlanningContext, actions: Sequence[Action], items: Sequence[AssignedTask]
) -> tuple[Action, reasons.Reason] | None:
    """Return the one of a slot's actions that could lose files, and why it has to wait."""
    for action in actions:
        move = action.next_move if isinstance(action, StopTask) else action
        if not isinstance(move, MoveTask):
            continue
        task = next(item.task for item in items if item.task.task_id == move.old_task_id)
        wait = None
        if move.reason in _VOLUNTARY_MOVES:
            wait = confirm_no_database(context, move.old_node_id, task, task.slot.service_key)
            wait = wait or _find_changed_files(context, move, task)
        elif move.reason in _REPAIRING_MOVES:
            layer = find_reported_layer(context, move.old_node_id, task)
            if layer is not None and layer.databases:
                wait = reasons.LayerDatabaseStays(layer.databases[0].path)
        if wait is not None:
            return action, wait
    return None


def _find_changed_files(
    context: PlanningContext, move: MoveTask, task: TaskAssignment
) -> reasons.Reason | None:
    """Return the files that keep a task from a move which only evens out the nodes."""
    if move.reason is not ActionReason.REBALANCED or is_relief(context.snapshot.moves, task.slot):
        return None
    key = task.slot.service_key
    need = LayerNeed(key, task.service_revision, move.old_node_id, task.task_id)
    check = (context.observed.node_checks or {}).get(need)
    files = check.changed_files if isinstance(check, TaskLayer) else None
    is_kept = context.snapshot.services[key].spec.keeps_containers
    has_files = is_kept and files and (files.count or files.problem)
    return reasons.ChangedFilesStay(files.paths) if files and has_files else None


def confirm_no_database(
    context: PlanningContext, node_id: NodeId, task: TaskAssignment, waiting: ServiceKey
) -> reasons.Reason | None:
    """Have a task's container inspected; return why it must not be deleted yet, or None.

    Args:
        waiting: The service to plan again when the node responds.
    """
    if not _may_hold_data(context, task):
        return None
    layer, checks = find_reported_layer(context, node_id, task), context.observed.node_checks
    if checks is not None:  # a preview asks no node
        need = LayerNeed(waiting, task.service_revision, node_id, task.task_id)
        context.node_needs.add(need)
        check = checks.get(need)
        assert check is None or isinstance(check, TaskLayer), need
        if (layer := layer or check) is None:
            return reasons.LayerUnknown(context.node_name(node_id))
    if layer is not None and layer.databases:
        return reasons.LayerDatabaseStays(layer.databases[0].path)
    if layer is not None and layer.problem:
        return reasons.LayerUnknown(context.node_name(node_id), layer.problem)
    return None


def _may_hold_data(context: PlanningContext, task: TaskAssignment) -> bool:
    attempt = context.observed.attempts.get(task.task_id)
    key = task.slot.service_key
    if not needs_layer(context.snapshot, key):
        return False
    if attempt is None or attempt.state is AttemptState.RUNNING:
        return True
    # A container that has crashed starts again, with its files.
    is_kept = context.snapshot.services[key].spec.keeps_containers and not task.stop
    return is_kept and bool(attempt.container_id)


def needs_layer(snapshot: Snapshot, key: ServiceKey) -> bool:
    """Return whether a service is meant to keep running, and does not accept the loss of data."""
    record = snapshot.services.get(key)
    if record is None or record.spec.mode.kind in JOB_KINDS:
        return False
    return record.spec.dray.volume_loss is not VolumeLoss.ACCEPT
