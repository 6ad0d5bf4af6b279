"""Pins services to the nodes that hold their data: named local volumes and bind mounts.

Such a mount pins its service to the node where the data was first created, by a stored `VolumePin`;
a path that every host has, such as `/etc/localtime`, does not. Without a pin, the service's first
task decides and the others wait for it; `colocation_groups` co-locates services that share volumes.

While that node is lost the service waits, unless the pin is *released*: a user has given up the
copy, or all services that share the data accept its loss and a grace period is over. A released pin
stays as it is until the commit that assigns a task to a node without a copy (`copies`).

Names may have placeholders. With `{{.Task.Slot}}` each slot has its own data, which pins only that
slot. A name that contains the node or the task gives each node or task a new volume, as in Swarm;
that pins nothing.

Replicas that `max_replicas_per_node` spreads out each see their own node's directory at a bind
mount's path. That directory pins only their slot.

A bind mount on a network file system may run wherever the same export is mounted at the same path.
The pin records the export, so that an empty directory is never mistaken for it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from dray.data.kinds import DataKind, classify_mount
from dray.data.replication import DEFAULT_FAILOVER_SILENCE_S
from dray.model import (
    GLOBAL_KINDS,
    MountKind,
    NodeCondition,
    ServiceKey,
    ServiceSpec,
    VolumeLoss,
)
from dray.names import NodeId
from dray.scheduler.planning import reasons
from dray.scheduler.planning.placement.eligibility import is_eligible, may_be_eligible
from dray.scheduler.planning.reconcile.actions import StatusNote, StoreVerdict, VerdictChange
from dray.scheduler.planning.reconcile.data.anonymous_volumes import (
    list_anonymous_volumes,
    list_owned_volumes,
)
from dray.scheduler.planning.reconcile.data.copies import (
    is_copy_gone,
    is_created_by_compose,
    is_known_to_have_no_copy,
    is_node_lost,
    may_have_backup,
    nodes_with_stale_copy,
    pin_volume_to_node,
    pinned_node_name,
    stale_copy_on,
    volume_display_name,
)
from dray.scheduler.planning.reconcile.data.places import is_shared_place
from dray.scheduler.planning.reconcile.data.plugin_volumes import awaits_scope, is_pinning
from dray.scheduler.planning.reconcile.inputs.observed import NodeObservation
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.scheduler.store.core.volume_records import VolumeReplication, is_armed
from dray.templates.swarm import (
    PlaceholderValues,
    TemplateProblem,
    ValueScope,
    expand_placeholders,
    has_placeholders,
    value_scope,
)

VOLUME_LOSS_GRACE_S: Final = 30.0  # after the failover delay, so that a short outage loses no data


@dataclass(frozen=True, slots=True)
class VolumePinning:
    """The node that a service's data ties it to, and the resulting pin changes.

    Attributes:
        node_id: The only possible node; None: any, so far.
        volumes_to_pin: Volumes to pin to the node of the next task: new ones, and released ones.
        is_node_undecided: The data has no node yet: one task goes first.
        is_unsatisfiable: Its volumes are on different nodes, or only stale copies are left.
        has_network_data: Some data is on a network file system, where two tasks would both write to
            it.
        notes: Remarks for users.
    """

    node_id: NodeId | None = None
    volumes_to_pin: tuple[VolumeKey, ...] = ()
    is_node_undecided: bool = False
    is_unsatisfiable: bool = False
    has_network_data: bool = False
    pin_changes: tuple[VerdictChange, ...] = ()
    notes: tuple[StatusNote, ...] = ()


def pinning_volume_keys(
    context: PlanningContext, service: ServiceKey, spec: ServiceSpec, slot: int = 0
) -> list[VolumeKey]:
    """Return the volumes and paths whose data pins a service, in order, each once.

    Args:
        slot: Those that only this slot has; 0: those that all its tasks share.
    """
    record = context.snapshot.projects.get(service.project)
    volumes = {declared.key: declared for declared in record.spec.volumes} if record else {}
    names: list[str] = []
    slot_paths: list[str] = []  # a separate directory for each slot
    for mount in spec.task.container.mounts:
        volume = volumes.get(mount.source)
        kind = classify_mount(mount, volume)
        if kind is DataKind.HOST_PATH:
            is_own = must_spread_over_nodes(
                spec
            ) and not context.network_file_systems.nodes_by_export(mount.source)
            (slot_paths if is_own else names).append(mount.source)
        elif kind.pins_service:
            names.append(volume.name if volume else f"{service.project}_{mount.source}")
        elif kind is DataKind.PLUGIN_VOLUME and volume:
            name = volume_name_for_slot(volume.name, service, spec, slot)
            may_pin = slot or not must_spread_over_nodes(spec)
            if may_pin and is_pinning(context, service, mount.source, name, slot):
                names.append(volume.name)
    if spec.task.container.placeholders:
        wanted = ValueScope.SLOT if slot else ValueScope.SERVICE
        names = [
            volume_name_for_slot(source, service, spec, slot)
            for source in names
            if value_scope(source) is wanted
        ]
    elif slot:
        names = []
    if slot:  # the first one keeps the path: a service that grows keeps its data
        names += [path if slot == 1 else f"{path}//{slot}" for path in slot_paths]
    for anonymous in list_anonymous_volumes(context.snapshot, service.project, spec):
        # The data of the only replica is its service's, so the services that go with it follow.
        newest = context.snapshot.services.get(service)
        is_only = anonymous.slot == 1 and (newest.spec if newest else spec).mode.replicas <= 1
        if slot == (0 if is_only else anonymous.slot):
            names.append(anonymous.key.volume)
    return [VolumeKey(service.project, name) for name in dict.fromkeys(names)]


def task_volume_keys(
    context: PlanningContext, service: ServiceKey, spec: ServiceSpec, slot: int
) -> list[VolumeKey]:
    """Return all volumes and paths whose data pins the task of a slot."""
    slot_keys = (
        pinning_volume_keys(context, service, spec, slot)
        if slot and may_have_per_slot_data(context.snapshot, service, spec)
        else []
    )
    return [*pinning_volume_keys(context, service, spec), *slot_keys]


def may_have_per_slot_data(snapshot: Snapshot, service: ServiceKey, spec: ServiceSpec) -> bool:
    """Return whether the slots of a service may have different data."""
    has_anonymous = bool(list_owned_volumes(snapshot, service))
    return has_anonymous or spec.task.container.placeholders or must_spread_over_nodes(spec)


def must_spread_over_nodes(spec: ServiceSpec) -> bool:
    """Return whether not all replicas may be on one node."""
    return 0 < spec.placement.replicas_per_node_max < spec.mode.replicas


def volume_name_for_slot(name: str, service: ServiceKey, spec: ServiceSpec, slot: int) -> str:
    """Return the name of a volume, or a path, as the tasks of a slot have it."""
    if not spec.task.container.placeholders or not has_placeholders(name):
        return name
    values = PlaceholderValues(service.project, service.service, spec.labels, slot)
    filled = expand_placeholders(name, values.root_value)
    return (
        name if isinstance(filled, TemplateProblem) else filled
    )  # the node reports an invalid template


def per_slot_pinnings(
    context: PlanningContext,
    service: ServiceKey,
    spec: ServiceSpec,
    wanted: Mapping[int, NodeId | None],
    held: Mapping[int, list[AssignedTask]],
) -> dict[int, VolumePinning]:
    """Return where each slot must run because of data that only it has; empty: there is none.

    Args:
        wanted: Its slots, with the node that holds the data which they share.
    """
    if not may_have_per_slot_data(context.snapshot, service, spec):
        return {}
    owners = {1, *(volume.slot for volume in list_owned_volumes(context.snapshot, service))}
    if not any(pinning_volume_keys(context, service, spec, slot) for slot in owners):
        return {}
    pinnings = {}
    for slot, node_id in wanted.items():
        pinning = compute_volume_pinning(context, service, spec, held.get(slot, ()), slot)
        if node_id is not None and pinning.node_id is not None and node_id != pinning.node_id:
            here, there = context.node_name(pinning.node_id), context.node_name(node_id)
            reason = reasons.ReplicaDataSplit(slot, here, there)
            note = StatusNote(f"{service.project}/{service.service}", reason)
            pinning = VolumePinning(pinning.node_id, is_unsatisfiable=True, notes=(note,))
        pinnings[slot] = pinning
    return pinnings


def compute_volume_pinning(
    context: PlanningContext,
    service: ServiceKey,
    spec: ServiceSpec,
    items: Iterable[AssignedTask],
    slot: int = 0,
) -> VolumePinning:
    """Return where a service, or one slot of it, must run because of its data.

    `items` are its tasks. With `slot`, only that slot's own data counts; otherwise shared data.
    """
    keys = pinning_volume_keys(context, service, spec, slot)
    foreign = [] if slot else external_volume_pins(context, service, spec)
    if not keys and not foreign:
        return VolumePinning(is_node_undecided=not slot and awaits_scope(context, service, spec))
    stored = context.snapshot.volume_pins
    known, moved = _refresh_exports(context, [stored[key] for key in keys if key in stored])
    local = [pin for pin in known if not pin.export]
    verdicts = (*_pin_updates(context, local), *moved)
    released = pins_to_restart_empty(context, service, [*local, *foreign], slot)
    kept = [pin for pin in (*local, *foreign) if pin not in released]
    notes = tuple(dict.fromkeys(_unavailable_volume_notes(context, service, kept)))
    nodes = sorted({pin.node_id for pin in kept})
    if len(nodes) > 1:
        notes = (_split_data_note(context, service, kept), *notes)
        return VolumePinning(is_unsatisfiable=True, pin_changes=verdicts, notes=notes)
    renewed = {VolumeKey(pin.project, pin.volume) for pin in released}
    open_keys = tuple(key for key in keys if key not in stored or key in renewed)
    is_shared = len(local) < len(known)
    node_id = nodes[0] if nodes else _node_for_new_data(context, items, open_keys)
    if released:
        empty = nodes_without_copy(context, released)
        if not nodes and node_id not in empty:
            node_id = _find_former_node(context, spec, released, empty)
        if node_id not in empty and (nodes or not _is_any_node_eligible(context, spec, empty)):
            notes += tuple(_cannot_start_empty_note(context, service, pin) for pin in released)
            return VolumePinning(
                node_id, open_keys, is_unsatisfiable=True, pin_changes=verdicts, notes=notes
            )
    if node_id is None:
        is_open = bool(open_keys)
        return VolumePinning(
            volumes_to_pin=open_keys,
            is_node_undecided=is_open,
            has_network_data=is_shared,
            pin_changes=verdicts,
        )
    fresh = [
        _with_reported_export(
            context, pin_volume_to_node(context.snapshot, key, node_id, context.wall_unix_s)
        )
        for key in open_keys
        if any(item.node_id == node_id for item in items) and _is_mount_known(context, node_id, key)
    ]
    verdicts += tuple(StoreVerdict(pin, "its task is there") for pin in fresh)
    is_shared |= any(pin.export for pin in fresh)
    if not nodes and len(fresh) == len(open_keys) and all(pin.export for pin in fresh):
        return VolumePinning(has_network_data=True, pin_changes=verdicts)
    return VolumePinning(
        node_id, open_keys, has_network_data=is_shared, pin_changes=verdicts, notes=notes
    )


def _find_former_node(
    context: PlanningContext, spec: ServiceSpec, pins: Iterable[VolumePin], empty: frozenset[NodeId]
) -> NodeId | None:
    """Return the node on which a user has removed a volume, and may just have created another."""
    former = (pin.node_id for pin in pins if pin.is_forgotten and pin.node_id in empty)
    return next((node for node in former if _is_any_node_eligible(context, spec, [node])), None)


def _refresh_exports(
    context: PlanningContext, pins: Sequence[VolumePin]
) -> tuple[list[VolumePin], list[VerdictChange]]:
    """Return the pins with the exports that nodes report, and the writes for those that changed."""
    refreshed = [_with_reported_export(context, pin) for pin in pins]
    return refreshed, [
        StoreVerdict(new, "it is on a network file system")
        for old, new in zip(pins, refreshed, strict=True)
        if old != new
    ]


def local_volume_pins(context: PlanningContext, keys: Iterable[VolumeKey]) -> list[VolumePin]:
    """Return the stored pins of those volumes and paths whose data is on one node."""
    stored = context.snapshot.volume_pins
    pins = (_with_reported_export(context, stored[key]) for key in keys if key in stored)
    return [pin for pin in pins if not pin.export]


def pins_to_restart_empty(
    context: PlanningContext, service: ServiceKey, pins: Sequence[VolumePin], slot: int = 0
) -> list[VolumePin]:
    """Return those of a task's pins whose volumes start empty with its next task.

    Lost copies are released together or not at all: with one of them the task waits anyway.
    """
    removed = [pin for pin in pins if pin.is_removed and pin.project == service.project]
    lost = [
        pin for pin in pins if pin not in removed and is_node_down_or_removed(context, pin.node_id)
    ]
    is_released = all(
        pin.project == service.project
        and (pin.is_given_up or _may_abandon_lost_volume(context, service, pin, slot))
        for pin in lost
    )
    return [*removed, *lost] if is_released else removed


def _may_abandon_lost_volume(
    context: PlanningContext, service: ServiceKey, pin: VolumePin, slot: int
) -> bool:
    if not _accepts_volume_loss(context, service) or _service_refusing_volume_loss(
        context, service, pin, slot
    ):
        return False
    if is_shared_place(context.snapshot, pin):
        return False
    state = pin.replication or VolumeReplication()
    is_removed = not context.is_registered(pin.node_id)
    # A replica gets its chance first. Without a lease only a user can promote it, and the removal
    # of the node leaves no grace period for a failover.
    if any(map(context.is_registered, state.holders)) and (
        is_removed or not is_armed(state.leases)
    ):
        return False
    failover_unix_s = context.failover_due_unix_s(pin.node_id, service)
    return is_removed or (
        failover_unix_s is not None
        and context.has_passed_else_wake_at(failover_unix_s + _find_loss_grace_s(pin))
    )


def _find_loss_grace_s(pin: VolumePin) -> float:
    """Return when a lost volume starts empty: not before a replica has had time to take over."""
    may_fail_over = pin.replication is not None and bool(pin.replication.leases)
    return VOLUME_LOSS_GRACE_S + (DEFAULT_FAILOVER_SILENCE_S if may_fail_over else 0.0)


def _accepts_volume_loss(context: PlanningContext, service: ServiceKey) -> bool:
    """Return whether the newest revision accepts; that of a rollback may be outdated."""
    record = context.snapshot.services.get(service)
    return record is not None and record.spec.dray.volume_loss is VolumeLoss.ACCEPT


def _service_refusing_volume_loss(
    context: PlanningContext, service: ServiceKey, pin: VolumePin, slot: int
) -> ServiceKey | None:
    """Return a service that does not accept the loss of a volume, or of one that goes with it."""
    mounted = {
        key: set(task_volume_keys(context, key, record.spec, slot or 1))
        for key, record in context.snapshot.services.items()
        if key.project == service.project and record.spec.mode.kind not in GLOBAL_KINDS
    }
    volumes = {VolumeKey(pin.project, pin.volume)}
    while sharing := sorted(key for key, keys in mounted.items() if keys & volumes):
        for key in sharing:
            if not _accepts_volume_loss(context, key):
                return key
            others = local_volume_pins(context, mounted.pop(key))
            volumes |= {VolumeKey(other.project, other.volume) for other in others}
    return None


def nodes_without_copy(context: PlanningContext, pins: Collection[VolumePin]) -> frozenset[NodeId]:
    """Return the nodes where all of these volumes would start empty."""
    snapshot, nodes = context.snapshot, context.observed.nodes
    # Replicas that are kept apart have a pin each for one path: any stale copy there counts.
    paths = {(pin.project, pin.volume.partition("//")[0]) for pin in pins if pin.volume[0] == "/"}
    siblings = [
        pin
        for pin in (snapshot.volume_pins.values() if paths else ())
        if pin.stale_copies and (pin.project, pin.volume.partition("//")[0]) in paths
    ]
    return frozenset(
        node_id
        for node_id in snapshot.nodes
        if all(is_known_to_have_no_copy(snapshot, nodes, pin, node_id) for pin in pins)
        and not any(stale_copy_on(snapshot, pin, node_id) for pin in siblings)
    )


def _is_any_node_eligible(
    context: PlanningContext, spec: ServiceSpec, node_ids: Iterable[NodeId]
) -> bool:
    """Return whether one of these nodes takes new tasks and meets a service's conditions."""
    return any(
        is_eligible(spec, context.snapshot.nodes[node_id], node.info, has_task=True)
        for node_id in node_ids
        if context.is_schedulable(node_id)
        and (node := context.node_observation(node_id))
        and node.info
    )


