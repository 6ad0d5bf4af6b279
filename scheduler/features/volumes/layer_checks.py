"""Refuses a move or a conversion of volumes that would delete a database in a container."""

from __future__ import annotations

from dray.scheduler.features.volumes.attempt import Attempt
from dray.scheduler.features.volumes.core.facts import key_of
from dray.scheduler.leader.node_checks import query_layer
from dray.scheduler.planning.reconcile.node_checks import LayerNeed
from dray.scheduler.planning.replication.layers import build_layer_refusal, list_replaced_tasks


async def require_no_layer_database(attempt: Attempt) -> None:
    """Have the containers inspected that an operation is about to replace; reports may be late.

    Raises:
        FailedPrecondition: One holds a database outside its mounts, or that is not known.
    """
    view, relays = attempt.term.view(), attempt.term.environment.relays
    for node_id, task in list_replaced_tasks(view.snapshot, [key_of(p) for p in attempt.pins]):
        need = LayerNeed(task.slot.service_key, task.service_revision, node_id, task.task_id)
        layer = await query_layer(relays, need)
        if layer.databases or layer.problem:
            raise build_layer_refusal(task, layer)
