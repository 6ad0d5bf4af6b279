"""Decides which anonymous volumes are data, and so get a pin like a named volume.

A volume is pinned when its node reports that a single replica has written to it, or that it has a
database which no peer replicates. It stays pinned when it is emptied, and when its service gets
more replicas, stops or is removed.

Earlier releases stored a `DatabasePin`, which lacks the volume's name. Such a record holds its task
until the node has reported its volumes. The same record holds a task with a database in its
container.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from dray.cluster.node_messages import NodeVolume
from dray.data.databases import is_disposable
from dray.model import (
    NodeCondition,
    ServiceKey,
    ServiceModeKind,
    ServiceSpec,
    SlotKey,
    VolumeLoss,
    has_data,
)
from dray.names import NodeId
from dray.scheduler.planning import reasons
from dray.scheduler.planning.placement.eligibility import may_be_eligible
from dray.scheduler.planning.reconcile.actions import DeleteVerdict, StoreVerdict, VerdictChange
from dray.scheduler.planning.reconcile.data.anonymous_volumes import (
    declare_volume,
    has_other_mount,
    index_anonymous_volumes,
    list_owned_volumes,
)
from dray.scheduler.planning.reconcile.data.copies import (
    current_copy,
    is_copy_gone,
    pin_volume_to_node,
)
from dray.scheduler.planning.reconcile.data.layer_databases import (
    holds_container,
    list_container_pins,
)
from dray.scheduler.planning.reconcile.data.member_sets import has_replicating_peers
from dray.scheduler.planning.reconcile.data.protection import with_default_copies
from dray.scheduler.planning.reconcile.data.volumes import local_volume_pins, task_volume_keys
from dray.scheduler.planning.reconcile.inputs.observed import NodeObservation
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.scheduler.store.core.volume_records import DatabasePin, VolumeReplication
from dray.views import TakeoverPhase

_POSTPONED_CONVERSION: Final = "its service was already running, and has to pause for that"


def is_in_use(spec: ServiceSpec, path: str) -> bool:
    """Return whether a service mounts its anonymous volume at a path, and accepts no loss."""
    return spec.dray.volume_loss is not VolumeLoss.ACCEPT and not has_other_mount(spec, path)


def may_be_data(spec: ServiceSpec, path: str, *, has_database: bool) -> bool:
    """Return whether the files of an anonymous volume are worth waiting for a lost node."""
    return is_in_use(spec, path) and (has_database or not is_disposable(spec.task.container, path))


def needs_pin(snapshot: Snapshot, slot: SlotKey, path: str, volume: NodeVolume) -> bool:
    """Return whether a replica must not run without an anonymous volume that a node reports."""
    record = snapshot.services.get(slot.service_key)
    if record is None or record.spec.mode.kind is not ServiceModeKind.REPLICATED:
        return False
    spec = record.spec
    replicas = spec.mode.replicas or record.stopped_replicas or 1
    is_surplus = slot.slot > replicas
    is_single = replicas == 1 and spec.dray.autoscale is None
    if volume.is_dispensable or is_surplus or not (is_single or volume.has_database):
        return False
    is_data = may_be_data(spec, path, has_database=volume.has_database)
    return is_data and not has_replicating_peers(snapshot, slot.service_key)


def find_unpinned_files(snapshot: Snapshot, node: NodeObservation | None, slot: SlotKey) -> str:
    """Return the path of a written volume without a pin that a planned move would leave, or "".

    A cache or one of several replicas starts empty when its node is lost, but not while its files
    are at hand.
    """
    record = snapshot.services.get(slot.service_key)
    if node is None or record is None or record.spec.mode.kind is not ServiceModeKind.REPLICATED:
        return ""
    paths = (
        path
        for owner, path in node.anonymous_data
        if owner == slot and is_in_use(record.spec, path)
    )
    return min((path for path in paths if not find_pinned(snapshot, slot, path)), default="")


def find_pinned(snapshot: Snapshot, slot: SlotKey, path: str) -> VolumePin | None:
    """Return the pin of a replica's anonymous volume at a path, or None."""
    for volume in list_owned_volumes(snapshot, slot.service_key):
        if (volume.slot, volume.mount.target) == (slot.slot, path):
            return snapshot.volume_pins[volume.key]
    return None


def list_awaited_nodes(context: PlanningContext, key: ServiceKey) -> dict[int, NodeId]:
    """Return the nodes that have data of a service for which no pin is stored yet, by slot."""
    nodes = {
        number: pin.node_id
        for number, pin in list_database_pins(context, key).items()
        # While its node is up, moves ask about a container, and an update may go anywhere.
        if not pin.task_id or context.is_down(pin.node_id)
    }
    return nodes | {slot.slot: pin.node_id for slot, pin in _list_new_pins(context, key)}


