"""Decides whether volumes may move, be converted or be recovered now.

A conversion stops the volume's services. So one that a user has cancelled, or has not asked for,
waits until the project is applied, or until nothing uses the volume.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from dray.errors import FailedPrecondition, NotFound
from dray.machine.core.capabilities import Use
from dray.model import Availability
from dray.names import NodeId
from dray.scheduler.features.volumes.core import promotion
from dray.scheduler.features.volumes.core.operations import Postponed
from dray.scheduler.planning.reconcile.data.copies import is_copy_unreadable, pin_volume_to_node
from dray.scheduler.planning.replication.drains import (
    explain_caches,
    explain_immovable,
    list_drain_targets,
)
from dray.scheduler.planning.replication.groups import VolumeGroup, list_group_tasks
from dray.scheduler.planning.replication.layers import find_layer_refusal
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.state.core.lookup import find_node
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey


def choose_destination(
    view: ReplicationView,
    group: VolumeGroup,
    requested: NodeId | None,
    synced: Collection[NodeId] = (),
) -> NodeId:
    """Return the best of `list_destinations`."""
    return list_destinations(view, group, requested, synced)[0]


def list_destinations(
    view: ReplicationView,
    group: VolumeGroup,
    requested: NodeId | None,
    synced: Collection[NodeId] = (),
) -> list[NodeId]:
    """Return the nodes that a group can move to; holders in `synced` come first.

    Raises:
        FailedPrecondition: There is none, or it is not the requested one.
    """
    if not view.is_connected(group.node_id):
        name = group.volumes[0].display_name
        raise FailedPrecondition(
            f"{group.display_name} cannot move: {view.name_of(group.node_id)} does not respond",
            hint=f"if the node is lost, see `dray volume failover {name}`",
        )
    if any(is_copy_unreadable(view.observed.nodes, volume.pin) for volume in group.volumes):
        raise FailedPrecondition(
            f"{group.display_name} cannot move: {view.name_of(group.node_id)} lacks its files",
            hint=f"use a replica: `dray volume failover {group.volumes[0].display_name}`",
        )
    if requested == group.node_id:
        raise FailedPrecondition(f"{group.display_name} is on {view.name_of(requested)} already")
    if reason := explain_immovable(group):
        raise FailedPrecondition(f"{group.display_name} cannot move: {reason}")
    if not view.is_shutting_down(group.node_id):  # a shutdown interrupts jobs and updates anyway
        if not requested and (reason := explain_caches(group)):
            raise FailedPrecondition(f"{group.display_name} waits: {reason}")
        refuse_if_busy(view, group)
    if refusal := find_layer_refusal(view.snapshot, view.observed.nodes, group.keys):
        raise refusal
    holders = list_drain_targets(view.snapshot, group) or group.holders
    candidates = [requested] if requested else sorted(holders, key=lambda n: n not in synced)
    reasons = {node_id: view.explain_unsuitable(group, node_id) for node_id in candidates}
    if suitable := [node_id for node_id, reason in reasons.items() if not reason]:
        return suitable
    cause = "; ".join(reasons.values()) or "it has no replica"
    raise FailedPrecondition(f"{group.display_name} cannot move: {cause}")


def refuse_if_busy(view: ReplicationView, group: VolumeGroup) -> None:
    """Raise `Postponed` if stopping a group's services would make a job or an update fail."""
    if reason := promotion.explain_busy(view, group):
        raise Postponed(
            f"{group.display_name} is in use: {reason}", hint="retry when it has finished"
        )


def check_lost(view: ReplicationView, group: VolumeGroup) -> None:
    """Raise `FailedPrecondition` unless a group's current copy is lost."""
    if not promotion.is_copy_lost(view, group):
        raise FailedPrecondition(
            f"volume {group.display_name} is not lost: it is on "
            f"{view.name_of(group.node_id)}, which is not down",
            hint=f"to move it: `dray volume move {group.volumes[0].display_name} NODE`",
            context={"current_node": view.name_of(group.node_id)},
        )


