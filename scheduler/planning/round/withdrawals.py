"""Decides which stops wait until their node no longer receives visitors.

The stop gate reports such a wait, and the leader's entry loop then withdraws the node.
"""

from __future__ import annotations

from dray.cluster.entry import is_local_proxy
from dray.model import NetworkMode, PublishMode, SlotKey
from dray.names import NodeId, TaskId
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.store.core.snapshot import Snapshot


def list_visited_nodes(snapshot: Snapshot, *, includes_last: bool = False) -> frozenset[NodeId]:
    """Return the nodes that clients may be sent to, and that should not stop yet.

    Args:
        includes_last: Also those that no other node can replace, for which waiting does not help.
    """
    if (decision := snapshot.entry_decision) is None:
        return frozenset()
    current = () if decision.is_last_resort and not includes_last else decision.nodes
    return frozenset(node.node_id for node in (*current, *decision.leaving))


def describe_withdrawal(snapshot: Snapshot, node_id: NodeId) -> str:
    """Return why clients may still be sent to a node; empty: there is nothing to wait for."""
    if snapshot.entry_decision is None or node_id not in list_visited_nodes(snapshot):
        return ""
    waits = {node.node_id: node.wait for node in snapshot.entry_decision.leaving}
    return waits.get(node_id) or "it has not been withdrawn yet"


def receives_visitors(context: PlanningContext, slot: SlotKey, task_id: TaskId) -> bool:
    """Return whether a task's stop would close a port that visitors use on its node."""
    key = slot.service_key
    items = context.assigned_tasks.get(key, {}).get(slot.slot, ())
    item = next((item for item in items if item.task.task_id == task_id), None)
    if item is None or context.observed.is_task_broken(task_id):
        return False
    if (record := context.snapshot.service_revision(key, item.task.service_revision)) is None:
        return False
    spec = record.spec
    has_host_port = any(port.mode is PublishMode.HOST for port in spec.ports)
    listens_on_host = has_host_port or spec.task.network_mode is NetworkMode.HOST
    # Only a proxy makes its node withdraw. Others wait if a drain withdraws the node anyway.
    is_drained = context.must_be_emptied(item.node_id)
    return is_local_proxy(key, spec.ports) or (listens_on_host and is_drained)
