"""Decides which nodes need a version of a local directory, and which has a new one's data."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from dray.model import (
    Availability,
    NodeRecord,
    ServerDirectory,
    ServiceRecord,
    VolumeSpec,
)
from dray.names import NodeId, TaskId
from dray.scheduler.nodes.core.directories import Version
from dray.scheduler.planning.placement.eligibility import may_be_eligible
from dray.scheduler.planning.reconcile.data.copies import pinned_node_name
from dray.scheduler.planning.reconcile.inputs.observed import NodeObservation
from dray.scheduler.planning.reconcile.node_checks import list_start_needs
from dray.scheduler.store.core.releases import list_earlier_volumes
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.templates.swarm import could_expand_to
from dray.views import DataInventory, DirectoryClaim

HOLDERS_MIN: Final = 3  # nodes that keep a version, besides those that use it
MirrorUsers = dict[NodeId, tuple[TaskId, ...]]


def list_users(snapshot: Snapshot) -> dict[Version, set[NodeId]]:
    """Return all versions that a task or a rollback may need, with the nodes that need them now."""
    users: dict[Version, set[NodeId]] = {}
    for record in (*snapshot.services.values(), *snapshot.revisions.values()):
        users |= {version: set() for version in _list_trees(record)}
    for (name, _), release in snapshot.releases.items():
        directories = (volume.local for volume in release.parts.volumes if volume.local)
        users |= {Version(name, local.digest): set() for local in directories if local.digest}
    by_key: defaultdict[str, dict[str, Version]] = defaultdict(dict)
    for name, project in snapshot.projects.items():
        earlier = reversed(list_earlier_volumes(snapshot, name))
        for volume in (*earlier, *project.spec.volumes):
            if volume.local and volume.local.digest:
                by_key[name][volume.key] = version = Version(name, volume.local.digest)
                users[version] = set()
        for volume in project.spec.volumes if name in by_key else ():
            pin = snapshot.volume_pins.get(VolumeKey(name, volume.name))
            if pin is not None and volume.key in by_key[name]:
                holders = pin.replication.holders if pin.replication else ()
                users[by_key[name][volume.key]].update((pin.node_id, *holders))
    projects = {version.project for version in users}
    for node_id, assignment in snapshot.assignments.items() if users else ():
        tasks = (task for task in assignment.tasks if task.slot.project in projects)
        for key, revision in {(task.slot.service_key, task.service_revision) for task in tasks}:
            if (used := snapshot.service_revision(key, revision)) is not None:
                mounts, known = used.spec.task.container.mounts, by_key[key.project]
                for version in (
                    *_list_trees(used),
                    *(known[m.source] for m in mounts if m.source in known),
                ):
                    users.setdefault(version, set()).add(node_id)
    return users


def _list_trees(record: ServiceRecord) -> Iterator[Version]:
    return (Version(record.project, digest) for digest in list_start_needs(record).trees)


def list_mirror_users(snapshot: Snapshot) -> dict[ServerDirectory, MirrorUsers]:
    """Return the servers' directories that need mirrors, with the tasks that mount them."""
    by_revision = {
        (record.project, record.spec.name, record.revision): directories
        for record in (*snapshot.services.values(), *snapshot.revisions.values())
        if (directories := _list_mirrored(snapshot, record))
    }
    if not by_revision:
        return {}
    users: dict[ServerDirectory, MirrorUsers] = {
        directory: {}
        for record in snapshot.services.values()
        for directory in _list_mirrored(snapshot, record)
    }
    for node_id, assignment in snapshot.assignments.items():
        for task in assignment.tasks:
            revision = (task.slot.project, task.slot.service, task.service_revision)
            for directory in by_revision.get(revision, ()):
                tasks = users.setdefault(directory, {})
                tasks[node_id] = (*tasks.get(node_id, ()), task.task_id)
    return users


def _list_mirrored(snapshot: Snapshot, record: ServiceRecord) -> set[ServerDirectory]:
    """Return the servers' directories of a service that may run on another node too."""
    return {
        ServerDirectory(directory.node, directory.path)  # projects have different keys for it
        for mount in record.spec.task.container.mounts
        if (directory := mount.server_directory) is not None
        if any(
            node.name != directory.node and may_be_eligible(record.spec, replace(node, taints=()))
            for node in snapshot.nodes.values()
        )
    }