def find_transfer_source(
    view: ReplicationView, key: VolumeKey, source_node: str, target_id: NodeId
) -> VolumePin:
    """Return the pin of a plain volume that is to move; one that has none gets it on its node.

    Raises:
        DrayError: It is replicated, is not on the named node, or a node does not respond.
    """
    snapshot, name = view.snapshot, f"{key.project}/{key.volume}"
    source_id = find_node(snapshot, source_node).node_id if source_node else None
    pin = snapshot.volume_pins.get(key)
    if pin is None and source_id is not None:
        pin = pin_volume_to_node(snapshot, key, source_id, view.now_unix_s, is_made=True)
    if pin is None or pin.is_removed or source_id not in (None, pin.node_id):
        where = f"on {source_node}" if source_node else "on any node"
        raise NotFound(f"{name} has no current copy {where}", hint="see `dray volume ls`")
    if pin.replication is not None and pin.replication.is_pooled:
        raise FailedPrecondition(f"{name} is replicated", hint="move it with `PromoteReplica`")
    if pin.node_id == target_id:
        raise FailedPrecondition(f"{name} is on {view.name_of(target_id)} already")
    for node_id in (pin.node_id, target_id):
        if not view.is_connected(node_id):
            raise FailedPrecondition(
                f"{name} cannot move: {view.name_of(node_id)} does not respond",
                hint="see `dray node ls`",
            )
    return pin


def explain_failed_conversion(group: VolumeGroup) -> str:
    """Return a group's problem after a failed conversion; empty: none has failed."""
    errors = (v.state.conversion_error for v in group.volumes if v.needs_conversion)
    error = next(filter(None, errors), "")
    retry = "the next `dray up` tries again" if _awaits_apply(group) else "dray tries again later"
    return error and f"it was not converted, and {retry}: {error}"


def _awaits_apply(group: VolumeGroup) -> bool:
    states = (volume.state for volume in group.volumes if volume.needs_conversion)
    return any(state.conversion_error and not state.retries_conversion for state in states)


def is_conversion_due(view: ReplicationView, group: VolumeGroup) -> bool:
    """Return whether a group should be converted, now or after a back-off."""
    return (
        group.needs_conversion
        and view.is_connected(group.node_id)
        and may_convert(view.snapshot, group)
        and not explain_premature_conversion(view, group)
    )


def explain_busy_conversion(view: ReplicationView, groups: Iterable[VolumeGroup]) -> str:
    """Return the work that the pause of these groups would make fail; empty: there is none."""
    return next(filter(None, (promotion.explain_busy(view, group) for group in groups)), "")


def may_convert(snapshot: Snapshot, group: VolumeGroup) -> bool:
    """Return whether a conversion stops no services unasked, and Compose's containers are gone."""
    takeover = snapshot.takeovers.get(group.key.project)
    if takeover and takeover.keeps_containers and takeover.node_id == group.node_id:
        return False
    return not _awaits_apply(group) or not list_group_tasks(snapshot, group)


def is_conversion_by_default(group: VolumeGroup) -> bool:
    """Return whether no file asks for replicas of the volumes that a group has to convert."""
    return all(volume.has_default_copies for volume in group.volumes if volume.needs_conversion)


def explain_premature_conversion(view: ReplicationView, group: VolumeGroup) -> str:
    """Return why a conversion would leave a group's services stopped, or without a safe replica."""
    would_stop = group.needs_conversion and any(
        not task.stop for task in list_group_tasks(view.snapshot, group)
    )
    if would_stop and (reason := view.explain_unavailable(group.node_id)):
        command = f"dray node activate {view.name_of(group.node_id)}"
        record = view.snapshot.nodes.get(group.node_id)
        is_inactive = record is not None and record.availability is not Availability.ACTIVE
        advice = f"; run `{command}` first" if is_inactive else ""
        return f"it waits, since its services could not start again: {reason}{advice}"
    if not is_conversion_by_default(group) or all(v.state.is_pooled for v in group.volumes):
        return ""
    if gap := view.explain_gap(group.node_id, Use.REPLICATION):
        return gap
    reasons = []
    for node_id in (node_id for node_id in view.snapshot.nodes if node_id != group.node_id):
        reason = (
            view.explain_unavailable(node_id)
            or view.explain_ineligible(group, node_id)
            or view.explain_gap(node_id, Use.REPLICATION)
        )
        if not reason:
            return ""
        reasons.append(reason)
    return f"it waits for a node that can hold a replica: {'; '.join(reasons[:3])}"
