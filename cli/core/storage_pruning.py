"""Groups the nodes' images and volumes by name, and selects those that can be pruned. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.images import full_name, reference_for_copied_image
from dray.views import StoredVolume

if TYPE_CHECKING:
    from dray.views import ProtectedVolume, ReplicatedVolume, StorageAnswer, StoredImage


UNTAGGED_NAME: Final = "<none>"
_ANONYMOUS_VOLUME_NAME: Final = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True, slots=True)
class ClusterImage:
    """One tag of an image, with the nodes that have it.

    Attributes:
        name: The tag; "<none>" if the image has none.
        image: The image, as one of the nodes has it.
        nodes: The names of the nodes that have it.
        containers: The number of their containers that use it, running or not.
        services: The services whose newest revision uses it.
    """

    name: str
    image: StoredImage
    nodes: tuple[str, ...]
    containers: int = 0
    services: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class NodeVolume:
    """A volume, the node that has it, its backups and its replicas; None: it has none.

    Without `is_observed`, no leader has reported the ages of its replicas.
    """

    node: str
    volume: StoredVolume
    protection: ProtectedVolume | None = None
    replication: ReplicatedVolume | None = None
    is_observed: bool = True


def group_images_by_tag(
    nodes: Mapping[str, StorageAnswer], wanted: Mapping[str, Iterable[str]] | None = None
) -> list[ClusterImage]:
    """Return each image tag once, merged across the nodes.

    Args:
        wanted: The image references of each service.
    """
    copies_by_tag: dict[tuple[str, str], list[tuple[str, StoredImage]]] = {}
    for node, storage in nodes.items():
        for image in storage.images:
            for name in image.tags or (UNTAGGED_NAME,):
                copies_by_tag.setdefault((name, image.image_id), []).append((node, image))
    services_by_image: dict[str, list[str]] = {}
    for service, names in (wanted or {}).items():
        for name in (*names, *map(reference_for_copied_image, names)):
            services_by_image.setdefault(full_name(name), []).append(service)
    placed = []
    for (name, _), copies in sorted(copies_by_tag.items()):
        image = copies[0][1]
        names = {full_name(reference) for reference in (name, *image.digests)}
        services = sorted(
            {service for reference in names for service in services_by_image.get(reference, ())}
        )
        containers = sum(copy.containers for _, copy in copies)
        node_names = tuple(node for node, _ in copies)
        placed.append(ClusterImage(name, image, node_names, containers, tuple(services)))
    return placed


def list_node_volumes(
    nodes: Mapping[str, StorageAnswer],
    project: str = "",
    *,
    is_all: bool = False,
    with_directories: bool = False,
    protected: Iterable[ProtectedVolume] = (),
    replicated: Iterable[ReplicatedVolume] = (),
    is_observed: bool = True,
) -> list[NodeVolume]:
    """Return the nodes' volumes, those of projects first.

    Args:
        nodes: Each node's storage.
        project: Only this project's; empty for all, including those without a project.
        is_all: Include anonymous volumes.
        with_directories: Include the host directories that have no backup policy too.
        protected: The volumes with a backup policy. Those of nodes that do not respond are listed
            from these alone.
        replicated: The replicated volumes, which are listed in the same way.
        is_observed: A leader has reported `replicated`.
    """
    backups = {(item.node, item.project, item.name): item for item in protected if item.node}
    replicas = {(item.node, item.project, item.name): item for item in replicated}
    volumes = {
        (node, volume.project, volume.name): volume
        for node, storage in nodes.items()
        for volume in storage.volumes
        if project in ("", volume.project) and (is_all or not is_anonymous(volume))
    }
    for node, storage in nodes.items():
        for directory in storage.directories:
            key = (node, directory.project, directory.name)
            if key in backups:  # its label may name one replica's directory
                volumes[key] = replace(directory, key=backups[key].volume)
            elif with_directories and project in ("", directory.project):
                volumes[key] = directory
    for key in (*backups, *replicas):
        item = backups.get(key) or replicas[key]
        driver = "bind" if item.name.startswith("/") else ""
        volumes.setdefault(key, StoredVolume(item.name, driver, item.project, item.volume))
    placed = [
        NodeVolume(key[0], volume, backups.get(key), replicas.get(key), is_observed)
        for key, volume in volumes.items()
    ]
    return sorted(
        placed,
        key=lambda item: (not item.volume.project, volume_display_name(item.volume), item.node),
    )


def is_anonymous(volume: StoredVolume) -> bool:
    """Return whether a volume has neither a name nor a project."""
    return not volume.project and _ANONYMOUS_VOLUME_NAME.fullmatch(volume.name) is not None


def volume_display_name(volume: StoredVolume) -> str:
    """Return a volume's display name: PROJECT/KEY, or Docker's name if it is not dray's."""
    return f"{volume.project}/{volume.key}" if volume.project else volume.name


