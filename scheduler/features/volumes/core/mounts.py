"""Adds to the volumes that a node lists what the store knows: their services and operations."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.model import JOB_KINDS, ServiceKey, ServiceRecord
from dray.names import NodeId
from dray.scheduler.features.volumes.core.operations import describe
from dray.scheduler.planning.reconcile.data.users import list_services
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.views import StoredVolume

_SERVICES_PER_VOLUME_MAX: Final = 10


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


def _find_stopped_owner(snapshot: Snapshot, volume: StoredVolume) -> set[str]:
    """Return an anonymous volume's service if it is stopped; a running one shows in `users`."""
    key = parse_anonymous_key(volume.key)
    record = snapshot.services.get(ServiceKey(volume.project, key.service)) if key else None
    return {_describe_service(record)} if record and record.spec.mode.is_off else set()


def _describe_service(record: ServiceRecord) -> str:
    name = f"{record.project}/{record.spec.name}"
    if record.spec.mode.kind in JOB_KINDS:
        return f"{name} (job)"
    return f"{name} (stopped)" if record.spec.is_stopped else name
