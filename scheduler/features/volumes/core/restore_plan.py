"""Decides whether and on which node a volume is restored, and builds its new pin."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import replace
from typing import Final

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.data.backups import format_adoption_hint
from dray.errors import DrayError, FailedPrecondition, InvalidRequest, NotFound, PermissionDenied
from dray.model import (
    Availability,
    MountKind,
    NodeCondition,
    NodeRecord,
    ServiceKey,
    SlotKey,
    VolumeSpec,
    is_everywhere,
)
from dray.names import NodeId
from dray.scheduler.commands.core.rules.places import check_may_leave_place
from dray.scheduler.features.volumes.core.backups.volumes import (
    PolicyVolume,
    find_policy_volume,
    require_pin,
)
from dray.scheduler.features.volumes.core.inventory.unowned import (
    find_external_spec,
    locate_external,
)
from dray.scheduler.features.volumes.core.moves import (
    check_placement,
    explain_misfit,
    volume_in_use_error,
)
from dray.scheduler.features.volumes.core.releases import pin_new_lineage
from dray.scheduler.planning.placement import PlacementRules
from dray.scheduler.planning.reconcile.data.anonymous_pins import find_pinned, may_be_data
from dray.scheduler.planning.reconcile.data.anonymous_volumes import list_project_volumes
from dray.scheduler.planning.reconcile.data.copies import (
    NodeObservations,
    is_copy_unreadable,
    is_node_lost,
    pin_volume_to_node,
    stale_copy_on,
)
from dray.scheduler.planning.reconcile.data.member_sets import list_peer_nodes
from dray.scheduler.planning.reconcile.data.protection import with_default_copies
from dray.scheduler.planning.reconcile.data.users import (
    find_owner_slots,
    list_mounts,
    list_services,
    list_tasks,
    strip_slot_suffix,
)
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.planning.replication.trial_placement import TrialPlacement
from dray.scheduler.state.core.lookup import find_node, refuse_if_unreadable
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.templates.swarm import could_expand_to
from dray.views import VolumeTarget

_VOLUME_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{1,254}")


def describe_destination(
    snapshot: Snapshot, volume: PolicyVolume, *, may_be_undeclared: bool
) -> VolumeTarget:
    """Return what a node needs to replace or create a volume.

    Raises:
        DrayError: It is nothing that a restore may write.
    """
    project, name = volume.key.project, volume.name_on_node
    refuse_if_unreadable(snapshot, project=project)
    if volume.pin is not None:
        require_pin(volume)
    if volume.bound_path:
        mounts = list_mounts(snapshot, volume.key)
        if not any(
            item.record.project == project and item.is_written
            for item in mounts
            if item.record == snapshot.services.get(item.service)
        ):
            raise NotFound(
                f"{volume.display_name} binds {volume.bound_path[:200]}, to which no service of "
                f"{project} writes"
            )
        return VolumeTarget("", volume.bound_path, project)
    if name.startswith("/"):
        if is_everywhere(name) or not _is_written_by_project(snapshot, project, name):
            raise NotFound(f"no service of {project} writes to a bind mount of {name[:200]}")
        return VolumeTarget("", name, project)
    if locate_external(snapshot, volume.key):
        return VolumeTarget("", name, project, is_external=volume.is_external)
    declared = list_project_volumes(snapshot, project)
    spec = next((spec for spec in declared if could_expand_to(spec.name, name)), None)
    if spec is not None and spec.external:
        raise FailedPrecondition(
            f"{volume.display_name} is external", hint="restore it in the project that owns it"
        )
    if spec is None and not may_be_undeclared:
        raise PermissionDenied(
            "a tenant can only restore into a volume that its project declares",
            hint="add it to the Compose file, and run `dray up`",
        )
    if not _VOLUME_NAME.fullmatch(name):
        raise InvalidRequest(f"{volume.label[:100]!r} is not a valid name of a volume")
    if spec is None:
        _check_new_anonymous_volume(snapshot, volume)
    spec = spec and with_default_copies(snapshot, project, spec)
    made = replace(spec, name=name) if spec else VolumeSpec(volume.label, name)
    is_adopted = volume.pin is not None and volume.pin.is_adopted
    return VolumeTarget("", name, project, made=made, is_adopted=is_adopted)


def _check_new_anonymous_volume(snapshot: Snapshot, volume: PolicyVolume) -> None:
    """Refuse to create an anonymous volume that its replica would not start with."""
    if (owner := parse_anonymous_key(volume.label)) is None:
        return
    slot, path = SlotKey(volume.key.project, owner.service, owner.slot), owner.container_path
    if pin := find_pinned(snapshot, slot, path):
        raise FailedPrecondition(
            f"{slot.project}/{slot.service} has another volume at {path} now",
            hint=f"to replace its data, add `--into {slot.project}/{pin.anonymous_key}`",
        )
    record = snapshot.services.get(slot.service_key)
    if record is not None and not may_be_data(record.spec, path, has_database=True):
        raise FailedPrecondition(
            f"{slot.project}/{slot.service} has another mount at {path}, or `volume_loss: accept`",
            hint="restore it into a named volume with `--into`",
        )
    if record is not None and not record.spec.is_stopped:
        raise volume_in_use_error(slot.service_key)


def _is_written_by_project(snapshot: Snapshot, project: str, path: str) -> bool:
    return ".." not in path.split("/") and any(
        mount.kind is MountKind.BIND and not mount.read_only and could_expand_to(mount.source, path)
        for key, record in snapshot.services.items()
        if key.project == project
        for mount in record.spec.task.container.mounts
    )


def refuse_if_in_use(snapshot: Snapshot, nodes: NodeObservations, key: VolumeKey) -> None:
    """Raise `FailedPrecondition` if a task on a node that is not lost may write to a volume."""
    for node_id, task in list_tasks(snapshot, key):
        if not is_node_lost(snapshot, nodes, node_id):
            raise volume_in_use_error(task.slot.service_key)


def _list_sibling_directories(snapshot: Snapshot, key: VolumeKey) -> list[VolumePin]:
    """Return the pins of the same path for other replicas, which each have it on their node."""
    return [
        pin
        for other, pin in snapshot.volume_pins.items()
        if other != key
        and other.project == key.project
        and strip_slot_suffix(other.volume) == strip_slot_suffix(key.volume)
    ]


def _require_own_node(
    snapshot: Snapshot,
    nodes: NodeObservations,
    volume: PolicyVolume,
    spec: VolumeSpec,
    requested: str,
) -> NodeRecord:
    """Return the node of an external volume, which a restore creates on no other."""
    node_id = require_pin(volume).node_id
    is_other = requested and find_node(snapshot, requested).node_id != node_id
    if is_other or is_node_lost(snapshot, nodes, node_id):
        raise FailedPrecondition(
            f"{volume.display_name} is external, so dray does not create it on another node",
            hint=format_adoption_hint(spec),
        )
    return snapshot.nodes[node_id]


def choose_restore_node(
    snapshot: Snapshot,
    nodes: NodeObservations,
    volume: PolicyVolume,
    requested: str,
    rules: PlacementRules | None = None,
) -> NodeRecord:
    """Return the requested node; else the volume's own, that of its services' other data, or any.

    Volumes that belong together get the same result, whichever is restored first.

    Raises:
        DrayError: The volume's services could not run there, or on any node.
    """
    if (external := find_external_spec(snapshot, volume.key)) and volume.pin:
        return _require_own_node(snapshot, nodes, volume, external, requested)
    services, keys = _find_related(snapshot, volume.key)
    occupied = {
        pin.node_id for pin in _list_sibling_directories(snapshot, volume.key) if not pin.is_removed
    }
    trials = TrialPlacement(rules)

    def find_misfit(node: NodeRecord) -> str:
        reasons = (explain_misfit(snapshot, nodes, key, node.node_id, trials) for key in keys)
        return next(filter(None, reasons), "")

    if requested:
        node = find_node(snapshot, requested)
        if node.node_id in occupied:
            raise FailedPrecondition(
                f"{volume.name_on_node} on {node.name} has the data of another replica",
                hint="choose another node",
            )
        check_placement(snapshot, services, node, nodes, action="restore")
        is_home = volume.pin is not None and volume.pin.node_id == node.node_id
        if volume.pin and not (is_home or is_node_lost(snapshot, nodes, volume.pin.node_id)):
            check_may_leave_place(snapshot, volume.key, "move")
        if not is_home and (reason := find_misfit(node)):
            raise FailedPrecondition(
                f"the services of {volume.display_name} could not start there: {reason}",
                hint="choose another node, or first stop or move what is in their way",
            )
        return node
    pins = [snapshot.volume_pins[key] for key in keys if key in snapshot.volume_pins]
    broken = {pin.node_id for pin in pins if is_copy_unreadable(nodes, pin)}
    for pin in pins:
        is_usable = not (pin.is_removed or pin.export or pin.node_id in occupied | broken)
        if is_usable and not is_node_lost(snapshot, nodes, pin.node_id):
            return snapshot.nodes[pin.node_id]
    candidates = [
        node
        for node_id, node in snapshot.nodes.items()
        if node.availability is Availability.ACTIVE
        and node_id not in occupied | broken
        and (observed := nodes.get(node_id)) is not None
        and observed.condition is NodeCondition.READY
        and not observed.faults
        and _can_run(snapshot, nodes, services, node)
    ]
    if not candidates:
        raise FailedPrecondition(
            f"no ready node can run the services of {volume.display_name}",
            hint=f"to use the node that lost its pool, first `dray volume rm {volume.display_name}`"
            if broken
            else "see `dray node ls`, and check their placement constraints",
        )
    ranked = _rank_nodes(snapshot, candidates, services, keys)
    return next((node for node in ranked if not find_misfit(node)), ranked[0])


def _rank_nodes(
    snapshot: Snapshot,
    candidates: list[NodeRecord],
    services: frozenset[ServiceKey],
    keys: list[VolumeKey],
) -> list[NodeRecord]:
    """Sort nodes for related volumes: those without the data of other replicas or members first."""
    pins = [snapshot.volume_pins[key] for key in keys if key in snapshot.volume_pins]
    peers = Counter(
        pin.node_id
        for key, pin in snapshot.volume_pins.items()
        if key.project == keys[0].project
        and key not in keys
        and services & list_services(snapshot, key)
    )
    peers.update(node_id for key in services for node_id in list_peer_nodes(snapshot, key))
    zones = Counter(snapshot.nodes[n].zone for n in peers.elements() if n in snapshot.nodes)

    def rank(node: NodeRecord) -> tuple[int, int, bool, int, str]:
        assignment = snapshot.assignments.get(node.node_id)
        has_stale_copy = any(stale_copy_on(snapshot, pin, node.node_id) for pin in pins)
        task_count = len(assignment.tasks) if assignment else 0
        return peers[node.node_id], zones[node.zone], has_stale_copy, task_count, node.name

    return sorted(candidates, key=rank)


def _find_related(
    snapshot: Snapshot, key: VolumeKey
) -> tuple[frozenset[ServiceKey], list[VolumeKey]]:
    """Return the services and volumes that must be on one node with a volume; it comes first."""
    users = {
        other: list_services(snapshot, other)
        for other in (key, *snapshot.volume_pins)
        if other.project == key.project
    }
    keys, owners = [key], find_owner_slots(snapshot, key)
    for member in keys:  # it grows
        keys += [
            other
            for other in sorted(users)
            if other not in keys
            and users[other] & users[member]
            and not (owners and owners.isdisjoint(find_owner_slots(snapshot, other) or owners))
        ]
    return frozenset(service for member in keys for service in users[member]), keys


def _can_run(
    snapshot: Snapshot, nodes: NodeObservations, services: frozenset[ServiceKey], node: NodeRecord
) -> bool:
    try:
        check_placement(snapshot, services, node, nodes, action="restore")
    except DrayError:  # the refusal is the result
        return False
    return True


def build_restored_pin(
    view: ReplicationView, key: VolumeKey, node_id: NodeId, origin: str
) -> VolumePin:
    """Return the pin of a copy that a node has restored or forked; another copy becomes stale.

    Raises:
        FailedPrecondition: A service has started on another copy meanwhile.
    """
    snapshot = view.snapshot
    old = snapshot.volume_pins.get(key)
    # Nodes do not report directories, and a volume that binds one is created with its container.
    is_made = not find_policy_volume(snapshot, key.project, key.volume).source.startswith("/")
    if old is None or old.node_id != node_id or old.is_removed:
        refuse_if_in_use(snapshot, view.observed.nodes, key)
        return pin_volume_to_node(snapshot, key, node_id, view.now_unix_s, is_made=is_made)
    if old.replication is not None:  # a failover to an earlier replica would undo the restore
        return pin_new_lineage(snapshot, old, origin, view.now_unix_s)
    return replace(old, is_made=is_made and not old.is_external, is_given_up=False)
