"""Recovers a volume: gives up its lost copy once, or makes a stale copy the current one.

Neither deletes data. A copy that was given up stays current until a task starts on another node,
so if its node returns before that, nothing is lost.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import islice
from typing import Final

from dray.errors import FailedPrecondition, InvalidRequest, NotFound
from dray.names import NodeId, check_project_name
from dray.scheduler.access.core.policy.enforcement import check_tenant_volume
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.rules.places import check_may_leave_place
from dray.scheduler.features.volumes.core.moves import pin_draft, volume_in_use_error
from dray.scheduler.planning.reconcile.data.anonymous_volumes import list_project_volumes
from dray.scheduler.planning.reconcile.data.copies import (
    NodeObservations,
    current_copy,
    is_copy_gone,
    is_copy_unreadable,
    is_node_lost,
    may_have_backup,
    nodes_with_readable_stale_copy,
    pin_volume_to_node,
    pinned_node_name,
    volume_display_name,
)
from dray.scheduler.planning.reconcile.data.users import list_tasks
from dray.scheduler.state.core.lookup import find_node, refuse_if_unreadable
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.templates.swarm import could_expand_to
from dray.views import RecoverVolumeResponse

_LISTED_VOLUMES_MAX: Final = 10  # volumes in one message


def recover_volume(
    snapshot: Snapshot,
    nodes: NodeObservations,
    project: str,
    volume: str,
    node: str,
    call: WriteContext,
) -> Draft:
    """Give up the lost copy of a volume, or make the copy on a node the current one.

    Args:
        nodes: What the leader knows of the nodes.
        volume: The volume's key, its Docker name, or the path of a bind mount.
        node: The node whose copy is chosen, by name or id; empty: the volume starts empty.

    Raises:
        DrayError: The volume or the copy does not exist, the current copy is not lost, or a
            service runs on it.
    """
    refuse_if_unreadable(snapshot, project=check_project_name(project))
    old = _find_pin(snapshot, nodes, project, volume)
    check_tenant_volume(snapshot, call.user, project, old.volume)
    if node:
        pin = _choose_copy(snapshot, nodes, old, find_node(snapshot, node).node_id, call)
    else:
        pin = _abandon_lost_copy(snapshot, nodes, old)
    stale = sorted(
        snapshot.nodes[node_id].name
        for node_id in nodes_with_readable_stale_copy(snapshot, nodes, pin)
    )
    holders = map(snapshot.nodes.get, old.replication.holders if old.replication else ())
    reply = RecoverVolumeResponse(
        volume=pin.volume,
        previous_node=pinned_node_name(snapshot, old),
        stale_nodes=tuple(stale),
        replica_nodes=tuple(record.name for record in holders if record is not None),
    )
    return pin_draft(snapshot, pin, reply)


def lost_volume_warnings(
    snapshot: Snapshot, nodes: NodeObservations, project: str
) -> Iterator[str]:
    """Yield the volumes of a project that still wait for a lost node."""
    waiting = (
        pin
        for pin in _volume_pins_of(snapshot, project)
        if is_node_lost(snapshot, nodes, pin.node_id) and not (pin.is_given_up or pin.is_removed)
    )
    for pin in islice(waiting, _LISTED_VOLUMES_MAX):
        label, node = volume_display_name(snapshot, pin), pinned_node_name(snapshot, pin)
        status = snapshot.backup_statuses.get(VolumeKey(project, pin.volume))
        has_backup = status is not None and status.backups.succeeded_unix_s
        command = "list-backups" if may_have_backup(snapshot, pin) else "failover"
        command = f"restore {label} --at latest" if has_backup else f"{command} {label}"
        yield f"volume {label} is still lost with {node}: `dray volume {command}`"


def _volume_pins_of(snapshot: Snapshot, project: str) -> list[VolumePin]:
    pins = (pin for pin in snapshot.volume_pins.values() if pin.project == project)
    return sorted((pin for pin in pins if not pin.export), key=lambda pin: pin.volume)


def _find_pin(snapshot: Snapshot, nodes: NodeObservations, project: str, volume: str) -> VolumePin:
    """Return the pin that a user names; of the volumes of several replicas, the only lost one."""
    pins = _volume_pins_of(snapshot, project)
    names = {spec.key: spec.name for spec in list_project_volumes(snapshot, project)}
    name = names.get(volume, volume)
    matches = [pin for pin in pins if pin.volume == name or could_expand_to(name, pin.volume)]
    matches = matches or [pin for pin in pins if pin.volume == f"{project}_{volume}"]
    if not matches:
        known = ", ".join(volume_display_name(snapshot, pin) for pin in pins[:_LISTED_VOLUMES_MAX])
        raise NotFound(
            f"project {project} has no volume {volume} on any node",
            hint=f"it has: {known}" if known else "see `dray volume ls`",
        )
    matches = [pin for pin in matches if is_node_lost(snapshot, nodes, pin.node_id)] or matches
    if len(matches) > 1:
        choices = ", ".join(
            volume_display_name(snapshot, pin) for pin in matches[:_LISTED_VOLUMES_MAX]
        )
        raise InvalidRequest(
            f"each replica has its own volume {project}/{volume}", hint=f"name one of: {choices}"
        )
    return matches[0]


def _abandon_lost_copy(snapshot: Snapshot, nodes: NodeObservations, pin: VolumePin) -> VolumePin:
    if pin.is_removed:
        return pin
    if is_node_lost(snapshot, nodes, pin.node_id):
        return replace(pin, is_given_up=True)
    if is_copy_gone(snapshot, nodes, pin.volume, current_copy(snapshot, pin)):
        return replace(pin, is_made=False, is_removed=True)
    label = volume_display_name(snapshot, pin)
    if is_copy_unreadable(nodes, pin):
        raise FailedPrecondition(
            f"the storage pool of {pinned_node_name(snapshot, pin)} lacks the files of {label}",
            hint=f"bring the disk back, or stop its services and run `dray volume restore {label} "
            f"--at latest`; after `dray volume rm {label}` they start empty",
        )
    raise FailedPrecondition(
        f"volume {label} is not lost: it is on {pinned_node_name(snapshot, pin)}, "
        "which is not down",
        hint=f"to use a stale copy instead: `dray volume failover {label} --from NODE`",
    )


def _choose_copy(
    snapshot: Snapshot, nodes: NodeObservations, pin: VolumePin, node_id: NodeId, call: WriteContext
) -> VolumePin:
    if node_id == pin.node_id and not pin.is_removed:
        return replace(pin, is_given_up=False)
    stale = nodes_with_readable_stale_copy(snapshot, nodes, pin)
    if node_id not in stale:
        names = ", ".join(sorted(snapshot.nodes[other].name for other in stale))
        raise FailedPrecondition(
            f"{snapshot.nodes[node_id].name} has no copy of volume "
            f"{volume_display_name(snapshot, pin)}",
            hint=f"stale copies are on: {names}" if names else "no node has a stale copy",
        )
    key = VolumeKey(pin.project, pin.volume)
    if not is_node_lost(snapshot, nodes, pin.node_id):
        check_may_leave_place(snapshot, key, "use another copy of")
        for _, task in list_tasks(snapshot, key, pin.node_id):
            raise volume_in_use_error(task.slot.service_key)
    node = nodes.get(node_id)
    is_absent = (
        node is not None and node.has_reported_all_volumes and pin.volume not in node.volumes
    )
    return pin_volume_to_node(snapshot, key, node_id, call.now_unix_s, is_made=not is_absent)
