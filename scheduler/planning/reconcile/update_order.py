"""Chooses whether an update starts the new task or stops the old one first."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final

from dray.cluster.stop_first import describe_second_writer, stop_first_reason
from dray.data.databases import is_store
from dray.model import (
    GLOBAL_KINDS,
    MountKind,
    ServiceKey,
    ServiceRecord,
    ServiceSpec,
    UpdateOrder,
    has_data,
)
from dray.scheduler.planning.placement.eligibility import is_eligible
from dray.scheduler.planning.reasons import Reason, StopFirstRequired
from dray.scheduler.planning.reconcile.actions import ActionReason
from dray.scheduler.planning.reconcile.data.anonymous_volumes import list_anonymous_volumes
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.slots import DesiredSlot
from dray.scheduler.planning.reconcile.updates import UNFINISHED_ROLLOUT_STATES
from dray.scheduler.planning.rollout import RolloutStep
from dray.scheduler.store.core.records import RolloutVerdict
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RolloutState

_NO_MEMORY: Final = "no node has memory for both"


def with_update_order(
    context: PlanningContext,
    record: ServiceRecord,
    slot: DesiredSlot,
    step: RolloutStep,
    add_note: Callable[[Reason], None],
) -> tuple[DesiredSlot, str]:
    """Return the slot with the order of this step, and the reason from `choose_update_order`.

    A cause that users would not expect from their file also gets a note, which a dry run shows.
    """
    key, verdict = slot.key.service_key, step.verdict
    # In the step that decides on a rollback, the failed revision is still the target: a stop-first
    # order would then end the healthy task that a start-first update has kept.
    is_restoring = step.target_service_revision != record.revision
    if verdict is not None and verdict.has_conflict and is_restoring:
        # The failed task must not stay until the old one serves, since it prevents just that.
        return replace(
            slot, update_order=UpdateOrder.STOP_FIRST, replacement_reason=ActionReason.ROLLED_BACK
        ), ""
    if verdict is None or verdict.state not in UNFINISHED_ROLLOUT_STATES:
        return slot, ""
    order, reason = choose_update_order(
        context, key, slot.spec or record.spec, is_rollback=is_restoring
    )
    policy = record.spec.rollback if is_restoring else record.spec.update
    asks_for_overlap = policy.order is UpdateOrder.START_FIRST
    skips_canary = record.spec.dray.canary and not verdict.canary and not is_restoring
    if skips_canary and (conflict := find_file_conflict(context.snapshot, key, record.spec)):
        reason, asks_for_overlap = conflict, True
    if reason == _NO_MEMORY or (reason and asks_for_overlap):
        add_note(StopFirstRequired(reason))
    is_rollback = verdict.state is RolloutState.ROLLING_BACK
    is_only_replica = len(context.assigned_tasks.get(key, {})) == 1
    is_unproven = not (is_restoring or verdict.is_proven or verdict.canary)
    return replace(
        slot,
        update_order=order,
        replacement_reason=ActionReason.ROLLED_BACK if is_rollback else ActionReason.NEW_REVISION,
        keeps_old_task=is_only_replica and record.spec.update.has_default_order and is_unproven,
    ), reason


def with_stop_first_reason(step: RolloutStep, reason: str) -> RolloutVerdict | None:
    """Return the rollout of a step; while it runs, with its first reason for stop-first."""
    verdict = step.verdict
    is_canary = step.canary_slots is not None  # its old tasks stay, whatever the order
    if verdict is None or verdict.state is not RolloutState.RUNNING or is_canary:
        return verdict
    return replace(verdict, stop_first_reason=verdict.stop_first_reason or reason)


def choose_update_order(
    context: PlanningContext, key: ServiceKey, target: ServiceSpec, *, is_rollback: bool
) -> tuple[UpdateOrder, str]:
    """Return the order, and why it is stop-first unless the file says so.

    Args:
        target: What the new tasks run.
    """
    spec = context.snapshot.services[key].spec
    policy = spec.rollback if is_rollback else spec.update
    if policy.order is UpdateOrder.START_FIRST:  # the file wins, unless that cannot work
        reason = stop_first_reason(spec) or find_file_conflict(context.snapshot, key, target)
        return UpdateOrder.STOP_FIRST if reason else UpdateOrder.START_FIRST, reason
    asks_for_stop_first = any(
        not given.has_default_order and given.order is UpdateOrder.STOP_FIRST
        for given in (policy, spec.update)  # a rollback follows the update
    )
    if asks_for_stop_first:
        return UpdateOrder.STOP_FIRST, ""
    if obstacle := _find_overlap_obstacle(context, key, target):
        return UpdateOrder.STOP_FIRST, obstacle
    if not _has_memory_for_both(context, key, target):
        return UpdateOrder.STOP_FIRST, _NO_MEMORY
    return UpdateOrder.START_FIRST, ""


def choose_standing_order(
    snapshot: Snapshot, record: ServiceRecord, target: ServiceSpec
) -> UpdateOrder:
    """Return the order outside a rollout, as in a move, or in a start that follows a stop."""
    order, key = record.spec.update.order, ServiceKey(record.project, record.spec.name)
    has_conflict = order is UpdateOrder.START_FIRST and find_file_conflict(snapshot, key, target)
    return UpdateOrder.STOP_FIRST if has_conflict else order


def find_file_conflict(snapshot: Snapshot, key: ServiceKey, target: ServiceSpec) -> str:
    """Return why a new task would be a second writer of its replica's files; or ""."""
    project = snapshot.projects.get(key.project)
    if reason := describe_second_writer(target, project.spec.volumes if project else ()):
        return reason
    if list_anonymous_volumes(snapshot, key.project, target):
        return "both would write to the data in one anonymous volume"
    return ""


