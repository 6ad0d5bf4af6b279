"""Adds to the volumes that a node lists what the store knows: their services and operations."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.model import JOB_KINDS, ServiceKey, ServiceRecord
from dray.names import NodeId
from dray.scheduler.features.volumes.core.operations import describe
from dray.scheduler.planning.reconcile.data.anonymous_volumes import list_project_volumes
from dray.scheduler.planning.reconcile.data.users import (
    list_mounts,
    list_services,
    strip_slot_suffix,
)
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.views import StoredVolume

_SERVICES_PER_VOLUME_MAX: Final = 10
_RECORDED_MAX: Final = 1_000  # directories or volumes of one node, as they share a message


def with_running_operation(
    snapshot: Snapshot, node_id: NodeId, volume: StoredVolume
) -> StoredVolume:
    """Return a node's volume with the operation that reads or writes this copy."""
    pin = snapshot.volume_pins.get(VolumeKey(volume.project, volume.name))
    if pin is None or (operation := pin.running_operation) is None:
        return volume
    is_involved = node_id in (pin.node_id, operation.node_id)
    return replace(volume, operation=describe(operation)) if is_involved else volume


def with_mounting_services(
    snapshot: Snapshot, volumes: Iterable[StoredVolume], node_id: NodeId | None = None
) -> tuple[StoredVolume, ...]:
    """Return a node's volumes with `mounted_by`; stale copies must be marked already."""

    def uses_other_copy(service: ServiceKey, volume: StoredVolume) -> bool:
        pin = snapshot.volume_pins.get(VolumeKey(service.project, volume.name))
        return pin is not None and not volume.project and node_id not in (None, pin.node_id)

    def find_services(volume: StoredVolume) -> tuple[str, ...]:
        if volume.is_stale:  # no service starts on it
            return ()
        users = list_services(snapshot, VolumeKey(volume.project, volume.name))
        records = (snapshot.services[key] for key in users if not uses_other_copy(key, volume))
        services = {_describe_service(item) for item in records if item.spec.dray.run is None}
        services |= _find_stopped_owner(snapshot, volume)
        return tuple(sorted(services)[:_SERVICES_PER_VOLUME_MAX])

    return tuple(replace(volume, mounted_by=find_services(volume)) for volume in volumes)


def list_host_directories(snapshot: Snapshot, node_id: NodeId) -> tuple[StoredVolume, ...]:
    """Return the paths on a node's own disks that services write to, with those services."""
    directories = {}
    for key, pin in snapshot.volume_pins.items():
        if pin.node_id != node_id or pin.export or pin.is_removed or pin.volume[0] != "/":
            continue
        if any(
            m.is_written and m.service.project == key.project for m in list_mounts(snapshot, key)
        ):
            path = strip_slot_suffix(pin.volume)
            records = (snapshot.services[user] for user in list_services(snapshot, key))
            services = {_describe_service(item) for item in records if item.spec.dray.run is None}
            names = tuple(sorted(services)[:_SERVICES_PER_VOLUME_MAX])
            directories[key.project, path] = StoredVolume(
                path, "bind", key.project, path, mounted_by=names
            )
    return tuple(directories[key] for key in sorted(directories)[:_RECORDED_MAX])


def list_recorded_volumes(snapshot: Snapshot, node_id: NodeId) -> tuple[StoredVolume, ...]:
    """Return the volumes whose current copy a node has reported, without asking the node."""
    keys = {
        (project, volume.name): volume.key
        for project in snapshot.projects
        for volume in list_project_volumes(snapshot, project)
    }
    volumes = (
        StoredVolume(pin.volume, "", pin.project, keys.get((pin.project, pin.volume), pin.volume))
        for pin in snapshot.volume_pins.values()
        if pin.node_id == node_id and pin.is_made and not pin.is_removed and pin.volume[0] != "/"
    )
    return tuple(sorted(volumes, key=lambda volume: volume.name)[:_RECORDED_MAX])


def _find_stopped_owner(snapshot: Snapshot, volume: StoredVolume) -> set[str]:
    """Return an anonymous volume's service if it is stopped; a running one shows in `users`."""
    key = parse_anonymous_key(volume.key)
    record = snapshot.services.get(ServiceKey(volume.project, key.service)) if key else None
    return {_describe_service(record)} if record and record.spec.is_stopped else set()


def _describe_service(record: ServiceRecord) -> str:
    name = f"{record.project}/{record.spec.name}"
    if record.spec.mode.kind in JOB_KINDS:
        return f"{name} (job)"
    return f"{name} (stopped)" if record.spec.is_stopped else name
