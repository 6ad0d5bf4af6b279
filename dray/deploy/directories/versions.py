"""Gives the volumes and trees of a planned project the versions that its checkout has."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

from dray.cluster.directories import EMPTY_DIGEST, EntryFlag
from dray.compose.mounts.directory_plan import DirectoryPlan, ShippedPath, set_mount_versions
from dray.deploy.directories.scan import LocalVersion
from dray.model import LocalDirectory, MountKind, ProjectSpec, VolumeSpec


@dataclass(frozen=True, slots=True)
class Shipment:
    """A version that a deployment sends.

    Attributes:
        label: Its path, for messages.
        volume: None: it is a read-only tree.
        is_changed: The deployed project has another version, or none.
    """

    label: str
    version: LocalVersion
    volume: VolumeSpec | None = None
    is_changed: bool = True


def attach_versions(
    plan: DirectoryPlan,
    project: ProjectSpec,
    deployed: ProjectSpec | None,
    services: Collection[str] | None,
    read: Callable[[ShippedPath], LocalVersion | None],
    label: Callable[[str], str],
) -> tuple[ProjectSpec, list[Shipment]]:
    """Return the project with its versions, and what must be sent.

    Args:
        project: That of the plan, perhaps with further changes.
        services: Only their paths are read; None: all.
        read: Returns a path's version; None: the deployed one stays.
    """
    deployed = deployed or ProjectSpec(project.name)
    old_volumes = {volume.key: volume for volume in deployed.volumes}
    digests = {
        (service.name, mount.target): mount.files_digest
        for service in deployed.services
        for mount in service.task.container.mounts
        if mount.kind is MountKind.VOLUME
    }
    volumes, shipments = {volume.key: volume for volume in project.volumes}, []
    versions: dict[tuple[str, str], str] = {}
    for path in plan.paths:
        is_selected = services is None or not path.services.keys().isdisjoint(services)
        version = read(path) if is_selected else None
        old = old_volumes.get(path.key)
        old_digest = old.local.digest if old and old.local else ""
        if path.key:
            local = LocalDirectory(version.digest if version else old_digest, path.is_file)
            volumes[path.key] = replace(volumes[path.key], local=local)
        if version is not None:
            is_changed = version.digest != old_digest
            shipments.append(Shipment(label(path.path), version, volumes.get(path.key), is_changed))
        for mount in path.mounts if path.is_file or not path.key else ():
            versions[mount] = (
                _identify_mounted(path, version) if version else digests.get(mount, "")
            )
    project = replace(project, volumes=tuple(volumes.values()))
    return set_mount_versions(project, versions), shipments


def _identify_mounted(path: ShippedPath, version: LocalVersion) -> str:
    """Return what replaces a mount's containers when it changes; data never does."""
    if not path.key:
        return version.digest
    file = version.manifest.entries[-1]
    return "" if file.content == EMPTY_DIGEST or file.flags & EntryFlag.DATA else file.content
