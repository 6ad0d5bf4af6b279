"""Decides whether a replica may take over, and builds the pins and the event that record it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from dray.cluster.replication import WRITE_LEASE_S, PoolSnapshot, ReplicaReport
from dray.model import JOB_KINDS, AttemptState, Availability, EventKind, EventLevel, ServiceKey
from dray.names import NodeId
from dray.scheduler.features.volumes.core.delays import find_start_delay_s
from dray.scheduler.features.volumes.core.leases import find_lease_duration_s
from dray.scheduler.features.volumes.core.snapshots import find_replica, is_final_snapshot
from dray.scheduler.planning.reconcile.data.copies import (
    current_copy,
    is_copy_gone,
    is_copy_unreadable,
    pin_volume_to_node,
    pinned_node_name,
)
from dray.scheduler.planning.replication.drains import explain_anonymous_data, explain_immovable
from dray.scheduler.planning.replication.groups import (
    GroupVolume,
    VolumeGroup,
    lineage_of,
    list_group_tasks,
)
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.planning.replication.remains import (
    UNFENCED_SILENCE_S,
    is_host_up,
    is_unfenced_host_just_silent,
)
from dray.scheduler.planning.replication.successors import find_target_record
from dray.scheduler.planning.replication.trial_placement import list_slots
from dray.scheduler.planning.rollout.advance import ACTIVE_ROLLOUT_STATES
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.keys import drain_key
from dray.scheduler.store.core.volume_records import LostWrites, ReplicaPromotion, VolumeReplication
from dray.units import format_duration

PROMOTIONS_MAX: Final = 16
LEASE_RELEASE_S: Final = 10.0  # from a shutdown's final snapshot until its node stops renewing
_RENEWAL_INTERVAL_S: Final = 1.0  # of a write lease


@dataclass(frozen=True, slots=True)
class Takeover:
    """A replica that can become the current copy.

    Attributes:
        snapshot: Its id and age.
        loss_max_s: It lacks at most this many seconds of writes; None: the old node may still
            write.
        chosen_unix_s: When the snapshot had that age; 0: now.
        crash_loss_s: It lacks at most this much if the old node stopped when it became
            unreachable, as in a power cut; None: unknown.
    """

    node_id: NodeId
    snapshot: PoolSnapshot
    loss_max_s: float | None
    chosen_unix_s: float = field(default=0.0, compare=False)
    crash_loss_s: float | None = field(default=None, compare=False)


def format_seconds(duration_s: float) -> str:
    """Return an upper bound in whole seconds, such as "1m5s"."""
    return format_duration(math.ceil(duration_s))


def explain_blocked_failover(
    view: ReplicationView, group: VolumeGroup, *, would_follow_power_off: bool = False
) -> str:
    """Return why no automatic failover is even tried for a lost node; empty: one may be.

    Args:
        would_follow_power_off: One would follow if a user switched the node's host off.
    """
    if reason := _explain_data_left_behind(view, group):
        return reason
    name = pinned_node_name(view.snapshot, group.volumes[0].pin)
    if group.node_id not in view.snapshot.nodes:
        return f"{name} has left the cluster, and may have gone on writing without it"
    # An expired lease proves nothing here: the process that enforces it may have died too.
    if not is_host_up(view, group):
        if not is_unfenced_host_just_silent(view, group):
            return ""
        return (
            f"{name} ran without its dray daemon, so it must be silent for "
            f"{format_duration(UNFENCED_SILENCE_S)} to count as switched off"
        )
    power_off = " or switch it off" if would_follow_power_off else ""
    return (
        f"{name} is still up without its dray daemon, and nothing proves that its services have "
        f"stopped writing; start dray on {name}{power_off}; or, to give up its writes since the "
        f"daemon stopped, stop its containers and run "
        f"`dray volume failover {group.volumes[0].display_name}`"
    )


def _explain_data_left_behind(view: ReplicationView, group: VolumeGroup) -> str:
    return explain_immovable(group) if group.other_data else explain_anonymous_data(group, view)


def explain_busy(view: ReplicationView, group: VolumeGroup) -> str:
    """Return the work that would fail if a group's tasks were stopped now; empty: there is none."""
    if any(volume.pin.is_reverting for volume in group.volumes):
        return "its data is being reverted"
    for task in list_group_tasks(view.snapshot, group):
        key = task.slot.service_key
        if key in group.services and group.services[key].mode.kind in JOB_KINDS:
            return f"the job {key.project}/{key.service} is running"
    for key in group.services:
        rollout = view.snapshot.rollouts.get(key)
        is_updating = rollout is not None and rollout.state in ACTIVE_ROLLOUT_STATES
        # A drained node gets no new task, so an update that needs one waits for the move instead.
        if is_updating and (not view.is_drained(group.node_id) or _has_new_tasks(view, group, key)):
            return f"{key.project}/{key.service} is being updated"
    return ""


