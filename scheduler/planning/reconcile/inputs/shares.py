"""Finds the files that a service writes to, and that its tasks reach from several nodes."""

from __future__ import annotations

from collections.abc import Iterator

from dray.data.kinds import DataKind, classify_mount, writes_named_data
from dray.model import GLOBAL_KINDS, MountKind, ServiceRecord
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.releases import list_earlier_volumes
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.templates.swarm import ValueScope, could_expand_to, has_placeholders, value_scope


def find_written_share(snapshot: Snapshot, record: ServiceRecord) -> str:
    """Return a volume or a path that a replica's successor would write to on any node; or "".

    That is data on a network file system or of a plugin. An external volume may be either, unless
    it was found on a node's disk. The tasks of a global service have no successors on other nodes.
    """
    if record.spec.mode.kind in GLOBAL_KINDS:
        return ""
    for name, kind in _list_written_data(snapshot, record):
        if kind is DataKind.HOST_PATH:
            is_share = any(pin.export for pin in _list_pins(snapshot, record.project, name))
        elif kind is DataKind.EXTERNAL_VOLUME:
            is_share = not any(pin.volume == name for pin in snapshot.volume_pins.values())
        else:
            is_share = kind.is_remote
        if is_share:
            return name
    return ""


def writes_replicated_volume(snapshot: Snapshot, record: ServiceRecord) -> bool:
    """Return whether a service writes to a volume that has replicas, or has failed over to one."""
    return any(
        pin.replication and (pin.replication.holders or pin.replication.promotions)
        for name, _ in _list_written_data(snapshot, record)
        for pin in _list_pins(snapshot, record.project, name)
    )


def _list_written_data(snapshot: Snapshot, record: ServiceRecord) -> Iterator[tuple[str, DataKind]]:
    """Yield the written volumes and paths whose names stay the same for a replica's next task."""
    container, project = record.spec.task.container, snapshot.projects.get(record.project)
    # An old task may mount a key that the last apply has removed.
    earlier = list_earlier_volumes(snapshot, record.project) if container.mounts else ()
    for mount in filter(writes_named_data, container.mounts):
        is_volume = mount.kind is MountKind.VOLUME
        volumes = (*project.spec.volumes, *earlier) if project and is_volume else ()
        volume = next((volume for volume in volumes if volume.key == mount.source), None)
        name = volume.name if volume else mount.source
        if not (container.placeholders and value_scope(name) is ValueScope.TASK):
            yield name, classify_mount(mount, volume)


def _list_pins(snapshot: Snapshot, project: str, name: str) -> list[VolumePin]:
    if has_placeholders(name):
        pins = (pin for pin in snapshot.volume_pins.values() if pin.project == project)
        return [pin for pin in pins if could_expand_to(name, pin.volume)]
    pin = snapshot.volume_pins.get(VolumeKey(project, name))
    return [pin] if pin else []
