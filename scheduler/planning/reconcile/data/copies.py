"""Tracks the copies of a volume on different nodes: one is current, all others are stale.

A pin names the current copy and its generation. When another node takes over, the replaced copy
stays on its node and is recorded as stale. No task starts on a stale copy, and only a user removes
one or makes it current again.

Copies that no pin records count as stale too, if their node reports them: those from before an
upgrade, and those of a node that was removed and has joined again under a new id.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final, TypeAlias

from dray.model import NodeCondition
from dray.names import NodeId
from dray.scheduler.planning.reconcile.inputs.observed import NodeObservation
from dray.scheduler.store.core.records import VolumeCopy, VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.views import StoredVolume

STALE_COPIES_MAX: Final = 64  # recorded for one volume; older ones are known only by reports
NodeObservations: TypeAlias = Mapping[NodeId, NodeObservation]


def pin_volume_to_node(
    snapshot: Snapshot, key: VolumeKey, node_id: NodeId, now_unix_s: float, *, is_made: bool = False
) -> VolumePin:
    """Return the pin that makes a node's copy the current one; the replaced copy becomes stale."""
    record = snapshot.nodes.get(node_id)
    name = record.name if record else ""
    pin = VolumePin(key.project, key.volume, node_id, now_unix_s, is_made, node_name=name)
    old = snapshot.volume_pins.get(key)
    if old is None:
        return pin
    replaced = replace(current_copy(snapshot, old), is_given_up=old.is_given_up and not is_made)
    copies = old.stale_copies if old.is_removed else (*old.stale_copies, replaced)
    stale = [copy for copy in copies if not _is_copy_on_node(snapshot, copy, node_id)]
    keeps_data = is_made and not old.is_removed
    return replace(
        _inherit_place(pin, old),
        first_pinned_unix_s=(old.first_pinned_unix_s or old.since_unix_s) if keeps_data else 0.0,
        generation=old.generation + 1,
        stale_copies=tuple(stale[-STALE_COPIES_MAX:]),
        anonymous_key=old.anonymous_key,
        is_adopted=old.is_adopted and is_made,  # an empty start makes the project's own volume
        is_from_compose=old.is_from_compose and is_made,
    )


def is_created_by_compose(node: NodeObservation | None, pin: VolumePin) -> bool:
    """Return whether Compose created an adopted volume; dray gives its label to every copy."""
    has_label = node is not None and node.adopted_volumes.get(pin.volume, False)
    return pin.is_from_compose or (has_label and pin.generation == 1)


def _inherit_place(pin: VolumePin, old: VolumePin) -> VolumePin:
    """Return a new pin with the directory that its data has, has left, or returns to."""
    path = old.host_path or old.left_host_path
    node_id = old.node_id if old.host_path else old.left_node_id
    if old.is_removed or not path:
        return pin
    if node_id == pin.node_id:
        return replace(pin, host_path=path)
    return replace(pin, left_host_path=path, left_node_id=node_id)


def current_copy(snapshot: Snapshot, pin: VolumePin) -> VolumeCopy:
    """Return the record of a pin's current copy."""
    record = snapshot.nodes.get(pin.node_id)
    name = record.name if record else pin.node_name
    return VolumeCopy(pin.node_id, name, pin.generation, pin.is_made)


def stale_copy_on(snapshot: Snapshot, pin: VolumePin, node_id: NodeId) -> VolumeCopy | None:
    """Return the recorded stale copy on a node, or None."""
    return next(
        (copy for copy in pin.stale_copies if _is_copy_on_node(snapshot, copy, node_id)), None
    )


def _is_copy_on_node(snapshot: Snapshot, copy: VolumeCopy, node_id: NodeId) -> bool:
    """Return whether a copy is on a node, or on a removed one that had the same name."""
    if copy.node_id == node_id:
        return True
    record = snapshot.nodes.get(node_id)
    return (
        copy.node_id not in snapshot.nodes and record is not None and record.name == copy.node_name
    )


def is_copy_gone(
    snapshot: Snapshot, nodes: NodeObservations, volume: str, copy: VolumeCopy
) -> bool:
    """Return whether the node of a copy reports that it no longer has it."""
    is_registered = copy.node_id in snapshot.nodes
    node_id = copy.node_id if is_registered else snapshot.node_names.get(copy.node_name)
    node = None if node_id is None else nodes.get(node_id)
    if node is None or node.condition is not NodeCondition.READY:
        return False
    return copy.is_made and node.has_reported_all_volumes and volume not in node.volumes


def is_copy_unreadable(
    nodes: NodeObservations, pin: VolumePin, node_id: NodeId | None = None
) -> bool:
    """Return whether a ready node, by default the pin's, lacks its copy's files for now."""
    node = nodes.get(node_id or pin.node_id)
    if node is None or node.condition is not NodeCondition.READY:
        return False
    return pin.volume in node.unreadable_volumes


