"""Chooses whether an update starts the new task or stops the old one first."""

from __future__ import annotations

from dray.cluster.stop_first import stop_first_reason
from dray.model import GLOBAL_KINDS, MountKind, ServiceKey, ServiceSpec, UpdateOrder, has_data
from dray.scheduler.planning.placement.eligibility import is_eligible
from dray.scheduler.planning.reconcile.data.anonymous_volumes import list_anonymous_volumes
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask


def choose_update_order(
    context: PlanningContext, key: ServiceKey, target: ServiceSpec, *, is_rollback: bool
) -> tuple[UpdateOrder, str]:
    """Return the order, and why it is stop-first if a user would expect otherwise.

    Args:
        target: What the new tasks run.
    """
    spec = context.snapshot.services[key].spec
    policy = spec.rollback if is_rollback else spec.update
    if policy.order is UpdateOrder.START_FIRST:
        reason = stop_first_reason(spec)
        if not reason and list_anonymous_volumes(context.snapshot, key.project, target):
            reason = "both would write to the data in one anonymous volume"
    elif (
        policy.has_default_order
        and (spec.update.has_default_order or spec.update.order is UpdateOrder.START_FIRST)
        and _is_overlap_safe(context, key, target)
    ):
        reason = "" if _has_memory_for_both(context, key, target) else "no node has memory for both"
    else:
        return UpdateOrder.STOP_FIRST, ""
    return UpdateOrder.STOP_FIRST if reason else UpdateOrder.START_FIRST, reason


def _is_overlap_safe(context: PlanningContext, key: ServiceKey, target: ServiceSpec) -> bool:
    """Return whether all replicas serve a port, and two tasks of one would share nothing."""
    verdict = context.snapshot.port_verdicts.get(key)
    if verdict is None or verdict.has_standbys or not _may_run_twice(target):
        return False
    tasks = [item for items in context.assigned_tasks.get(key, {}).values() for item in items]
    for revision in {item.task.service_revision for item in tasks}:
        record = context.snapshot.service_revision(key, revision)
        # A published port has one target for all tasks, and the stop gate checks that it is free.
        if record is None or record.spec.ports != target.ports or not _may_run_twice(record.spec):
            return False
    return not any(
        _has_anonymous_volume(context, item)
        for item in tasks
        if (record := context.snapshot.service_revision(key, item.task.service_revision))
        and not target.keeps_tasks_of(record.spec)
    )


def _may_run_twice(spec: ServiceSpec) -> bool:
    container, options = spec.task.container, spec.dray
    volumes = (m for m in container.mounts if m.kind in (MountKind.VOLUME, MountKind.CLUSTER))
    return not (
        options.singleton
        or options.skips_port_check
        or options.preempt  # the second task would displace another service
        or spec.task.lenders
        or has_data(container)
        or any(not mount.read_only for mount in volumes)
        or stop_first_reason(spec)
    )


def _has_anonymous_volume(context: PlanningContext, item: AssignedTask) -> bool:
    """Return whether a task may have a volume from its image, which its successor inherits."""
    node, slot = context.node_observation(item.node_id), item.task.slot
    if node is not None and (node.has_reported_all_volumes or slot in node.anonymous_volumes):
        return slot in node.anonymous_volumes
    # A new leader continues a replacement in the order in which it began.
    return not (context.is_down(item.node_id) or _has_two_tasks(context, slot.service_key))


def _has_two_tasks(context: PlanningContext, key: ServiceKey) -> bool:
    return any(len(items) > 1 for items in context.assigned_tasks.get(key, {}).values())


def _has_memory_for_both(context: PlanningContext, key: ServiceKey, spec: ServiceSpec) -> bool:
    """Return whether a second task fits by measurement; placement refuses only reservations."""
    slots = context.assigned_tasks.get(key, {}).values()
    if _has_two_tasks(context, key):  # the successor already uses that memory
        return True
    usages = (context.observed.usage.get(items[0].task.task_id) for items in slots)
    needed_bytes = max((usage.needed_bytes for usage in usages if usage), default=0)
    fits = [
        node.usage.memory_total_bytes - node.usage.memory_bytes >= needed_bytes
        for node_id, record in context.snapshot.nodes.items()
        if (node := context.node_observation(node_id)) and node.info and node.usage
        if node.usage.memory_total_bytes and context.is_schedulable(node_id)
        if is_eligible(spec, record, node.info)
    ]
    return all(fits) or (any(fits) and spec.mode.kind not in GLOBAL_KINDS)
