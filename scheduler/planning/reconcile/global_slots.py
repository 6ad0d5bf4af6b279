"""Maps the slots of global services to nodes, and decides which of their tasks may stop.

The newest revision decides, with two exceptions. After an update has paused, nodes without a task
get the previous revision. And a revision that runs on fewer nodes stops the tasks on the others
only once it has proved healthy; otherwise a failing revision would have removed them for nothing.

A task on a node that is down stays assigned for a while, since no other node could replace it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dray.model import ServiceKey, ServiceModeKind, ServiceRecord
from dray.names import NodeId
from dray.scheduler.planning.placement.eligibility import is_eligible
from dray.scheduler.planning.reconcile.actions import ActionReason
from dray.scheduler.planning.reconcile.failover import is_outcome_awaited
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.store.core.subnets import subnet_number

NODE_RETURN_TIMEOUT_S: Final = 300.0  # after the failover delay; outlasts the restart of a switch


def global_slot_nodes(
    context: PlanningContext,
    record: ServiceRecord,
    held: Mapping[int, list[AssignedTask]],
    before: ServiceRecord | None = None,
) -> dict[int, NodeId]:
    """Return the nodes by slot: a slot has the number of its node's subnet, from 1.

    Args:
        record: The revision that tasks are updated to.
        before: The revision for nodes without a task; None: the same.
    """
    homes = {}
    range_cidr = context.snapshot.cluster.range_cidr
    kept = context.list_kept_tasks(ServiceKey(record.project, record.spec.name)).values()
    restarting = {task.node_id for task in kept if task.is_restarting}
    for node_id in sorted(context.snapshot.nodes):
        node = context.snapshot.nodes[node_id]
        number = subnet_number(range_cidr, node.subnet) + 1
        has_task = node_id in restarting or any(
            item.node_id == node_id and not item.task.stop for item in held.get(number, [])
        )
        revision = record if has_task or before is None else before
        if should_have_task(context, revision, node_id, has_task=has_task):
            homes[number] = node_id
    return homes


def node_slot_numbers(context: PlanningContext) -> set[int]:
    """Return the numbers of all registered nodes' slots."""
    range_cidr = context.snapshot.cluster.range_cidr
    nodes = context.snapshot.nodes.values()
    return {subnet_number(range_cidr, node.subnet) + 1 for node in nodes}


def should_have_task(
    context: PlanningContext, record: ServiceRecord, node_id: NodeId, *, has_task: bool
) -> bool:
    """Return whether a node should have a task; an unknown node keeps what it has."""
    if context.is_down(node_id) or context.must_be_emptied(node_id):
        return False
    observed = context.node_observation(node_id)
    if observed is None or observed.info is None:
        return has_task
    node = context.snapshot.nodes[node_id]
    if not is_eligible(record.spec, node, observed.info, has_task=has_task):
        return False
    return has_task or context.is_schedulable(node_id)


def global_stop_reason(context: PlanningContext, items: list[AssignedTask]) -> ActionReason:
    """Return the reason why a slot of a global service must end."""
    node_id = items[0].node_id
    if not context.is_registered(node_id):
        return ActionReason.NODE_REMOVED
    if context.is_down(node_id):
        return ActionReason.NODE_DOWN
    if context.must_be_emptied(node_id):
        return ActionReason.NODE_DRAINED
    return ActionReason.NODE_UNSUITABLE


def should_wait_for_node_return(
    context: PlanningContext, target_record: ServiceRecord, item: AssignedTask
) -> bool:
    """Return whether a task stays assigned to a node that is down, to keep running if it returns.

    Args:
        target_record: The revision that tasks are updated to.
    """
    key = item.task.slot.service_key
    failover_unix_s = context.failover_due_unix_s(item.node_id, key)
    return (
        failover_unix_s is not None
        and not item.task.stop
        and context.is_registered(item.node_id)
        and not context.must_be_emptied(item.node_id)
        and context.are_revisions_equivalent(
            key, item.task.service_revision, target_record.revision
        )
        and not context.has_passed_else_wake_at(failover_unix_s + NODE_RETURN_TIMEOUT_S)
    )


def is_global_job_unfinished(
    context: PlanningContext, record: ServiceRecord, item: AssignedTask
) -> bool:
    """Return whether a global job's task stays on a node that is down or drained.

    Otherwise it would run a second time when that node takes tasks again.
    """
    return (
        record.spec.mode.kind is ServiceModeKind.GLOBAL_JOB
        and context.is_registered(item.node_id)
        and (context.is_down(item.node_id) or context.must_be_emptied(item.node_id))
        and context.matches_revision(item, record.revision)
        and is_outcome_awaited(context, record.spec, item)
    )


def should_keep_until_update_proven(
    context: PlanningContext, target_record: ServiceRecord, item: AssignedTask
) -> bool:
    """Return whether a task keeps running on a node that the new revision does not use.

    That is the case if its own revision would still use the node.

    Args:
        target_record: The revision that tasks are updated to, and that has not run well yet.
    """
    key = ServiceKey(target_record.project, target_record.spec.name)
    record = context.snapshot.service_revision(key, item.task.service_revision)
    return (
        record is not None
        and record.revision < target_record.revision
        and record.spec.mode.kind is ServiceModeKind.GLOBAL
        and not item.task.stop
        and not context.has_reported_final_exit(item)
        and not context.are_revisions_equivalent(key, record.revision, target_record.revision)
        and context.is_registered(item.node_id)
        and should_have_task(context, record, item.node_id, has_task=True)
    )
