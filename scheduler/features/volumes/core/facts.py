"""Gathers the facts from which the next step of an operation is chosen."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from dray.model import NodeCondition
from dray.names import NodeId
from dray.scheduler.features.volumes.core import promotion
from dray.scheduler.features.volumes.core.operations import CLEANUP_STEPS, Facts, Kind, Step
from dray.scheduler.features.volumes.core.releases import find_blocking_service
from dray.scheduler.planning.reconcile.data.member_sets import find_set
from dray.scheduler.planning.reconcile.data.users import list_tasks
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import VolumeOperation

STOP_MARGIN_S: Final = 60.0  # beyond the services' own grace periods
_GROUP_KINDS: Final = frozenset({Kind.MOVE, Kind.CONVERT, Kind.FAILOVER, Kind.RECOVER})


def key_of(pin: VolumePin) -> VolumeKey:
    """Return a pin's key."""
    return VolumeKey(pin.project, pin.volume)


def find_group(groups: Sequence[VolumeGroup], key: VolumeKey) -> VolumeGroup | None:
    """Return the group of a volume; None: it is neither replicated nor about to be."""
    return next((g for g in groups if any(volume.key == key for volume in g.volumes)), None)


def gather_facts(
    view: ReplicationView,
    groups: Sequence[VolumeGroup],
    pins: Sequence[VolumePin],
    elapsed_s: float,
) -> Facts:
    """Return the facts of the operation that runs on these pins."""
    operation = pins[0].operation
    assert operation is not None
    needed = _list_needed_nodes(view, operation, pins[0])
    lost = (node for node in needed if view.is_lost(node))
    absent = (node for node in needed if not view.is_lost(node) and not view.is_connected(node))
    facts = Facts(
        elapsed_s,
        lost_node=next(map(view.name_of, lost), ""),
        absent_node=next(map(view.name_of, absent), ""),
    )
    if operation.step in CLEANUP_STEPS:
        return facts
    group = find_group(groups, key_of(pins[0]))
    if operation.kind == Kind.REVERT:
        return _add_revert_facts(view, group, pins, facts)
    if operation.kind in _GROUP_KINDS:
        facts = replace(facts, obsolete=_explain_obsolete(view, operation, group, pins))
    return _add_users(view, pins, facts) if operation.is_holding else facts


def _list_needed_nodes(
    view: ReplicationView, operation: VolumeOperation, pin: VolumePin
) -> list[NodeId]:
    if operation.step == Step.TAKE_OVER:  # a new leader must first learn that the node is lost
        return [] if view.is_lost(pin.node_id) else [pin.node_id]
    target = [operation.node_id] if operation.node_id else []
    if operation.kind in (Kind.RESTORE, Kind.FORK) or operation.step == Step.PROMOTE:
        return target
    if operation.step == Step.REMOVE_SOURCE:
        return [pin.node_id, *(copy.node_id for copy in pin.stale_copies[-1:])]
    return [pin.node_id, *target]


def _explain_obsolete(
    view: ReplicationView,
    operation: VolumeOperation,
    group: VolumeGroup | None,
    pins: Sequence[VolumePin],
) -> str:
    if group is None or [volume.key for volume in group.volumes] != list(map(key_of, pins)):
        return "its project was changed meanwhile"
    if operation.kind == Kind.FAILOVER and not promotion.is_failover_due(view, group):
        return "no failover is due"
    is_back = view.is_connected(group.node_id) and not promotion.is_copy_lost(view, group)
    if operation.kind == Kind.RECOVER and is_back:
        return f"{view.name_of(group.node_id)} is back with its data"
    return ""


def _add_revert_facts(
    view: ReplicationView, group: VolumeGroup | None, pins: Sequence[VolumePin], facts: Facts
) -> Facts:
    if not any(pin.is_reverting for pin in pins):
        return replace(facts, obsolete="the volume was removed meanwhile")
    if group is None:
        return replace(facts, missing="its project no longer declares the volume")
    service = find_blocking_service(view, group)
    return replace(facts, user=f"{group.key.project}/{service}" if service else "")


def _add_users(view: ReplicationView, pins: Sequence[VolumePin], facts: Facts) -> Facts:
    """Add the tasks, except on lost nodes, and on those that a new leader has yet to judge."""
    snapshot = view.snapshot
    tasks = [
        task
        for pin in pins
        for node_id, task in list_tasks(snapshot, key_of(pin))
        if view.condition_of(node_id) not in (NodeCondition.DOWN, NodeCondition.UNKNOWN)
    ]
    records = (snapshot.service_revision(t.slot.service_key, t.service_revision) for t in tasks)
    specs = (record.spec.task.container for record in records if record)
    stop_s = max((spec.stop_grace_s * (3 if spec.pre_stop else 2) for spec in specs), default=0.0)
    user = f"{tasks[0].slot.project}/{tasks[0].slot.service}" if tasks else ""
    running = (snapshot.services.get(task.slot.service_key) for task in tasks if not task.stop)
    has_budget = any(r and r.spec.dray.unavailable_max is not None for r in running)
    is_member = any(find_set(snapshot, task.slot.service_key) for task in tasks if not task.stop)
    if (has_budget or is_member) and pins[0].operation and pins[0].operation.step == Step.STOP:
        peer = "member of its set" if is_member else "replica"
        user += f", which waits for another {peer} to serve (x-dray.unavailable_max),"
    return replace(facts, user=user, stop_timeout_s=stop_s + STOP_MARGIN_S)