def _has_new_tasks(view: ReplicationView, group: VolumeGroup, key: ServiceKey) -> bool:
    """Return whether a service runs, and each of its slots has a task of the update's revision."""
    revision = find_target_record(view.snapshot, key).revision
    tasks = list_group_tasks(view.snapshot, group)
    updated = {task.slot for task in tasks if task.service_revision == revision and not task.stop}
    slots = set(list_slots(view.snapshot, [key]))
    return bool(slots) and slots <= updated


def find_rebalancing_target(view: ReplicationView, group: VolumeGroup) -> NodeId | None:
    """Return the node that rebalancing wants a group moved to; None: it may stay."""
    run = view.snapshot.moves.run if view.snapshot.moves else None
    for move in run.moves if run else ():
        is_pending = move.is_with_data and not move.has_data_arrived
        if is_pending and move.slot.service_key in group.services:
            return move.to_node if move.from_node == group.node_id else None
    return None


def is_copy_lost(view: ReplicationView, group: VolumeGroup) -> bool:
    """Return whether a group's node is lost, or lacks one of the volumes or its files."""
    snapshot, nodes = view.snapshot, view.observed.nodes
    return view.is_lost(group.node_id) or any(
        is_copy_gone(snapshot, nodes, volume.pin.volume, current_copy(snapshot, volume.pin))
        or is_copy_unreadable(nodes, volume.pin)
        for volume in group.volumes
    )


def has_failed_without_copy(view: ReplicationView, group: VolumeGroup) -> bool:
    """Return whether a connected node lacks a group's data, and all its tasks have failed there."""
    if not view.is_connected(group.node_id) or not is_copy_lost(view, group):
        return False
    tasks = list_group_tasks(view.snapshot, group)
    attempts = [view.observed.attempts.get(task.task_id) for task in tasks]
    if not attempts or view.observed.nodes[group.node_id].is_catching_up:
        return False
    failed = (AttemptState.FAILED, AttemptState.REJECTED)
    return all(attempt is not None and attempt.state in failed for attempt in attempts)


def is_failover_due(view: ReplicationView, group: VolumeGroup) -> bool:
    """Return whether a running service waits for a lost copy, beyond every failover delay."""
    running = group.running_services.values()
    if not group.loss_max_s or not running:
        return False
    if not view.is_lost(group.node_id) and not has_failed_without_copy(view, group):
        return False
    if explain_blocked_failover(view, group):
        return False
    return view.seconds_in_condition(group.node_id) >= find_start_delay_s(view, group)