def get_listening_ports(snapshot: Snapshot, key: ServiceKey) -> Iterable[int]:
    """Return the ports that a service's containers are known to listen on."""
    verdict = snapshot.port_verdicts.get(key)
    return verdict.expected.listening if verdict else ()


def _find_overlap_obstacle(context: PlanningContext, key: ServiceKey, target: ServiceSpec) -> str:
    """Return why a replica must not have two tasks; empty: they serve a port and share nothing."""
    snapshot, verdict = context.snapshot, context.snapshot.port_verdicts.get(key)
    if verdict is None:  # a worker gains nothing from an overlap
        return _find_reason_to_run_alone(snapshot, key, target) or "it serves no declared port"
    tasks = [item for items in context.assigned_tasks.get(key, {}).values() for item in items]
    revisions = {item.task.service_revision for item in tasks}
    records = filter(None, (snapshot.service_revision(key, revision) for revision in revisions))
    specs = {record.revision: record.spec for record in records}
    replaced = {revision for revision, spec in specs.items() if not target.keeps_tasks_of(spec)}
    obstacles = {
        "its replicas take turns": verdict.has_standbys,
        "a running revision is no longer stored": len(specs) < len(revisions),
        # A published port has one target for all tasks, and the stop gate checks that it is free.
        "its ports change": any(spec.ports != target.ports for spec in specs.values()),
        "the new task inherits a volume": any(
            _has_anonymous_volume(context, item)
            for item in tasks
            if item.task.service_revision in replaced
        ),
    }
    alone = (_find_reason_to_run_alone(snapshot, key, spec) for spec in (target, *specs.values()))
    return next(filter(None, alone), "") or next(filter(obstacles.get, obstacles), "")


def _find_reason_to_run_alone(snapshot: Snapshot, key: ServiceKey, spec: ServiceSpec) -> str:
    container, options = spec.task.container, spec.dray
    volumes = (m for m in container.mounts if m.kind in (MountKind.VOLUME, MountKind.CLUSTER))
    obstacles = {
        "it is a singleton": options.singleton,
        "it is a store or broker": is_store(
            spec.task.container, get_listening_ports(snapshot, key)
        ),
        "x-dray.wait_for_ports is false": options.skips_port_check,
        "a second task would displace another service": options.preempt,
        "it shares a namespace": spec.task.lenders,
        "it writes to a volume or directory": has_data(container),
        "it writes to a volume": any(not mount.read_only for mount in volumes),
    }
    return next(filter(obstacles.get, obstacles), "") or stop_first_reason(spec)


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