def nodes_with_network_data(
    context: PlanningContext, keys: Iterable[VolumeKey]
) -> frozenset[NodeId] | None:
    """Return the nodes that have mounted all of this data that is on network file systems.

    None: none of it is. Data that has no pin yet counts as network data if any node says so.
    """
    common: frozenset[NodeId] | None = None
    for key in keys:
        if not is_on_network_file_system(context, key):
            continue
        by_place = context.network_file_systems.nodes_by_export(key.volume)
        pin = context.snapshot.volume_pins.get(key)
        if pin is None:
            nodes = frozenset(node_id for node_ids in by_place.values() for node_id in node_ids)
        else:
            nodes = by_place.get(_with_reported_export(context, pin).export, frozenset())
        common = nodes if common is None else common & nodes
    return common


def is_on_network_file_system(context: PlanningContext, key: VolumeKey) -> bool:
    """Return whether data is on a network file system, so that it pins nothing to one node."""
    if not _is_bind_mount(key):
        return False
    pin = context.snapshot.volume_pins.get(key)
    if pin is None:
        return bool(context.network_file_systems.nodes_by_export(key.volume))
    return bool(_with_reported_export(context, pin).export)


def _is_bind_mount(key: VolumeKey) -> bool:
    """Return whether it is a bind mount, not a named volume."""
    return key.volume.startswith("/")