def choose_takeover(
    view: ReplicationView,
    group: VolumeGroup,
    node_ids: Sequence[NodeId],
    reports: Mapping[NodeId, ReplicaReport],
    stopped_s: float | None,
    *,
    with_origin: bool = False,
    with_drained: bool = False,
) -> Takeover | str:
    """Return the newest replica on a node that can run the services, or why there is none.

    Args:
        node_ids: The nodes that were asked.
        reports: What they have. They were asked after `stopped_s` was measured, so that the time
            in between adds to the loss.
        stopped_s: For how long the leases have forbidden writes; None: they have not.
        with_drained: If no other node has a replica, a drained one may take it and hand it on.
    """
    if reason := _explain_data_left_behind(view, group):
        return reason
    # A volume that is yet to be converted back still has its replicas.
    if not all(volume.state.is_pooled for volume in group.volumes):
        return explain_immovable(group) or "it has no replica"
    if group.node_id not in view.snapshot.nodes:
        stopped_s = None  # no lease binds a host that has left
    unreachable_s = _measure_unreachable_s(view, group, stopped_s)
    takeovers, reasons = list[Takeover](), []
    for node_id, report in reports.items():
        replica = find_replica(group.volumes, report, with_origin=with_origin)
        if replica is None:
            reasons.append(f"{view.name_of(node_id)} has no complete replica")
        elif (reason := view.explain_unsuitable(group, node_id, with_sidecars=False)) and not (
            with_drained and _can_hand_on(view, group, node_id)
        ):
            reasons.append(reason)
        else:
            loss_max_s = _find_loss_max_s(view, group, replica, stopped_s)
            crash_loss_s = max(0.0, replica.age_s - unreachable_s) if unreachable_s else None
            takeovers.append(Takeover(node_id, replica, loss_max_s, view.now_unix_s, crash_loss_s))
    if takeovers:
        return min(takeovers, key=lambda item: (view.is_drained(item.node_id), item.snapshot.age_s))
    reasons += [
        f"{view.name_of(node)} does not respond" for node in node_ids if node not in reports
    ]
    return "; ".join(reasons) or "it has no replica"


def _can_hand_on(view: ReplicationView, group: VolumeGroup, node_id: NodeId) -> bool:
    """Return whether a node is drained, and another one could then get a group from it."""
    record = view.snapshot.nodes.get(node_id)
    if record is None or record.availability is not Availability.DRAIN:
        return False
    return not view.is_shutting_down(node_id) and not all(
        view.explain_unsuitable(group, other) for other in view.snapshot.nodes
    )


def _measure_unreachable_s(
    view: ReplicationView, group: VolumeGroup, stopped_s: float | None
) -> float | None:
    """Return the time since a group's node first failed to renew its leases; None: unknown."""
    if stopped_s is None or stopped_s <= 0 or is_host_up(view, group):
        return None
    if any(volume.state.has_host_outlived_daemon for volume in group.volumes):
        return None  # it may have written without renewing them
    extensions_s = (lease.extension_s for v in group.volumes for lease in v.state.leases)
    return stopped_s + WRITE_LEASE_S + min(extensions_s, default=0.0) - _RENEWAL_INTERVAL_S


def _find_loss_max_s(
    view: ReplicationView, group: VolumeGroup, replica: PoolSnapshot, stopped_s: float | None
) -> float | None:
    """Return how many seconds of writes a replica may lack; None: the old node may still write."""
    if stopped_s is None or is_host_up(view, group):
        return None
    # A node that had booted again would have renewed its lease long after its final snapshot.
    renewed_after_s = replica.age_s - stopped_s - find_lease_duration_s(group)
    has_shut_down = is_final_snapshot(replica.snapshot_id) and renewed_after_s <= LEASE_RELEASE_S
    node = view.observed.nodes.get(group.node_id)
    if node is not None and node.host_silent_since_unix_s and not has_shut_down:
        # If its fence died, the host wrote for as long as it was up.
        stopped_s = min(stopped_s, view.seconds_since(node.host_silent_since_unix_s))
    return max(0.0, replica.age_s - stopped_s)


def explain_excess_loss(view: ReplicationView, group: VolumeGroup, takeover: Takeover) -> str:
    """Return why a replica is too old for an automatic failover; empty: it is not."""
    if takeover.loss_max_s is None:
        return f"nothing proves that {view.name_of(group.node_id)} has stopped writing"
    if takeover.loss_max_s <= group.loss_max_s:
        return ""
    return (
        f"the replica on {view.name_of(takeover.node_id)} may lack "
        f"{format_seconds(takeover.loss_max_s)} of writes, and volume_loss is "
        f"{format_duration(group.loss_max_s)}"
    )


