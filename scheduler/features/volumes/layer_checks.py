"""Keeps replicated volumes in place if an automatic move would delete a container's database."""

from __future__ import annotations

from dray.errors import FailedPrecondition
from dray.scheduler.leader.node_checks import query_layer
from dray.scheduler.planning.reconcile.data.layer_databases import needs_layer
from dray.scheduler.planning.reconcile.node_checks import LayerNeed
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.planning.replication.trial_placement import list_sidecars
from dray.scheduler.state.core.interfaces import RelayBroker


async def require_no_layer_database(
    relays: RelayBroker, view: ReplicationView, group: VolumeGroup
) -> None:
    """Have a group's node inspect the containers that a move would replace.

    Raises:
        FailedPrecondition: One holds a database outside its mounts, or that is not known.
    """
    snapshot, node = view.snapshot, view.observed.nodes.get(group.node_id)
    assignment = snapshot.assignments.get(group.node_id)
    if assignment is None or (node and node.info and not node.info.inspects_layers):
        return
    moving = {*group.services, *list_sidecars(snapshot, group.running_services)}
    for task in assignment.tasks:
        key = task.slot.service_key
        if task.stop or key not in moving or not needs_layer(snapshot, key):
            continue
        need = LayerNeed(key, task.service_revision, group.node_id, task.task_id)
        layer, name = await query_layer(relays, need), f"{key.project}/{key.service}"
        if layer.databases:
            cause = f"{name} has a database in its container, at {layer.databases[0].path}"
        elif layer.problem:
            cause = f"{name} may have a database in its container ({layer.problem})"
        else:
            continue
        command = f"dray volume move {group.volumes[0].display_name} NODE"
        raise FailedPrecondition(f"{cause}; `{command}` moves it without that database")