def _is_mount_known(context: PlanningContext, node_id: NodeId, key: VolumeKey) -> bool:
    """Return whether the node has reported whether this path is local or a network mount."""
    return (
        not _is_bind_mount(key)
        or context.network_file_systems.export_at_node_path(node_id, key.volume) is not None
    )


def _with_reported_export(context: PlanningContext, pin: VolumePin) -> VolumePin:
    """Return a pin updated with the export that its node reports at that path.

    If the node reports none, or is unknown, the stored export holds: it may not be mounted yet.
    """
    if not pin.volume.startswith("/"):
        return pin
    export = context.network_file_systems.export_at_node_path(pin.node_id, pin.volume)
    if not export or export == pin.export:
        return pin
    if pin.export and context.network_file_systems.nodes_by_export(pin.volume).get(pin.export):
        return pin  # others still have it: this node has mounted something else
    return replace(pin, export=export)


def _node_for_new_data(
    context: PlanningContext, items: Iterable[AssignedTask], keys: Iterable[VolumeKey]
) -> NodeId | None:
    """Return the node of the first task if new data belongs there, or None."""
    home = first_task_node(context, items) if keys else None
    nodes = None if home is None else nodes_with_network_data(context, keys)
    return home if nodes is None or home in nodes else None


def external_volume_pins(
    context: PlanningContext, service: ServiceKey, spec: ServiceSpec
) -> list[VolumePin]:
    """Return the pins of a service's volumes that its project has not created.

    These are external, or left behind by a removed project under the same `name:`. A volume that
    projects have on several nodes, or on none, pins only where the service's apply has found it.
    """
    record = context.snapshot.projects.get(service.project)
    external = (
        {volume.key: volume.name for volume in record.spec.volumes if volume.external}
        if record
        else {}
    )
    mounts = spec.task.container.mounts
    names = {
        external[m.source] for m in mounts if m.kind is MountKind.VOLUME and m.source in external
    }
    keys = pinning_volume_keys(context, service, spec)
    is_new = not any(key in context.snapshot.volume_pins for key in keys)
    own_prefixes = ("/", f"{service.project}_")
    inherited = {key.volume for key in keys if is_new and not key.volume.startswith(own_prefixes)}
    if not names and not inherited:
        return []
    by_volume: dict[str, dict[NodeId, VolumePin]] = {}
    for pin in context.snapshot.volume_pins.values():
        is_used = pin.volume in names or (
            pin.volume in inherited and _is_left_for(context, pin, spec)
        )
        if is_used and not pin.is_external:
            by_volume.setdefault(pin.volume, {})[pin.node_id] = pin
    for name in names:
        own = context.snapshot.volume_pins.get(VolumeKey(service.project, name))
        is_open = len(by_volume.get(name, ())) != 1
        if is_open and own is not None and is_external_pin_valid(context.snapshot, own, spec):
            by_volume[name] = {own.node_id: own}
    return [pin for _, pins in sorted(by_volume.items()) if len(pins) == 1 for pin in pins.values()]


