"""Sorts what nodes store by name, and decides which images can go. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.anonymous_volumes import parse_anonymous_key
from dray.images import copy_reference, full_name

if TYPE_CHECKING:
    from dray.views import StorageAnswer, StoredImage, StoredVolume

__all__ = [
    "NAMELESS",
    "PlacedImage",
    "PlacedVolume",
    "Prune",
    "images_by_name",
    "is_anonymous",
    "pruned",
    "shown_name",
    "volumes_named",
    "volumes_of",
]

NAMELESS: Final = "<none>"
_ANONYMOUS: Final = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True, slots=True)
class PlacedImage:
    """A name of an image.

    Attributes:
        name: It; "<none>": the image has none.
        image: The image, as one of the nodes has it.
        nodes: Names of the nodes that have it.
        containers: Containers on them that use it, running or not.
        services: Services whose newest revision asks for it.
    """

    name: str
    image: StoredImage
    nodes: tuple[str, ...]
    containers: int = 0
    services: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class PlacedVolume:
    """A volume and the node that has it."""

    node: str
    volume: StoredVolume


def images_by_name(
    nodes: Mapping[str, StorageAnswer], wanted: Mapping[str, Iterable[str]] | None = None
) -> list[PlacedImage]:
    """Return each name of an image once, whatever nodes have it.

    Args:
        nodes: What they store.
        wanted: The images that services ask for, by the service.
    """
    places: dict[tuple[str, str], list[tuple[str, StoredImage]]] = {}
    for node, storage in nodes.items():
        for image in storage.images:
            for name in image.tags or (NAMELESS,):
                places.setdefault((name, image.image_id), []).append((node, image))
    asked: dict[str, list[str]] = {}
    for service, names in (wanted or {}).items():
        for name in (*names, *map(copy_reference, names)):
            asked.setdefault(full_name(name), []).append(service)
    found = []
    for (name, _), those in sorted(places.items()):
        image = those[0][1]
        names = {full_name(each) for each in (name, *image.digests)}
        services = sorted({service for each in names for service in asked.get(each, ())})
        containers = sum(each.containers for _, each in those)
        on = tuple(node for node, _ in those)
        found.append(PlacedImage(name, image, on, containers, tuple(services)))
    return found


def volumes_of(
    nodes: Mapping[str, StorageAnswer], project: str = "", *, is_all: bool = False
) -> list[PlacedVolume]:
    """Return the volumes of nodes, those of projects first.

    Args:
        nodes: What they store.
        project: Only those of this project; empty: of all, and those that have none.
        is_all: Also those that nobody has given a name.
    """
    found = [
        PlacedVolume(node, volume)
        for node, storage in nodes.items()
        for volume in storage.volumes
        if project in ("", volume.project) and (is_all or not is_anonymous(volume))
    ]
    return sorted(found, key=lambda it: (not it.volume.project, shown_name(it.volume), it.node))


def is_anonymous(volume: StoredVolume) -> bool:
    """Return whether a volume has neither a name nor a project."""
    return not volume.project and _ANONYMOUS.fullmatch(volume.name) is not None


def shown_name(volume: StoredVolume) -> str:
    """Return what a volume is called: PROJECT/KEY, or Docker's name of one that is not dray's."""
    return f"{volume.project}/{volume.key}" if volume.project else volume.name


def volumes_named(name: str, nodes: Mapping[str, StorageAnswer]) -> list[tuple[str, StoredVolume]]:
    """Return the volumes with a name of either kind, each with its node."""
    return [
        (node, volume)
        for node, found in nodes.items()
        for volume in found.volumes
        if name in (volume.name, shown_name(volume))
    ]


@dataclass(frozen=True, slots=True)
class Prune:
    """What can go from one node.

    Attributes:
        node: The node.
        images: Images that nothing needs.
        cache_bytes: What is kept for builds.
        volumes: Anonymous volumes of projects that no container mounts.
    """

    node: str
    images: tuple[StoredImage, ...]
    cache_bytes: int
    volumes: tuple[StoredVolume, ...] = ()

    @property
    def bytes_min(self) -> int:
        """Bytes that become free at least: layers that several images have may go as well."""
        own = (each.size_bytes - (each.shared_bytes or 0) for each in self.images)
        return sum(own) + self.cache_bytes + sum(v.size_bytes or 0 for v in self.volumes)

    @property
    def names(self) -> tuple[str, ...]:
        """What the engine is told to remove: every name of an image, or the id without one."""
        return tuple(
            name for each in self.images for name in (each.tags or each.digests or (each.image_id,))
        )


def pruned(
    nodes: Mapping[str, StorageAnswer],
    needed: Iterable[str],
    *,
    is_all: bool,
    with_volumes: bool = False,
) -> list[Prune]:
    """Return what can go from each node that has something to lose.

    Images of containers stay, also of those that have ended.

    Args:
        nodes: What they store.
        needed: Names of images that services need, or may go back to.
        is_all: Also images that have a tag.
        with_volumes: Also anonymous volumes that dray has kept, and that no container mounts.
    """
    kept = {full_name(each) for each in needed}
    found = []
    for node, storage in nodes.items():
        images = tuple(
            each
            for each in storage.images
            if not each.containers and (is_all or not each.tags) and not _is_kept(each, kept)
        )
        volumes = tuple(
            volume
            for volume in storage.volumes
            if with_volumes and not volume.users and parse_anonymous_key(volume.key)
        )
        if images or volumes or storage.build_cache_bytes:
            found.append(Prune(node, images, storage.build_cache_bytes or 0, volumes))
    return found


def _is_kept(image: StoredImage, kept: Collection[str]) -> bool:
    return any(full_name(each) in kept for each in (*image.tags, *image.digests))