def update_anonymous_pins(context: PlanningContext, key: ServiceKey) -> Iterator[VerdictChange]:
    """Yield the pins that a service's anonymous volumes get and lose."""
    snapshot = context.snapshot
    for _, pin in _list_new_pins(context, key):
        yield StoreVerdict(pin, "its anonymous volume has data")
    for volume in list_owned_volumes(snapshot, key):
        pin = snapshot.volume_pins[volume.key]
        if pin.running_operation or not (reason := _explain_release(context, key, pin)):
            continue
        if _is_pooled(pin) or pin.stale_copies or _is_declared(snapshot, pin):
            yield StoreVerdict(replace(pin, anonymous_key=""), reason)
        else:
            yield DeleteVerdict(pin, reason)
    held = list_database_pins(context, key)
    new = {p.slot: p for p in list_container_pins(context, key) if p.slot.slot not in held}
    for found in new.values():
        yield StoreVerdict(found, "its container holds a database")
    for slot in context.anonymous_data_slots.get(key, ()):
        stored = snapshot.database_pins.get(slot)
        if stored is not None and slot.slot not in held and slot not in new:
            yield DeleteVerdict(stored, "its database is pinned, gone or given up")


def list_obsolete_pins(context: PlanningContext) -> Iterator[VerdictChange]:
    """Yield the deletion of pins whose service and volume are both gone, as after a prune."""
    snapshot = context.snapshot
    for project, by_service in index_anonymous_volumes(snapshot).items():
        record = snapshot.projects.get(project)
        is_unreadable = project in context.corrupt_records.corrupt_key_by_project
        if is_unreadable or (record is not None and record.is_removing):
            continue
        for service, volumes in by_service.items():
            if ServiceKey(project, service) in snapshot.services:
                continue
            for pin in (snapshot.volume_pins[volume.key] for volume in volumes):
                # After an operation, the node's report of the new copy may still be under way.
                if pin.operation or pin.stale_copies or _is_declared(snapshot, pin):
                    continue
                copy = current_copy(snapshot, pin)
                if is_copy_gone(snapshot, context.observed.nodes, pin.volume, copy):
                    yield DeleteVerdict(pin, "its service and its volume are gone")


def _list_new_pins(
    context: PlanningContext, key: ServiceKey
) -> Iterator[tuple[SlotKey, VolumePin]]:
    snapshot = context.snapshot
    for slot in context.anonymous_data_slots.get(key, ()):
        home = _find_home(context, slot)
        home = home and (_find_returned_node(context, slot, home) or home)
        node = context.node_observation(home) if home else None
        if home is None or node is None or _is_with_compose(snapshot, key.project):
            continue
        for path, volume in node.latest_anonymous_volumes.get(slot, {}).items():
            if find_pinned(snapshot, slot, path) or not needs_pin(snapshot, slot, path, volume):
                continue
            stored = snapshot.volume_pins.get(VolumeKey(key.project, volume.name))
            if stored is None:
                yield slot, _build_pin(context, key, home, volume)
            elif stored.node_id == home and not _is_declared(snapshot, stored):
                yield slot, replace(stored, anonymous_key=volume.key)


def _find_home(context: PlanningContext, slot: SlotKey) -> NodeId | None:
    """Return the node whose volumes a replica uses; None: it is between two nodes, or has none."""
    snapshot, key = context.snapshot, slot.service_key
    items = context.assigned_tasks.get(key, {}).get(slot.slot, ())
    nodes = {item.node_id for item in items if not item.task.stop}
    nodes = nodes or {item.node_id for item in items}
    if not nodes and slot in snapshot.database_pins:
        nodes = {snapshot.database_pins[slot].node_id}
    if len(nodes) != 1:
        return None
    (home,) = nodes
    # Its other data may just have failed over. With data on two nodes, it could run on neither.
    keys = task_volume_keys(context, key, snapshot.services[key].spec, slot.slot)
    is_split = any(pin.node_id != home for pin in local_volume_pins(context, keys))
    return home if context.is_registered(home) and not is_split else None