def list_mounting_tasks(
    snapshot: Snapshot, project: str, services: Collection[str]
) -> dict[ServerDirectory, dict[NodeId, dict[TaskId, str]]]:
    """Return the tasks of some services that mount servers' paths, each with its service.

    Those that a forced update is about to replace are left out.
    """
    found: dict[ServerDirectory, dict[NodeId, dict[TaskId, str]]] = {}
    for node_id, assignment in snapshot.assignments.items() if services else ():
        for task in assignment.tasks:
            if task.slot.project != project or task.slot.service not in services or task.stop:
                continue
            if (record := snapshot.services.get(task.slot.service_key)) is None:
                continue
            used = snapshot.service_revision(task.slot.service_key, task.service_revision) or record
            if used.spec.task.force == record.spec.task.force:
                for directory in list_start_needs(used).mirrors:
                    tasks = found.setdefault(directory, {}).setdefault(node_id, {})
                    tasks[task.task_id] = task.slot.service
    return found


def list_copies(
    snapshot: Snapshot, nodes: Mapping[NodeId, NodeObservation], project: str, volume: VolumeSpec
) -> list[tuple[NodeId, str]]:
    """Return the current copies of a volume, each with Docker's name of it."""
    pins = [
        pin
        for pin in snapshot.volume_pins.values()
        if pin.project == project and could_expand_to(volume.name, pin.volume)
    ]
    if pins:
        return [(pin.node_id, pin.volume) for pin in pins if not pin.is_removed]
    # A global service has one on each node.
    return [
        (node_id, volume.name)
        for node_id, node in sorted(nodes.items())
        if node.volume_keys.get(volume.name) == (project, volume.key)
    ]


def find_existing_data(
    snapshot: Snapshot, project: str, claim: DirectoryClaim, inventories: Sequence[DataInventory]
) -> str:
    """Return a node that has the project's data at a claim's path; empty: none has."""
    for owner in (
        {project} if claim.has_local_content else {key.project for key in snapshot.volume_pins}
    ):
        pin = snapshot.volume_pins.get(VolumeKey(owner, claim.path))
        if pin is not None and not pin.is_removed:  # an earlier deployment has mounted it
            return pinned_node_name(snapshot, pin)
    nodes = (
        inventory.node
        for inventory in inventories
        for entry in inventory.entries
        if entry.name == claim.path and entry.has_content
        if entry.database
        or not claim.has_local_content
        or any(writer.project == project for writer in entry.writers)
    )
    wanted = {name.lower() for name in claim.nodes}  # an address among them matches no node
    allowed = {r.name for r in snapshot.nodes.values() if wanted & {r.name.lower(), r.node_id}}
    return next((node for node in nodes if not allowed or node in allowed), "")


def find_imported_file(snapshot: Snapshot, project: str, claim: DirectoryClaim) -> str:
    """Return the node of a file that must stay a bind mount, since `--undo` would miss a copy."""
    takeover, local = snapshot.takeovers.get(project), claim.volume.local
    pin = snapshot.volume_pins.get(VolumeKey(project, claim.path))
    if claim.is_required or takeover is None or pin is None or pin.is_removed:
        return ""
    is_file = local is not None and local.is_file
    return pinned_node_name(snapshot, pin) if is_file and takeover.keeps_containers else ""


def suits_new_volume(
    snapshot: Snapshot, project: str, node: NodeRecord, inventories: Sequence[DataInventory]
) -> bool:
    """Return whether a node takes tasks, and no other one is known to have data of a project."""
    pins = (pin for pin in snapshot.volume_pins.values() if pin.project == project)
    is_pinned_elsewhere = any(pin.node_id != node.node_id and not pin.is_removed for pin in pins)
    own = (inventory for inventory in inventories if inventory.node == node.name)
    present = {entry.name for inventory in own for entry in inventory.entries if entry.has_content}
    has_data_elsewhere = any(
        entry.database or entry.writers or entry.name not in present
        for inventory in inventories
        if inventory.node != node.name
        for entry in inventory.entries
        if entry.has_content
    )
    takes_tasks = node.availability is Availability.ACTIVE and not node.taints
    return takes_tasks and not (is_pinned_elsewhere or has_data_elsewhere)