def is_external_pin_valid(snapshot: Snapshot, pin: VolumePin, spec: ServiceSpec) -> bool:
    """Return whether a service stays where its external volume was found.

    dray does not move such a volume, so a constraint overrides the pin.
    """
    node = snapshot.nodes.get(pin.node_id)
    is_released = pin.is_given_up or pin.is_removed or spec.dray.volume_loss is VolumeLoss.ACCEPT
    if not pin.is_external or node is None or is_released or must_spread_over_nodes(spec):
        return False
    return may_be_eligible(spec, replace(node, taints=()))


def _is_left_for(context: PlanningContext, pin: VolumePin, spec: ServiceSpec) -> bool:
    """Return whether a removed project has left data where a service can run, as after a rename."""
    owner = context.snapshot.projects.get(pin.project)
    is_left = owner is None or (owner.is_removing and not owner.remove_volumes)
    has_data = pin.is_made and not pin.is_removed
    node = context.snapshot.nodes.get(pin.node_id)
    is_suitable = node is not None and may_be_eligible(spec, node)
    return (
        is_left and has_data and is_suitable and not is_node_down_or_removed(context, pin.node_id)
    )


def is_node_down_or_removed(context: PlanningContext, node_id: NodeId) -> bool:
    """Return whether a node is down or was removed, and its data with it."""
    return is_node_lost(context.snapshot, context.observed.nodes, node_id)


