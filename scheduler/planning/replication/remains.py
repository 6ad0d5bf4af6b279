"""Finds what a failover would leave on a group's node: unreplicated data, and running writers.

Both are stored with the volumes, because a later leader cannot ask a node that is gone.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.model import NodeCondition, ServiceKey, SlotKey
from dray.scheduler.planning.reconcile.data.anonymous_pins import is_in_use, may_be_data
from dray.scheduler.planning.reconcile.data.anonymous_volumes import has_other_mount
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.volume_records import AnonymousPath, VolumeReplication

ANONYMOUS_PATHS_MAX: Final = 16
DAEMON_ABSENCE_S: Final = 15.0  # a daemon restarts, and a host powers off after it, in less
UNFENCED_SILENCE_S: Final = 30.0  # longer than a link takes to come back


def is_host_up(view: ReplicationView, group: VolumeGroup) -> bool:
    """Return whether a group's node is down, but its host responded when it was last probed."""
    node = view.observed.nodes.get(group.node_id)
    if node is None or group.node_id not in view.snapshot.nodes or not view.is_lost(group.node_id):
        return False
    if node.is_host_up is None:
        return any(volume.state.has_host_outlived_daemon for volume in group.volumes)
    return node.is_host_up


def is_unfenced_host_just_silent(view: ReplicationView, group: VolumeGroup) -> bool:
    """Return whether a host that ran without its daemon may only have lost its link for now."""
    node = view.observed.nodes.get(group.node_id)
    return (
        node is not None
        and group.node_id in view.snapshot.nodes
        and any(volume.state.has_host_outlived_daemon for volume in group.volumes)
        and view.seconds_since(node.host_silent_since_unix_s) < UNFENCED_SILENCE_S
    )


def _outlives_daemon(view: ReplicationView, group: VolumeGroup) -> bool:
    node = view.observed.nodes.get(group.node_id)
    if node is not None and node.condition is NodeCondition.AGENT_DOWN:
        is_long = view.seconds_in_condition(group.node_id) >= DAEMON_ABSENCE_S
        return is_long and bool(node.is_host_up)
    return is_host_up(view, group)


def list_anonymous_paths(
    group: VolumeGroup, view: ReplicationView | None = None, *, of_caches: bool = False
) -> tuple[AnonymousPath, ...]:
    """Return where a group's services keep data in anonymous volumes that are not in the group.

    Without a view, or while the node has not reported to this leader, the stored paths count.
    With `of_caches`, it returns the written volumes that a failover may leave behind instead.
    """
    node = view.observed.nodes.get(group.node_id) if view else None
    if node is None or not node.has_reported_all_volumes:
        states = (volume.state for volume in group.volumes)
        paths = {p for s in states for p in (s.cache_paths if of_caches else s.anonymous_paths)}
    else:
        replicated = set(_list_own_anonymous(group))
        paths = {
            AnonymousPath(slot.project, slot.service, path)
            for slot, path in node.anonymous_data
            if (spec := group.services.get(slot.service_key)) is not None
            and slot.slot <= max(1, spec.mode.replicas)  # others are left from a scale-down
            and is_in_use(spec, path)
            and of_caches
            != may_be_data(spec, path, has_database=(slot, path) in node.anonymous_databases)
            and (slot, path) not in replicated
        }
    return tuple(sorted(p for p in paths if _is_still_anonymous(group, p)))[:ANONYMOUS_PATHS_MAX]


def _is_still_anonymous(group: VolumeGroup, item: AnonymousPath) -> bool:
    """Return False if the service has left the group, or now mounts something else there."""
    spec = group.services.get(ServiceKey(item.project, item.service))
    return spec is not None and not has_other_mount(spec, item.path)


def _list_own_anonymous(group: VolumeGroup) -> Iterator[tuple[SlotKey, str]]:
    for volume in group.volumes:
        if key := parse_anonymous_key(volume.pin.anonymous_key):
            yield SlotKey(volume.pin.project, key.service, key.slot), key.container_path


def with_remains(
    view: ReplicationView, group: VolumeGroup, state: VolumeReplication
) -> VolumeReplication:
    """Return the state of one of a group's volumes with what is known of its node now."""
    has_outlived = state.has_host_outlived_daemon and not view.is_connected(group.node_id)
    return replace(
        state,
        anonymous_paths=list_anonymous_paths(group, view),
        cache_paths=list_anonymous_paths(group, view, of_caches=True),
        has_host_outlived_daemon=has_outlived or _outlives_daemon(view, group),
    )
