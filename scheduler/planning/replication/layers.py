"""Finds the databases in containers that a move or a conversion of volumes would delete."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from dray.cluster.node_messages import TaskLayer
from dray.errors import FailedPrecondition
from dray.model import TaskAssignment
from dray.names import NodeId
from dray.scheduler.planning.reconcile.data.copies import NodeObservations
from dray.scheduler.planning.reconcile.data.layer_databases import needs_layer
from dray.scheduler.planning.reconcile.data.users import list_tasks
from dray.scheduler.planning.replication.trial_placement import list_sidecars
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey


def list_replaced_tasks(
    snapshot: Snapshot, keys: Iterable[VolumeKey]
) -> Iterator[tuple[NodeId, TaskAssignment]]:
    """Yield the tasks that stop with some volumes, unless their containers' files may be lost."""
    for node_id, task in list_paused_tasks(snapshot, keys):
        if needs_layer(snapshot, task.slot.service_key):
            yield node_id, task


def list_paused_tasks(
    snapshot: Snapshot, keys: Iterable[VolumeKey]
) -> Iterator[tuple[NodeId, TaskAssignment]]:
    """Yield the tasks that stop with some volumes."""
    users = [item for key in keys for item in list_tasks(snapshot, key)]
    user_ids = {task.task_id for _, task in users}
    sidecars = list_sidecars(snapshot, {task.slot.service_key for _, task in users})
    for node_id in sorted({node_id for node_id, _ in users}):
        for task in snapshot.assignments[node_id].tasks:
            is_replaced = task.task_id in user_ids or task.slot.service_key in sidecars
            if is_replaced and not task.stop:
                yield node_id, task


def find_layer_refusal(
    snapshot: Snapshot, nodes: NodeObservations, keys: Iterable[VolumeKey]
) -> FailedPrecondition | None:
    """Return why the services of some volumes must not stop, as far as nodes have reported."""
    for node_id, task in list_replaced_tasks(snapshot, keys):
        layer = nodes[node_id].layers.get(task.task_id) if node_id in nodes else None
        if layer is not None and layer.databases:
            return build_layer_refusal(task, layer)
    return None


def build_layer_refusal(task: TaskAssignment, layer: TaskLayer) -> FailedPrecondition:
    """Return the error for a task whose container holds a database, or cannot be inspected."""
    name = f"{task.slot.project}/{task.slot.service}"
    if not layer.databases:
        return FailedPrecondition(
            f"stopping {name} might delete a database in its container ({layer.problem})",
            hint=f"retry, or run `dray stop {name}` first if it has none",
        )
    path = layer.databases[0].path
    return FailedPrecondition(
        f"stopping {name} would delete the database at {path}, which is outside any volume",
        hint=f"`dray status` shows how to keep it; to give it up, run `dray stop {name}` and retry",
    )