def first_task_node(context: PlanningContext, items: Iterable[AssignedTask]) -> NodeId | None:
    """Return the node of the service's first task, which must have created its data, or None."""
    homes = [item for item in items if not item.task.stop and not context.is_given_up(item)]
    return min(homes, key=lambda task: task.task.task_id).node_id if homes else None


def _pin_updates(context: PlanningContext, pins: list[VolumePin]) -> Iterator[VerdictChange]:
    """Yield the changes of pins that follow from the reports of nodes."""
    snapshot, nodes = context.snapshot, context.observed.nodes
    for pin in pins:
        node = nodes.get(pin.node_id)
        is_reported = node is not None and pin.volume in node.volumes
        if pin.is_external:
            yield StoreVerdict(replace(pin, is_external=False), "it is no longer external")
        elif _is_newly_adopted(node, pin):
            yield StoreVerdict(replace(pin, is_made=True, is_adopted=True), "its node adopted it")
        elif pin.is_adopted and not pin.is_from_compose and is_created_by_compose(node, pin):
            yield StoreVerdict(replace(pin, is_from_compose=True), "Compose has created it")
        elif is_reported and not pin.is_made and not pin.is_removed:
            yield StoreVerdict(replace(pin, is_made=True), "its node has it")
        elif pin.is_given_up and node is not None and node.condition is NodeCondition.READY:
            yield StoreVerdict(replace(pin, is_given_up=False), "its node is back")
        elif pin.stale_copies:
            left = [c for c in pin.stale_copies if not is_copy_gone(snapshot, nodes, pin.volume, c)]
            if len(left) < len(pin.stale_copies):
                yield StoreVerdict(replace(pin, stale_copies=tuple(left)), "a stale copy is gone")