def is_node_lost(snapshot: Snapshot, nodes: NodeObservations, node_id: NodeId) -> bool:
    """Return whether a node is down or was removed."""
    node = nodes.get(node_id)
    is_down = node is not None and node.condition is NodeCondition.DOWN
    return is_down or node_id not in snapshot.nodes


def nodes_with_stale_copy(
    snapshot: Snapshot, nodes: NodeObservations, pin: VolumePin
) -> list[NodeId]:
    """Return the registered nodes, other than the pin's, that have or may have a copy."""
    return [
        node_id
        for node_id in snapshot.nodes
        if node_id != pin.node_id and _may_have_copy(snapshot, nodes, pin, node_id)
    ]


def nodes_with_readable_stale_copy(
    snapshot: Snapshot, nodes: NodeObservations, pin: VolumePin
) -> list[NodeId]:
    """Return the nodes whose stale copy could become the current one."""
    stale = nodes_with_stale_copy(snapshot, nodes, pin)
    return [node_id for node_id in stale if not is_copy_unreadable(nodes, pin, node_id)]


def _may_have_copy(
    snapshot: Snapshot, nodes: NodeObservations, pin: VolumePin, node_id: NodeId
) -> bool:
    node = nodes.get(node_id)
    if node is not None and pin.volume in node.volumes:
        return True
    copies = (
        pin.stale_copies if pin.is_removed else (*pin.stale_copies, current_copy(snapshot, pin))
    )
    return any(
        _is_copy_on_node(snapshot, copy, node_id)
        and not is_copy_gone(snapshot, nodes, pin.volume, copy)
        for copy in copies
    )


def is_known_to_have_no_copy(
    snapshot: Snapshot, nodes: NodeObservations, pin: VolumePin, node_id: NodeId
) -> bool:
    """Return whether a node is known to have no copy. Nodes report volumes, but not paths."""
    node = nodes.get(node_id)
    is_known = pin.volume.startswith("/") or (node is not None and node.has_reported_all_volumes)
    return is_known and not _may_have_copy(snapshot, nodes, pin, node_id)


def pin_after_copy_removed(
    snapshot: Snapshot, nodes: NodeObservations, pin: VolumePin, node_id: NodeId
) -> VolumePin | None:
    """Return a pin after a user has removed a node's copy; None: no copy is left to remember."""
    stale = tuple(
        copy for copy in pin.stale_copies if not _is_copy_on_node(snapshot, copy, node_id)
    )
    if node_id == pin.node_id:
        pin = replace(pin, is_made=False, is_given_up=False, is_removed=True)
    pin = replace(pin, stale_copies=stale)
    others = set(nodes_with_stale_copy(snapshot, nodes, pin)) - {node_id}
    return None if pin.is_removed and not stale and not others else pin


def with_copy_generation(snapshot: Snapshot, node_id: NodeId, volume: StoredVolume) -> StoredVolume:
    """Return a volume that a node has listed, with its generation and whether it is stale."""
    pin = snapshot.volume_pins.get(VolumeKey(volume.project, volume.name))
    if pin is None:
        return volume
    if pin.node_id == node_id:
        # A move or a conversion creates a new Docker volume, but the data keeps its age.
        times = filter(None, (volume.created_unix_s, pin.first_pinned_unix_s, pin.since_unix_s))
        return replace(volume, generation=pin.generation, created_unix_s=min(times, default=0.0))
    if (copy := stale_copy_on(snapshot, pin, node_id)) is not None:
        return replace(volume, generation=copy.generation, is_stale=True)
    if not pin.is_removed and _is_copy_on_node(snapshot, current_copy(snapshot, pin), node_id):
        return replace(volume, generation=pin.generation)  # its node has left, and joined again
    return replace(volume, is_stale=not volume.users)  # a global service has one on each node


def volume_display_name(snapshot: Snapshot, pin: VolumePin) -> str:
    """Return a volume's name as commands take it, such as "shop/pgdata"."""
    record = snapshot.projects.get(pin.project)
    keys = (
        volume.key
        for volume in (record.spec.volumes if record else ())
        if volume.name == pin.volume
    )
    return f"{pin.project}/{next(keys, pin.anonymous_key or pin.volume)}"


def pinned_node_name(snapshot: Snapshot, pin: VolumePin) -> str:
    """Return the name of the node with a pin's current copy, also after it was removed."""
    return current_copy(snapshot, pin).node_name or pin.node_id


def may_have_backup(snapshot: Snapshot, pin: VolumePin) -> bool:
    """Return whether a backup may have reached its target, even if its node did not report it.

    A scheduled run stores nothing when it begins, so the status of a policy is enough.
    """
    status = snapshot.backup_statuses.get(VolumeKey(pin.project, pin.volume))
    is_requested = pin.operation is not None and pin.operation.kind == "backup"
    return is_requested or (status is not None and not status.is_file)
