"""Decides how the cluster forgets a volume that a user has removed with Docker.

Its pin starts a new generation, so no replica of the old data is ever promoted. Nothing is deleted:
the clean-up of the nodes turns such replicas into volumes of their own.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from dray.model import EventKind, EventLevel
from dray.names import NodeId
from dray.scheduler.planning.reconcile.data.copies import pin_volume_to_node, volume_display_name
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.views import DataInventory


def list_outdated_pins(view: ReplicationView, node_id: NodeId) -> Iterator[VolumePin]:
    """Yield the pins that do not show yet what a node has reported about its volumes."""
    node = view.observed.nodes.get(node_id)
    if node is None or (report := node.kept_volumes) is None or not node.has_reported_all_volumes:
        return
    for is_replaced, volumes in ((False, report.removed), (True, report.replaced)):
        for volume in volumes:
            pin = view.snapshot.volume_pins.get(VolumeKey(volume.project, volume.name))
            if pin is None or pin.node_id != node_id or pin.running_operation:
                continue
            is_outdated = pin.is_made or (pin.is_forgotten and is_replaced)
            if is_outdated and volume.name not in node.volumes:
                yield pin


def forget_volumes(
    pins: Iterable[VolumePin], inventory: DataInventory, view: ReplicationView
) -> tuple[list[VolumePin], list[EventDraft]]:
    """Return the new pins, and their events.

    Args:
        pins: From `list_outdated_pins`.
        inventory: Their node's, requested after that. A report may be older than a restore.
    """
    snapshot, entries = view.snapshot, {entry.name: entry for entry in inventory.entries}
    changed, events = [], []
    for old in () if inventory.problem else pins:
        key, entry = VolumeKey(old.project, old.volume), entries.get(old.volume)
        is_outdated = old.is_made or entry is not None
        if snapshot.volume_pins.get(key) != old or not is_outdated or (entry and entry.project):
            continue
        pin = pin_volume_to_node(snapshot, key, old.node_id, view.now_unix_s)
        # The volume that a user has created in its place keeps its services on that node.
        changed.append(pin if entry else replace(pin, is_removed=True, is_forgotten=True))
        if old.is_made:
            label = volume_display_name(snapshot, old)
            text = f"volume {label} was removed with Docker on {view.name_of(old.node_id)}"
            if old.replication and old.replication.holders:
                text += "; its replicas are set aside, see `dray volume ls`"
            level = EventLevel.WARNING
            events.append(EventDraft(EventKind.VOLUME, level, label, text, "volume removed"))
    return changed, events
