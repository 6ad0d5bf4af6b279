"""Finds the databases in containers that a move or a conversion of volumes would delete."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from dray.cluster.node_messages import TaskLayer
from dray.errors import FailedPrecondition
from dray.model import TaskAssignment
from dray.names import NodeId
from dray.scheduler.planning.reconcile.data.copies import NodeObservations
from dray.scheduler.planning.reconcile.data.layer_databases import needs_layer
from dray.scheduler.planning.reconcile.data.users import (
    find_owner_slots,
    list_services,
    list_tasks,
)
from dray.scheduler.planning.replication.trial_placement import list_sidecars
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey


def list_replaced_tasks(
    snapshot: Snapshot, keys: Collection[VolumeKey]
) -> Iterator[tuple[NodeId, TaskAssignment]]:
    """Yield the tasks whose containers go with some volumes, unless their files may be lost."""
    for node_id, task in (*list_paused_tasks(snapshot, keys), *_list_kept_tasks(snapshot, keys)):
        if needs_layer(snapshot, task.slot.service_key):
            yield node_id, task


def _list_kept_tasks(
    snapshot: Snapshot, keys: Collection[VolumeKey]
) -> Iterator[tuple[NodeId, TaskAssignment]]:
    """Yield the stopped tasks whose containers mount some volumes, and their sidecars."""
    for key in keys if snapshot.kept_tasks else ():
        pin, owners = snapshot.volume_pins.get(key), find_owner_slots(snapshot, key)
        users = list_services(snapshot, key)
        services = {*users, *list_sidecars(snapshot, users, with_stopped=True)}
        for slot, task in snapshot.kept_tasks.items():
            is_user = slot.service_key in services and (not owners or slot.slot in owners)
            if is_user and pin is not None and pin.node_id == task.node_id:
                yield task.node_id, task.to_assignment()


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
    snapshot: Snapshot, nodes: NodeObservations, keys: Collection[VolumeKey]
) -> FailedPrecondition | None:
    """Return why the containers of some volumes must stay, as far as nodes have reported."""
    for node_id, task in list_replaced_tasks(snapshot, keys):
        layer = nodes[node_id].layers.get(task.task_id) if node_id in nodes else None
        if layer is not None and layer.databases:
            return build_layer_refusal(task, layer)
    return None


def build_layer_refusal(task: TaskAssignment, layer: TaskLayer) -> FailedPrecondition:
    """Return the error for a task whose container holds a database, or cannot be inspected."""
    name = f"{task.slot.project}/{task.slot.service}"
    # A service that is stopped first gets a new container that has never run.
    discard = f"`dray stop {name}` and `dray create --force-recreate {task.slot.service}`"
    if not layer.databases:
        return FailedPrecondition(
            f"replacing the container of {name} might delete a database in it ({layer.problem})",
            hint=f"retry; if it has no database, first run {discard}",
        )
    path = layer.databases[0].path
    return FailedPrecondition(
        f"replacing the container of {name} would delete the database at {path}, "
        "which is outside any volume",
        hint=f"`dray status` shows how to keep it; to give it up, run {discard}, and retry",
    )