def promote_volumes(
    view: ReplicationView, group: VolumeGroup, takeover: Takeover
) -> list[GroupVolume]:
    """Return the volumes with the pins of the replica; their old node becomes a holder."""
    others = tuple(node for node in (group.node_id, *group.holders) if node != takeover.node_id)
    drain_revision = view.snapshot.mod_revisions.get(drain_key(group.node_id), 0)
    promoted = []
    for volume in group.volumes:
        old, snapshot_id = volume.pin, takeover.snapshot.snapshot_id
        promotion = ReplicaPromotion(
            old.generation, lineage_of(old), snapshot_id, volume.state.leases, drain_revision
        )
        pin = pin_volume_to_node(
            view.snapshot, volume.key, takeover.node_id, view.now_unix_s, is_made=True
        )
        stale = {copy.generation for copy in pin.stale_copies}
        promotions = tuple(
            item if item.generation in stale else replace(item, leases=())
            for item in (*volume.state.promotions, promotion)[-PROMOTIONS_MAX:]
        )
        losses = (*volume.state.lost_writes, *_list_lost_writes(view, volume, takeover))
        state = VolumeReplication(
            is_pooled=True,
            holders=others,
            promotions=promotions,
            lost_writes=losses[-PROMOTIONS_MAX:],
        )
        promoted.append(GroupVolume(volume.spec, replace(pin, replication=state)))
    return promoted


def _list_lost_writes(
    view: ReplicationView, volume: GroupVolume, takeover: Takeover
) -> list[LostWrites]:
    if takeover.loss_max_s == 0:
        return []
    since_unix_s = (takeover.chosen_unix_s or view.now_unix_s) - takeover.snapshot.age_s
    until_unix_s = since_unix_s + (takeover.loss_max_s or takeover.snapshot.age_s)
    node_name = pinned_node_name(view.snapshot, volume.pin)
    loss = LostWrites(volume.pin.generation, node_name, since_unix_s, until_unix_s)
    if volume.pin.node_id not in view.snapshot.nodes:
        loss = replace(loss, has_node_left=True)
    if takeover.crash_loss_s:
        loss = replace(loss, unreachable_unix_s=since_unix_s + takeover.crash_loss_s)
    return [loss]


def describe_failover(
    view: ReplicationView, group: VolumeGroup, takeover: Takeover, by: str
) -> list[EventDraft]:
    """Return the events of a failover, which state the loss."""
    old, new = pinned_node_name(view.snapshot, group.volumes[0].pin), view.name_of(takeover.node_id)
    if takeover.loss_max_s is None:
        loss = f"the writes of the last {format_seconds(takeover.snapshot.age_s)} are lost"
    else:
        loss = f"at most {format_seconds(takeover.loss_max_s)} of writes are lost"
        if takeover.crash_loss_s:
            crash_loss = format_seconds(takeover.crash_loss_s)
            loss += f", or {crash_loss} if {old} stopped when it became unreachable"
    text = f"failed over from {old} to {new}; {loss}"
    return _describe(group, EventLevel.WARNING, text, "volume failed over", by)


def describe_move(
    view: ReplicationView, group: VolumeGroup, node_id: NodeId, by: str
) -> list[EventDraft]:
    """Return the events of a planned move."""
    text = f"moved from {view.name_of(group.node_id)} to {view.name_of(node_id)}, without loss"
    return _describe(group, EventLevel.INFO, text, "volume moved", by)


def describe_kept(
    view: ReplicationView, project: str, node_id: NodeId, keys: Iterable[str]
) -> list[EventDraft]:
    """Return an event for each volume in which a node has kept replaced data."""
    return [
        EventDraft(
            EventKind.VOLUME,
            EventLevel.WARNING,
            name,
            f"{view.name_of(node_id)} had data that the current copy may lack; it is kept as "
            f"volume {name} until `dray volume rm {name}`",
            "volume data kept",
        )
        for name in (f"{project}/{key}" for key in keys)
    ]


def _describe(
    group: VolumeGroup, level: EventLevel, text: str, reason: str, by: str
) -> list[EventDraft]:
    names = (volume.display_name for volume in group.volumes)
    return [
        EventDraft(EventKind.VOLUME, level, name, f"volume {name} {text}", reason, by=by)
        for name in names
    ]