def find_volumes_by_name(
    name: str, nodes: Mapping[str, StorageAnswer]
) -> list[tuple[str, StoredVolume]]:
    """Return the volumes with this display name or Docker name, each with its node.

    Failing that, the Docker name may follow the project's: that names one replica's volume.
    """
    volumes = [(node, volume) for node, storage in nodes.items() for volume in storage.volumes]
    return [
        (node, volume)
        for node, volume in volumes
        if name in (volume.name, volume_display_name(volume))
    ] or [
        (node, volume)
        for node, volume in volumes
        if volume.project and name == f"{volume.project}/{volume.name}"
    ]


@dataclass(frozen=True, slots=True)
class NodePrunePlan:
    """The items to prune from one node.

    Attributes:
        node: The node's name.
        images: The unused images.
        cache_bytes: The size of the build cache.
        volumes: Anonymous volumes of projects that no container mounts.
    """

    node: str
    images: tuple[StoredImage, ...]
    cache_bytes: int
    volumes: tuple[StoredVolume, ...] = ()

    @property
    def freed_bytes_min(self) -> int:
        """The minimum number of bytes freed; shared layers may be freed as well."""
        unshared = (image.size_bytes - (image.shared_bytes or 0) for image in self.images)
        return sum(unshared) + self.cache_bytes + sum(v.size_bytes or 0 for v in self.volumes)

    @property
    def image_references(self) -> tuple[str, ...]:
        """The references to remove: every name of each image, or its id if it has none."""
        return tuple(
            name
            for image in self.images
            for name in (image.tags or image.digests or (image.image_id,))
        )


def plan_prune(
    nodes: Mapping[str, StorageAnswer],
    needed: Iterable[str],
    *,
    is_all: bool,
    with_volumes: bool = False,
) -> list[NodePrunePlan]:
    """Return the items to prune from each node that has any.

    Images that containers use are kept, even if the containers have exited.

    Args:
        needed: The images that services use or may roll back to.
        is_all: Include tagged images.
        with_volumes: Include anonymous volumes that dray has kept and no container mounts.
    """
    kept = {full_name(reference) for reference in needed}
    prunes = []
    for node, storage in nodes.items():
        images = tuple(
            image
            for image in storage.images
            if not image.containers
            and (is_all or not image.tags)
            and not _is_image_needed(image, kept)
        )
        volumes = tuple(
            volume
            for volume in storage.volumes
            if with_volumes and parse_anonymous_key(volume.key)
            if not (volume.users or volume.has_kept_container or volume.has_replaced_container)
            if not (
                volume.generation and volume.mounted_by
            )  # a service's data, as if it were named
        )
        if images or volumes or storage.build_cache_bytes:
            prunes.append(NodePrunePlan(node, images, storage.build_cache_bytes or 0, volumes))
    return prunes


def _is_image_needed(image: StoredImage, kept: Collection[str]) -> bool:
    return any(full_name(reference) in kept for reference in (*image.tags, *image.digests))