def _find_returned_node(context: PlanningContext, slot: SlotKey, home: NodeId) -> NodeId | None:
    """Return a node that was lost before it could report a replica's first files, and is back.

    The replica returns to them, unless it has data on its present node by now.
    """
    snapshot, node = context.snapshot, context.node_observation(home)
    present = node.latest_anonymous_volumes.get(slot) if node else None
    spec = snapshot.services[slot.service_key].spec
    if node is None or not present or node.condition is not NodeCondition.READY:
        return None
    unwritten = [path for path, volume in present.items() if volume.is_dispensable]
    started_unix_s = context.locate_date(max(volume.used_unix_s for volume in present.values()))
    # An older task may have run without those files for months, and an upgrade must not stop it.
    is_new_task = started_unix_s > node.condition_since_unix_s
    if not (unwritten and is_new_task and spec.mode.replicas == 1):
        return None
    has_written = any(needs_pin(snapshot, slot, path, volume) for path, volume in present.items())
    has_other_data = has_data(spec.task.container) or task_volume_keys(
        context, slot.service_key, spec, slot.slot
    )
    if has_written or has_other_data:
        return None
    returned = [
        node_id
        for node_id, other in context.observed.nodes.items()
        if (left := other.latest_anonymous_volumes.get(slot))
        and other.condition_since_unix_s > started_unix_s
        and any(path in left and needs_pin(snapshot, slot, path, left[path]) for path in unwritten)
        and context.is_schedulable(node_id)
        and may_be_eligible(spec, snapshot.nodes[node_id])
    ]
    return returned[0] if len(returned) == 1 else None


def _build_pin(
    context: PlanningContext, service: ServiceKey, node_id: NodeId, volume: NodeVolume
) -> VolumePin:
    snapshot, key = context.snapshot, VolumeKey(service.project, volume.name)
    pin = pin_volume_to_node(snapshot, key, node_id, context.wall_unix_s, is_made=True)
    pin = replace(pin, anonymous_key=volume.key, is_adopted=volume.is_adopted)
    spec = declare_volume(snapshot, service, volume.key, volume.name)
    needs_conversion = with_default_copies(snapshot, service.project, spec).copies > 1
    # A conversion stops the service, which an upgrade of dray must not do.
    connected_unix_s = context.observed.nodes[node_id].condition_since_unix_s
    was_used_before = context.locate_date(volume.used_unix_s) < connected_unix_s
    if needs_conversion and volume.used_unix_s and was_used_before:
        return replace(pin, replication=VolumeReplication(conversion_error=_POSTPONED_CONVERSION))
    return pin


def _explain_release(context: PlanningContext, key: ServiceKey, pin: VolumePin) -> str:
    """Return why a volume no longer holds its replica; empty: it does. Its files always stay."""
    snapshot, node = context.snapshot, context.node_observation(pin.node_id)
    if _is_declared(snapshot, pin):
        return "it is a named volume now"
    if _is_with_compose(snapshot, key.project):
        return "the containers of Compose have the current data"
    if node is not None and pin.volume in node.unused_volumes:
        return "its replica runs without it"
    if _is_pooled(pin):  # it can fail over with its data
        return ""
    if snapshot.services[key].spec.dray.volume_loss is VolumeLoss.ACCEPT:
        return "its service accepts the loss"
    return ""


def _is_pooled(pin: VolumePin) -> bool:
    return pin.replication is not None and pin.replication.is_pooled


def _is_declared(snapshot: Snapshot, pin: VolumePin) -> bool:
    project = snapshot.projects.get(pin.project)
    return project is not None and any(spec.name == pin.volume for spec in project.spec.volumes)


def _is_with_compose(snapshot: Snapshot, project: str) -> bool:
    """Return whether an import has yet to hand over a project's volumes, or hands them back."""
    takeover = snapshot.takeovers.get(project)
    return bool(takeover and takeover.is_running and takeover.phase is not TakeoverPhase.STARTING)


# ---- databases without a volume pin


def list_database_pins(context: PlanningContext, key: ServiceKey) -> dict[int, DatabasePin]:
    """Return the stored databases that a service's replicas would wait for, by slot."""
    pins = map(context.snapshot.database_pins.get, context.anonymous_data_slots.get(key, ()))
    return {pin.slot.slot: pin for pin in pins if pin and _is_in_force(context, pin)}


def list_database_waits(context: PlanningContext, key: ServiceKey) -> Iterator[reasons.Reason]:
    """Yield a reason for each replica that such a record keeps waiting for a node that is down."""
    for number, pin in list_database_pins(context, key).items():
        is_wanted = number <= context.snapshot.services[key].spec.mode.replicas
        if is_wanted and context.is_down(pin.node_id):
            node = context.node_name(pin.node_id)
            yield reasons.AnonymousDatabaseLost(pin.path, node, is_in_container=bool(pin.task_id))


def _is_in_force(context: PlanningContext, pin: DatabasePin) -> bool:
    if pin.task_id:
        return holds_container(context, pin)
    snapshot, node = context.snapshot, context.node_observation(pin.node_id)
    if node and node.has_reported_all_volumes and (pin.slot, pin.path) not in node.anonymous_data:
        return False
    spec = snapshot.services[pin.slot.service_key].spec
    return (
        spec.mode.kind is ServiceModeKind.REPLICATED
        and may_be_data(spec, pin.path, has_database=True)
        and _find_home(context, pin.slot) == pin.node_id
        and find_pinned(snapshot, pin.slot, pin.path) is None
    )