def _is_newly_adopted(node: NodeObservation | None, pin: VolumePin) -> bool:
    is_adopted = node is not None and pin.volume in node.adopted_volumes
    return is_adopted and not (pin.is_adopted or pin.is_removed)


def _split_data_note(
    context: PlanningContext, service: ServiceKey, pins: list[VolumePin]
) -> StatusNote:
    where = tuple((pin.volume, pinned_node_name(context.snapshot, pin)) for pin in pins)
    reason = reasons.DataSplit(where)
    return StatusNote(f"{service.project}/{service.service}", reason)


def _unavailable_volume_notes(
    context: PlanningContext, service: ServiceKey, pins: list[VolumePin]
) -> Iterator[StatusNote]:
    """Yield the notes of a service whose data is out of reach."""
    subject = f"{service.project}/{service.service}"
    for pin in pins:
        replication = pin.replication or VolumeReplication()
        if pin.is_reverting:
            label = volume_display_name(context.snapshot, pin)
            yield StatusNote(subject, reasons.VolumeReverting(label))
        elif pin.is_held:
            label = volume_display_name(context.snapshot, pin)
            step = pin.operation.step if pin.operation else ""
            yield StatusNote(subject, reasons.VolumeHeld(label, step))
        elif is_node_down_or_removed(context, pin.node_id) and not pin.is_given_up:
            yield StatusNote(subject, _explain_lost_volume(context, service, pin))
        elif context.is_drained(pin.node_id) and replication.is_pooled:
            if replication.problem:  # otherwise it is about to move
                label = volume_display_name(context.snapshot, pin)
                yield StatusNote(subject, reasons.VolumeCannotMove(label, replication.problem))
        elif context.must_be_emptied(pin.node_id):
            name = context.node_name(pin.node_id)
            label = volume_display_name(context.snapshot, pin)
            yield StatusNote(subject, reasons.VolumeBlocksDrain(service.service, label, name))


