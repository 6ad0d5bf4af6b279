"""Views of what the engines of nodes store."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.cli.storage.core import NAMELESS, images_by_name, shown_name
from dray.cli.views.tables import Table
from dray.cli.views.text import age, bytes_text, counted, instant
from dray.images import short_digests

if TYPE_CHECKING:
    from dray.cli.storage.core import PlacedVolume, Prune
    from dray.views import StorageAnswer, StoredImage, StoredVolume

__all__ = ["DiskView", "ImagesView", "VolumesView", "prune_lines"]

NODES_NAMED_MAX: Final = 3
IMAGES_SHOWN_MAX: Final = 10  # of one node, before they are removed
ID_SHOWN: Final = 12  # characters, as Docker shows


@dataclass(frozen=True, slots=True)
class ImagesView:
    """Images by name, with the nodes that have them; `now_s` is the wall clock."""

    nodes: Mapping[str, StorageAnswer]
    now_s: float

    def table(self) -> Table:
        """Return one row for each name of an image, whatever nodes have it."""
        rows = [
            (
                each.name if each.image.tags else _untagged_name(each.image),
                each.image.image_id.removeprefix("sha256:")[:ID_SHOWN],
                bytes_text(each.image.size_bytes),
                age(each.image.created_unix_s, self.now_s),
                _nodes_text(each.nodes, len(self.nodes)),
                str(each.containers or ""),
            )
            for each in images_by_name(self.nodes)
        ]
        return Table(
            ("IMAGE", "ID", "SIZE", "BUILT", "NODES", "CONTAINERS"),
            tuple(rows),
            optional=("BUILT", "ID"),
        )

    def plain(self) -> object:
        """Return one object an image and node."""
        return [
            {
                "node": node,
                "id": each.image_id,
                "tags": list(each.tags),
                "digests": list(each.digests),
                "size_bytes": each.size_bytes,
                "created": instant(each.created_unix_s),
                "containers": each.containers,
            }
            for node, storage in self.nodes.items()
            for each in storage.images
        ]


def _untagged_name(image: StoredImage) -> str:
    """Return the name of an image that was pulled by its digest, or "<none>"."""
    return short_digests(image.digests[0]) if image.digests else NAMELESS


def _nodes_text(names: Sequence[str], total: int) -> str:
    if len(names) == total > 1:
        return f"all {total}"
    return ", ".join(names) if len(names) <= NODES_NAMED_MAX else f"{len(names)} of {total}"


@dataclass(frozen=True, slots=True)
class VolumesView:
    """Volumes, each with its node; `now_s` is the wall clock."""

    found: Sequence[PlacedVolume]
    now_s: float

    def table(self) -> Table:
        """Return one row a volume."""
        rows = tuple(
            (
                shown_name(each.volume),
                each.node,
                "" if each.volume.size_bytes is None else bytes_text(each.volume.size_bytes),
                age(each.volume.created_unix_s, self.now_s),
                each.volume.driver,
                ", ".join((*each.volume.users, *_stale_note(each.volume))),
            )
            for each in self.found
        )
        return Table(
            ("VOLUME", "NODE", "SIZE", "AGE", "DRIVER", "USED BY"),
            rows,
            has_notes=True,
            optional=("DRIVER", "AGE"),
        )

    def plain(self) -> object:
        """Return one object a volume."""
        return [
            {
                "node": each.node,
                "name": each.volume.name,
                "project": each.volume.project,
                "key": each.volume.key,
                "driver": each.volume.driver,
                "created": instant(each.volume.created_unix_s),
                "size_bytes": each.volume.size_bytes,
                "used_by": list(each.volume.users),
                "generation": each.volume.generation,
                "is_stale": each.volume.is_stale,
            }
            for each in self.found
        ]


def _stale_note(volume: StoredVolume) -> tuple[str, ...]:
    generation = f" (generation {volume.generation})" if volume.generation else ""
    return (f"stale copy{generation}",) if volume.is_stale else ()


def prune_lines(prune: Prune) -> list[str]:
    """Return what goes from a node, for the person who is asked."""
    lines = [f"{prune.node}: {counted(len(prune.images), 'image')}"]
    if prune.cache_bytes:
        lines[0] += f", {bytes_text(prune.cache_bytes)} of build cache"
    names = prune.names
    lines += [f"    {name}" for name in names[:IMAGES_SHOWN_MAX]]
    if len(names) > IMAGES_SHOWN_MAX:
        lines.append(f"    and {len(names) - IMAGES_SHOWN_MAX} more")
    if prune.volumes:  # all are named, since their data is lost
        lines[0] += f", {counted(len(prune.volumes), 'volume')} with all data"
        lines += [f"    {shown_name(volume)}" for volume in prune.volumes]
    return lines


@dataclass(frozen=True, slots=True)
class DiskView:
    """What takes room on each node."""

    nodes: Mapping[str, StorageAnswer]

    def table(self) -> Table:
        """Return one row a node, and the sum."""
        rows = [(node, *_amounts([storage])) for node, storage in self.nodes.items()]
        if len(rows) > 1:
            rows.append(("all", *_amounts(list(self.nodes.values()))))
        return Table(("NODE", "IMAGES", "UNUSED IMAGES", "VOLUMES", "BUILD CACHE"), tuple(rows))

    def plain(self) -> object:
        """Return one object a node; sizes are bytes."""
        return [
            {
                "node": node,
                "images": len(storage.images),
                "images_bytes": _images_bytes(storage),
                "unused_images_bytes": _unused_bytes(storage),
                "volumes": len(storage.volumes),
                "volumes_bytes": sum(each.size_bytes or 0 for each in storage.volumes),
                "build_cache_bytes": storage.build_cache_bytes,
            }
            for node, storage in self.nodes.items()
        ]


def _amounts(found: Sequence[StorageAnswer]) -> tuple[str, ...]:
    images = sum(len(each.images) for each in found)
    volumes = sum(len(each.volumes) for each in found)
    known = [volume.size_bytes for each in found for volume in each.volumes]
    size = bytes_text(sum(each or 0 for each in known))
    return (
        f"{bytes_text(sum(map(_images_bytes, found)))} in {images}",
        bytes_text(sum(map(_unused_bytes, found))),
        f"{size if None not in known else 'unknown'} in {counted(volumes, 'volume')}",
        bytes_text(sum(each.build_cache_bytes or 0 for each in found)),
    )


def _images_bytes(storage: StorageAnswer) -> int:
    """Return what images take, with a layer that several have counted about once."""
    own = sum(each.size_bytes - (each.shared_bytes or 0) for each in storage.images)
    return own + max((each.shared_bytes or 0 for each in storage.images), default=0)


def _unused_bytes(storage: StorageAnswer) -> int:
    unused = (each for each in storage.images if not each.containers)
    return sum(each.size_bytes - (each.shared_bytes or 0) for each in unused)
