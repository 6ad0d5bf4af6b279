"""Decides which tasks follow their project's volumes off a host that reboots or shuts down."""

from __future__ import annotations

from dray.model import NetworkMode, PublishMode, ServiceModeKind, SlotKey
from dray.names import NodeId
from dray.scheduler.planning.reconcile.data.member_sets import find_set, list_member_pins
from dray.scheduler.planning.reconcile.inputs.observed import NodeObservation
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot


def follows_handover(
    snapshot: Snapshot, node_id: NodeId, node: NodeObservation, slot: SlotKey
) -> bool:
    """Return whether a task moves as in a drain; otherwise it waits for its host to boot.

    No user has confirmed this drain. So a task stays if it would leave files behind, or if its
    clients or peers know it by its node.
    """
    record = snapshot.services.get(slot.service_key)
    if record is None or record.spec.mode.kind is not ServiceModeKind.REPLICATED:
        return False
    has_anonymous_data = any(owner == slot for owner, _ in node.anonymous_data)
    if has_anonymous_data or not node.has_reported_all_volumes or list_member_pins(snapshot, slot):
        return False
    has_host_port = any(port.mode is PublishMode.HOST for port in record.spec.ports)
    has_host_network = record.spec.task.network_mode is NetworkMode.HOST
    if has_host_port or has_host_network or find_set(snapshot, slot.service_key):
        return False
    pins = (pin for pin in snapshot.volume_pins.values() if pin.project == slot.project)
    return any(_outlasts_node(pin, node_id) for pin in pins)


def _outlasts_node(pin: VolumePin, node_id: NodeId) -> bool:
    """Return whether a replicated volume is on another node, or is moving to one."""
    if pin.is_removed or pin.replication is None or not pin.replication.is_pooled:
        return False
    operation = pin.running_operation
    return pin.node_id != node_id or (operation is not None and operation.kind == "move")
