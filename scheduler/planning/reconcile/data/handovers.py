"""Decides which tasks follow their project's volumes in a handover, and when they stop."""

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


def list_preparing_moves(snapshot: Snapshot, pin: VolumePin) -> set[str]:
    """Return the ids of the leader's moves of a pin's project and node that stop nothing yet."""
    operations = (
        other.running_operation
        for other in snapshot.volume_pins.values()
        if (other.project, other.node_id) == (pin.project, pin.node_id)
    )
    return {
        operation.operation_id
        for operation in filter(None, operations)
        if operation.kind == "move" and operation.is_automatic and not operation.is_holding
    }


def list_preparing_conversions(snapshot: Snapshot, project: str) -> set[str]:
    """Return the ids of a project's conversions that have yet to stop their services."""
    pins = (pin for pin in snapshot.volume_pins.values() if pin.project == project)
    return {
        operation.operation_id
        for operation in filter(None, (pin.running_operation for pin in pins))
        if operation.kind == "conversion" and not (operation.has_held or operation.is_holding)
    }


def awaits_other_moves(snapshot: Snapshot, pin: VolumePin) -> bool:
    """Return whether a held volume's tasks run on until the project's other moves hold theirs.

    The node then gets all the stops at once, and can stop clients before their servers. The same
    applies to conversions.
    """
    operation = pin.running_operation
    if operation is not None and operation.kind == "conversion":
        return bool(list_preparing_conversions(snapshot, pin.project))
    is_handover = operation is not None and operation.kind == "move" and operation.is_automatic
    return is_handover and bool(list_preparing_moves(snapshot, pin))
