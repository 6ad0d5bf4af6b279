"""Gives the volumes and trees of a planned project the versions that its checkout has."""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from dray.cluster.directories import EMPTY_DIGEST, EntryFlag
from dray.compose.mounts.directory_plan import DirectoryPlan, ShippedPath, set_mount_versions
from dray.deploy.directories.owners import list_access_warnings
from dray.deploy.directories.scan import LocalVersion
from dray.errors import UsageError
from dray.model import LocalDirectory, MountKind, ProjectSpec, VolumeSpec


@dataclass(frozen=True, slots=True)
class Shipment:
    """A version that a deployment sends.

    Attributes:
        label: Its path, for messages.
        volume: None: it is a read-only tree.
        is_changed: The deployed project has another version, or none.
        kept_digests: The deployed versions of a tree that stay if only the checkout differs, by
            service and target.
        mount_points: The paths in a tree at which containers have other mounts.
        overwrite: As in `DirectoryCommand`.
        first_warnings: They apply if the volume is new.
    """

    label: str
    version: LocalVersion
    volume: VolumeSpec | None = None
    is_changed: bool = True
    kept_digests: Mapping[tuple[str, str], str] = field(default_factory=dict)
    mount_points: tuple[str, ...] = ()
    overwrite: tuple[str, ...] = ()
    first_warnings: tuple[str, ...] = ()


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
            name = label(path.path)
            warnings = list_access_warnings(path, version.manifest, name) if path.key else ()
            shipment = Shipment(
                name,
                version,
                volumes.get(path.key),
                is_changed=version.digest != old_digest,
                kept_digests=_find_deployed_trees(path, version, deployed),
                mount_points=tuple(path.mount_points),
                first_warnings=tuple(warnings),
            )
            shipments.append(shipment)
        for mount in path.mounts if path.is_file or not path.key else ():
            versions[mount] = (
                _identify_mounted(path, version) if version else digests.get(mount, "")
            )
    project = replace(project, volumes=tuple(volumes.values()))
    return set_mount_versions(project, versions), shipments


def list_tree_digests(path: ShippedPath, deployed: ProjectSpec | None) -> list[str]:
    """Return the versions that the mounts of a tree have in the deployed project."""
    return [
        mount.files_digest
        for service in (deployed.services if deployed else ())
        for mount in service.task.container.mounts
        if (service.name, mount.target) in path.mounts and mount.kind is MountKind.TMPFS
        if mount.files_digest
    ]


def _find_deployed_trees(
    path: ShippedPath, version: LocalVersion, deployed: ProjectSpec
) -> dict[tuple[str, str], str]:
    """Return the other versions that a tree's mounts have, unless a user wants other owners."""
    if path.key or version.has_chosen_owner:
        return {}
    return {
        (service.name, mount.target): mount.files_digest
        for service in deployed.services
        if (new := path.services.get(service.name))
        if new.task.container.user == service.task.container.user
        for mount in service.task.container.mounts
        if (service.name, mount.target) in path.mounts and mount.kind is MountKind.TMPFS
        if mount.files_digest not in ("", version.digest)
    }


def assign_overwritten_paths(
    shipments: Sequence[Shipment], paths: Sequence[str], directory: str
) -> list[Shipment]:
    """Return the shipments with the paths of `--overwrite`, which may be relative to `directory`.

    Raises:
        UsageError: A path is not sent to any volume.
    """
    wanted = {f"{posixpath.normpath(posixpath.join(directory, path))}/" for path in paths}
    unused, assigned = set(wanted), []
    for shipment in shipments:
        root = f"{posixpath.normpath(posixpath.join(directory, shipment.label))}/"
        sent = {f"{root}{entry.path}/" for entry in shipment.version.manifest.entries if wanted}
        matches = {p for p in wanted if shipment.volume and (p in sent or root.startswith(p))}
        unused -= matches
        inner = tuple(sorted({path[len(root) : -1] for path in matches}))
        assigned.append(replace(shipment, overwrite=inner))
    if unused:
        raise UsageError(f"--overwrite: {min(unused)[:-1]} is not sent to a writable mount")
    return assigned


def _identify_mounted(path: ShippedPath, version: LocalVersion) -> str:
    """Return what replaces a mount's containers when it changes; data never does."""
    if not path.key:
        return version.digest
    file = version.manifest.entries[-1]
    return "" if file.content == EMPTY_DIGEST or file.flags & EntryFlag.DATA else file.content