def _explain_lost_volume(
    context: PlanningContext, service: ServiceKey, pin: VolumePin
) -> reasons.VolumeLost:
    snapshot, volume = context.snapshot, _locate_absent_volume(context, pin)
    replication = pin.replication or VolumeReplication()
    accepts_loss = not replication.holders and _accepts_volume_loss(context, service)
    accepts_loss &= not is_shared_place(snapshot, pin)
    refusing = _service_refusing_volume_loss(context, service, pin, 0) if accepts_loss else None
    status = snapshot.backup_statuses.get(VolumeKey(pin.project, pin.volume))
    namesake = snapshot.node_names.get(volume.node)
    return reasons.VolumeLost(
        service.service,
        volume,
        holders=tuple(map(context.node_name, replication.holders)),
        problem=replication.problem,
        starts_empty_after_s=_find_loss_grace_s(pin) if accepts_loss else None,
        refusing_service=refusing.service if refusing else "",
        has_backup=bool(status and status.backups.succeeded_unix_s),
        has_rejoined=namesake not in (None, pin.node_id)
        and namesake in nodes_with_stale_copy(snapshot, context.observed.nodes, pin),
        fails_over_after_s=_find_failover_wait_s(context, service, pin),
        may_have_backup=may_have_backup(snapshot, pin),
    )


def _find_failover_wait_s(
    context: PlanningContext, service: ServiceKey, pin: VolumePin
) -> float | None:
    """Return the delay that users are told of; None: no automatic failover is in sight."""
    state, node = pin.replication, context.node_observation(pin.node_id)
    if state is None or state.problem or node is None or node.is_host_up:
        return None
    if not (state.holders and is_armed(state.leases) and context.is_registered(pin.node_id)):
        return None
    cluster = context.snapshot.cluster
    own_s = context.snapshot.services[service].spec.dray.failover_delay_s
    delay_s = cluster.choose_failover_delay_s(own_s, is_zone_cut_off=bool(node.cut_off_zone))
    is_set = own_s is not None or cluster.failover_delay_s or cluster.has_explicit_failover_delay
    return delay_s if is_set else max(delay_s, DEFAULT_FAILOVER_SILENCE_S)


def _locate_absent_volume(context: PlanningContext, pin: VolumePin) -> reasons.AbsentVolume:
    if pin.is_removed:
        absence = reasons.Absence.COPY_REMOVED
    elif not context.is_registered(pin.node_id):
        absence = reasons.Absence.NODE_REMOVED
    elif (node := context.node_observation(pin.node_id)) and node.is_host_up:
        absence = reasons.Absence.DAEMON_DOWN
    else:
        absence = reasons.Absence.NODE_DOWN
    name = volume_display_name(context.snapshot, pin)
    return reasons.AbsentVolume(name, pinned_node_name(context.snapshot, pin), absence)


def _cannot_start_empty_note(
    context: PlanningContext, service: ServiceKey, pin: VolumePin
) -> StatusNote:
    """Return the note of a service that may start empty, but has no node for it."""
    stale = nodes_with_stale_copy(context.snapshot, context.observed.nodes, pin)
    stale.sort(key=lambda node: (is_node_down_or_removed(context, node), context.node_name(node)))
    reason = reasons.CannotStartEmpty(
        service.service,
        _locate_absent_volume(context, pin),
        stale_node=context.node_name(stale[0]) if stale else "",
        is_bind_mount=pin.volume.startswith("/"),
    )
    return StatusNote(f"{service.project}/{service.service}", reason)
