"""Presents pinned anonymous volumes as if the project declared them, and their services named them.

Only a node knows which volumes an image has, so a pin with an `anonymous_key` takes the place of
the declaration. It is added wherever a project is read, and so never changes a revision or replaces
a task. `anonymous_pins` decides which volumes get such a pin.
"""

from __future__ import annotations

import posixpath
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.model import Mount, MountKind, ServiceKey, ServiceModeKind, ServiceSpec, VolumeSpec
from dray.scheduler.store.core.snapshot import IndexKey, Snapshot, VolumeKey

_INDEXES_MAX: Final = 3  # a write compares two snapshots, while the leader reads a third


@dataclass(frozen=True, slots=True)
class AnonymousVolume:
    """A pinned anonymous volume of one replica.

    Attributes:
        key: The key of its pin.
        mount: Its source is the volume's name in commands, such as `web.1.x7k2mq@/data`.
    """

    key: VolumeKey
    slot: int
    mount: Mount


def index_anonymous_volumes(snapshot: Snapshot) -> Mapping[str, dict[str, list[AnonymousVolume]]]:
    """Return them by project and service. It is the same object until one is added or removed."""
    return _read_pins(IndexKey(snapshot, (snapshot.volume_pins,)))


@lru_cache(maxsize=_INDEXES_MAX)
def _read_pins(identity: IndexKey) -> Mapping[str, dict[str, list[AnonymousVolume]]]:
    pins = identity.snapshot.volume_pins.items()
    return _build_index(frozenset((k, pin.anonymous_key) for k, pin in pins if pin.anonymous_key))


@lru_cache(maxsize=_INDEXES_MAX)
def _build_index(
    labels: frozenset[tuple[VolumeKey, str]],
) -> Mapping[str, dict[str, list[AnonymousVolume]]]:
    index: dict[str, dict[str, list[AnonymousVolume]]] = {}
    for key, label in sorted(labels):
        if owner := parse_anonymous_key(label):
            mount = Mount(MountKind.VOLUME, label, owner.container_path)
            volumes = index.setdefault(key.project, {}).setdefault(owner.service, [])
            volumes.append(AnonymousVolume(key, owner.slot, mount))
    return index


def list_owned_volumes(snapshot: Snapshot, service: ServiceKey) -> list[AnonymousVolume]:
    """Return the pinned anonymous volumes of a service, whether it still mounts them or not."""
    return index_anonymous_volumes(snapshot).get(service.project, {}).get(service.service, [])


def list_anonymous_volumes(
    snapshot: Snapshot, project: str, spec: ServiceSpec
) -> list[AnonymousVolume]:
    """Return the pinned anonymous volumes that the tasks of a revision get."""
    owned = index_anonymous_volumes(snapshot).get(project, {}).get(spec.name)
    if not owned or spec.mode.kind is not ServiceModeKind.REPLICATED:
        return []
    return [volume for volume in owned if not has_other_mount(spec, volume.mount.target)]


def has_other_mount(spec: ServiceSpec, path: str) -> bool:
    """Return whether a revision mounts something else than a writable anonymous volume there."""
    return any(
        posixpath.normpath(mount.target) == path
        and (mount.source or mount.read_only or mount.kind is not MountKind.VOLUME)
        for mount in spec.task.container.mounts
    )


def list_service_mounts(snapshot: Snapshot, project: str, spec: ServiceSpec) -> tuple[Mount, ...]:
    """Return the mounts of a revision, and those of its pinned anonymous volumes."""
    anonymous = list_anonymous_volumes(snapshot, project, spec)
    return (*spec.task.container.mounts, *(volume.mount for volume in anonymous))


def list_project_volumes(snapshot: Snapshot, project: str) -> tuple[VolumeSpec, ...]:
    """Return the volumes that a project declares, and its pinned anonymous ones."""
    record = snapshot.projects.get(project)
    declared = record.spec.volumes if record else ()
    by_service = index_anonymous_volumes(snapshot).get(project)
    if not by_service:
        return declared
    names = {volume.name for volume in declared}  # `name:` can turn one into a named volume
    return declared + tuple(
        declare_volume(snapshot, ServiceKey(project, service), volume.mount.source, name)
        for service, volumes in by_service.items()
        for volume in volumes
        if (name := volume.key.volume) not in names
    )


def declare_volume(snapshot: Snapshot, service: ServiceKey, label: str, name: str) -> VolumeSpec:
    """Return the declaration of an anonymous volume.

    It is replicated like its service's named volumes, which could not fail over without it.
    """
    project, record = snapshot.projects.get(service.project), snapshot.services.get(service)
    sources = {mount.source for mount in record.spec.task.container.mounts} if record else set()
    named = [volume for volume in project.spec.volumes if volume.key in sources] if project else []
    if not named:
        return VolumeSpec(label, name)
    model = max(named, key=lambda volume: (volume.copies, not volume.has_explicit_single_copy))
    return VolumeSpec(
        label,
        name,
        copies=model.copies,
        replication_interval_s=model.replication_interval_s,
        has_explicit_interval=model.has_explicit_interval,
        has_explicit_single_copy=model.has_explicit_single_copy,
    )
