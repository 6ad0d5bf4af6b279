"""Derives from the nodes' reports what a rolling reboot needs to know."""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set

from dray.model import JOB_KINDS, Availability, NodeCondition, ServiceKey, ServiceModeKind
from dray.names import NodeId
from dray.scheduler.commands.core.long_operations import LongOperation, list_obstacles
from dray.scheduler.features.reboots.core.machine import RebootFacts
from dray.scheduler.features.upgrades.core.facts import ClusterFacts
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.replication.drains import (
    explain_caches,
    explain_immovable,
    list_drain_targets,
    list_movable_volumes,
)
from dray.scheduler.planning.replication.groups import list_groups
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import CheckDrainResponse


def build_facts(
    context: PlanningContext, cluster: ClusterFacts, drain: CheckDrainResponse | None = None
) -> RebootFacts:
    """Return the facts for the snapshot's reboot."""
    snapshot = context.snapshot
    reboot, moves = snapshot.reboot, snapshot.moves
    boot_ids = {
        node_id: node.info.boot_id
        for node_id, node in context.observed.nodes.items()
        if node.condition is NodeCondition.READY and not node.is_catching_up and node.info
    }
    drained = (key for key, n in snapshot.nodes.items() if n.availability is Availability.DRAIN)
    is_ours = bool(reboot and moves and moves.order_id == reboot.reboot_id)
    order = snapshot.rebalancing.order if snapshot.rebalancing else None
    is_replaced = bool(reboot and order and order.run_id != reboot.reboot_id)
    has_ended = is_ours and not (moves and moves.run and not moves.run.ended_unix_s)
    obstacles = list_obstacles(snapshot, LongOperation.REBOOT)
    return RebootFacts(
        cluster,
        boot_ids,
        frozenset(drained),
        drain,
        _map_serving_services(context),
        tuple(_list_unserved(context, reboot.services if reboot else ())),
        has_ended or is_replaced,
        tuple(other.message for other in obstacles if other.kind is not LongOperation.REBOOT),
        _map_drain_targets(snapshot),
    )


def _map_drain_targets(snapshot: Snapshot) -> dict[NodeId, list[set[NodeId]]]:
    targets: dict[NodeId, list[set[NodeId]]] = {}
    for group in list_groups(snapshot):
        holders = set(list_drain_targets(snapshot, group))
        if (
            holders
            and group.running_services
            and not (explain_immovable(group) or explain_caches(group))
        ):
            targets.setdefault(group.node_id, []).append(holders)
    return targets


def list_moved_with_data(snapshot: Snapshot, node_ids: Set[NodeId]) -> set[ServiceKey]:
    """Return the services that a drain of these nodes pauses, to move their replicated volumes."""
    movable = {name for node_id in node_ids for name in list_movable_volumes(snapshot, node_id)}
    groups = (group for group in list_groups(snapshot) if group.volumes[0].display_name in movable)
    return {key for group in groups for key in group.running_services}


def _list_tasks(context: PlanningContext, key: ServiceKey) -> list[AssignedTask]:
    slots = context.assigned_tasks.get(key, {}).values()
    return [item for items in slots for item in items if not item.task.stop]


def _is_up(context: PlanningContext, item: AssignedTask) -> bool:
    attempt = context.latest_attempt(item)
    return context.is_task_serving(item) or bool(attempt and attempt.is_asleep)


def _map_serving_services(context: PlanningContext) -> dict[NodeId, list[str]]:
    """Return the services of each node; one that is failing already must hold nothing up."""
    serving: dict[NodeId, list[str]] = {}
    for key, record in sorted(context.snapshot.services.items()):
        tasks = _list_tasks(context, key)
        if record.spec.mode.kind not in JOB_KINDS and all(_is_up(context, item) for item in tasks):
            for node_id in {item.node_id for item in tasks}:
                serving.setdefault(node_id, []).append(f"{key.project}/{key.service}")
    return serving


def _list_unserved(context: PlanningContext, names: Sequence[str]) -> Iterator[str]:
    for name in names:
        key = ServiceKey(*name.split("/", 1))
        record, tasks = context.snapshot.services.get(key), _list_tasks(context, key)
        if record is None or record.spec.is_stopped:
            continue
        is_missing = (
            not tasks
            and record.spec.mode.replicas > 0
            and record.spec.mode.kind is ServiceModeKind.REPLICATED
        )
        if is_missing or not all(_is_up(context, item) for item in tasks):
            yield name
