"""Formats the images, volumes and disk usage of nodes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from dray.cli.core.storage_pruning import (
    UNTAGGED_NAME,
    NodePrunePlan,
    NodeVolume,
    group_images_by_tag,
    volume_display_name,
)
from dray.cli.views.backups import format_protection, protection_to_json
from dray.cli.views.tables import Table
from dray.cli.views.text import format_age, format_timestamp
from dray.cli.views.volume_replicas import format_replication, replication_to_json
from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.images import abbreviate_digests
from dray.units import format_size
from dray.views import StorageAnswer, StoredImage, StoredVolume
from dray.views.text import pluralize

NODE_NAMES_SHOWN_MAX: Final = 3
SHORT_ID_LENGTH: Final = 12  # characters, as Docker shows


@dataclass(frozen=True, slots=True)
class ImagesView:
    """Images by name, with the nodes that have them; `now_s` is the wall clock."""

    storage_by_node: Mapping[str, StorageAnswer]
    now_s: float

    def table(self) -> Table:
        """Return one row for each name of an image, whatever nodes have it."""
        rows = [
            (
                placed.name if placed.image.tags else _untagged_name(placed.image),
                placed.image.image_id.removeprefix("sha256:")[:SHORT_ID_LENGTH],
                format_size(placed.image.size_bytes),
                format_age(placed.image.created_unix_s, self.now_s),
                _format_node_names(placed.nodes, len(self.storage_by_node)),
                str(placed.containers or ""),
            )
            for placed in group_images_by_tag(self.storage_by_node)
        ]
        return Table(
            ("IMAGE", "ID", "SIZE", "BUILT", "NODES", "CONTAINERS"),
            tuple(rows),
            optional_columns=("BUILT", "ID"),
        )

    def to_json(self) -> object:
        """Return one object per image and node."""
        return [
            {
                "node": node,
                "id": image.image_id,
                "tags": list(image.tags),
                "digests": list(image.digests),
                "size_bytes": image.size_bytes,
                "created": format_timestamp(image.created_unix_s),
                "containers": image.containers,
            }
            for node, storage in self.storage_by_node.items()
            for image in storage.images
        ]


def _untagged_name(image: StoredImage) -> str:
    """Return the name of an image that was pulled by its digest, or "<none>"."""
    return abbreviate_digests(image.digests[0]) if image.digests else UNTAGGED_NAME


def _format_node_names(names: Sequence[str], total: int) -> str:
    if len(names) == total > 1:
        return f"all {total}"
    return ", ".join(names) if len(names) <= NODE_NAMES_SHOWN_MAX else f"{len(names)} of {total}"


@dataclass(frozen=True, slots=True)
class VolumesView:
    """Volumes, each with its node.

    Attributes:
        now_s: The wall clock.
        is_complete: Whether all nodes have responded.
    """

    volumes: Sequence[NodeVolume]
    now_s: float
    is_complete: bool = True

    def table(self) -> Table:
        """Return one row per volume."""
        nodes_by_mount = {
            mount: placed.node
            for placed in self.volumes
            if placed.volume.users and (mount := _anonymous_mount(placed.volume))
        }
        rows = tuple(
            (
                f"{placed.protection.project}/{placed.protection.volume}"
                if placed.protection
                else volume_display_name(placed.volume),
                placed.node,
                _describe_size(placed.volume),
                format_age(placed.volume.created_unix_s, self.now_s),
                placed.volume.driver,
                self._describe_protection(placed),
                format_replication(placed.replication, self.now_s, is_observed=placed.is_observed)
                if placed.replication
                else "",
                _describe_operation(placed),
                _describe_users(placed.volume, nodes_by_mount),
            )
            for placed in self.volumes
        )
        return Table(
            (
                "VOLUME",
                "NODE",
                "SIZE",
                "AGE",
                "DRIVER",
                "BACKUP",
                "SYNCED TO",
                "OPERATION",
                "USED BY",
            ),
            rows,
            has_notes_column=True,
            optional_columns=("DRIVER", "AGE"),
            empty_text="no volumes"
            if self.is_complete
            else "no volumes on the nodes that responded",
        )

    def _describe_protection(self, placed: NodeVolume) -> str:
        if placed.protection is not None:
            return format_protection(placed.protection, self.now_s)
        return "none" if placed.volume.project and not placed.volume.is_stale else ""

    def to_json(self) -> object:
        """Return one object per volume."""
        return [
            {
                "node": placed.node,
                "name": placed.volume.name,
                "project": placed.volume.project,
                "key": placed.volume.key,
                "driver": placed.volume.driver,
                "created": format_timestamp(placed.volume.created_unix_s),
                "size_bytes": placed.volume.size_bytes,
                "snapshot_bytes": placed.volume.snapshot_bytes,
                "used_by": list(placed.volume.users),
                "mounted_by": list(placed.volume.mounted_by),
                "generation": placed.volume.generation,
                "is_stale": placed.volume.is_stale,
                "operation": _describe_operation(placed),
                "backup": protection_to_json(placed.protection) if placed.protection else None,
                "replication": replication_to_json(placed.replication)
                if placed.replication
                else None,
            }
            for placed in self.volumes
        ]


def _describe_size(volume: StoredVolume) -> str:
    if volume.size_bytes is None:
        return ""
    held = f" + {format_size(volume.snapshot_bytes)} in snapshots" if volume.snapshot_bytes else ""
    return format_size(volume.size_bytes) + held


def _describe_operation(placed: NodeVolume) -> str:
    """Return what is being done with a volume, also if its node does not respond."""
    activity = placed.replication.activity if placed.replication else ""
    if placed.replication and placed.replication.is_plain:  # only this has a conversion's progress
        return activity or placed.volume.operation
    return placed.volume.operation or activity


def _anonymous_mount(volume: StoredVolume) -> tuple[str, str] | None:
    """Return the slot and the container path of an anonymous volume; None for other volumes."""
    key = parse_anonymous_key(volume.key)
    return (f"{volume.project}/{key.service}.{key.slot}", key.container_path) if key else None


def _describe_users(volume: StoredVolume, nodes_by_mount: Mapping[tuple[str, str], str]) -> str:
    """Return who uses a volume, or which volume has taken its place.

    A failover or a start-first update gives a replica a second anonymous volume for the same path.
    """
    mount = _anonymous_mount(volume)
    if not volume.users and mount is not None and mount in nodes_by_mount:
        return f"left behind: {mount[0]} uses another volume on {nodes_by_mount[mount]}"
    # Nodes list a slot once for each of its containers, including those that have exited.
    users = dict.fromkeys(volume.users)
    with_containers = {user.rpartition(".")[0] for user in users}
    idle = (name for name in volume.mounted_by if name.partition(" ")[0] not in with_containers)
    return ", ".join((*users, *idle, *_stale_copy_note(volume)))


def _stale_copy_note(volume: StoredVolume) -> tuple[str, ...]:
    if volume.is_unreadable:
        return ("no files: lost with the storage pool",)
    if volume.is_stale and volume.operation:
        return ("incoming copy",)
    return ("stale copy",) if volume.is_stale else ()


def prune_lines(prune: NodePrunePlan) -> list[str]:
    """List everything that would be pruned from a node, since an image may be the only copy."""
    lines = [f"{prune.node}: {pluralize(len(prune.images), 'image')}"]
    if prune.cache_bytes:
        lines[0] += f", {format_size(prune.cache_bytes)} of build cache"
    lines += [f"    {name}" for name in prune.image_references]
    if prune.volumes:
        lines[0] += f", {pluralize(len(prune.volumes), 'volume')} with all data"
        lines += [
            f"    {volume_display_name(volume)}{_mount_note(volume)}" for volume in prune.volumes
        ]
    return lines


def removal_line(node: str, volume: StoredVolume) -> str:
    """Describe a volume that would be removed, for the confirmation prompt."""
    size = "" if volume.size_bytes is None else f", {format_size(volume.size_bytes)}"
    stale = " (stale copy)" if volume.is_stale else ""
    return f"{volume_display_name(volume)} on {node}{size}{stale}{_mount_note(volume)}"


def _mount_note(volume: StoredVolume) -> str:
    return f"; still mounted by {', '.join(volume.mounted_by)}" if volume.mounted_by else ""


@dataclass(frozen=True, slots=True)
class DiskUsageView:
    """The disk usage of each node."""

    storage_by_node: Mapping[str, StorageAnswer]

    def table(self) -> Table:
        """Return one row per node, and the sum."""
        rows = [
            (node, *_disk_usage_cells([storage])) for node, storage in self.storage_by_node.items()
        ]
        if len(rows) > 1:
            rows.append(("all", *_disk_usage_cells(list(self.storage_by_node.values()))))
        return Table(("NODE", "IMAGES", "UNUSED IMAGES", "VOLUMES", "BUILD CACHE"), tuple(rows))

    def to_json(self) -> object:
        """Return one object per node; sizes are bytes."""
        return [
            {
                "node": node,
                "images": len(storage.images),
                "images_bytes": _estimate_images_bytes(storage),
                "unused_images_bytes": _unused_image_bytes(storage),
                "volumes": len(storage.volumes),
                "volumes_bytes": sum(volume.size_bytes or 0 for volume in storage.volumes),
                "build_cache_bytes": storage.build_cache_bytes,
            }
            for node, storage in self.storage_by_node.items()
        ]


def _disk_usage_cells(storages: Sequence[StorageAnswer]) -> tuple[str, ...]:
    images = sum(len(storage.images) for storage in storages)
    volumes = sum(len(storage.volumes) for storage in storages)
    sizes = [volume.size_bytes for storage in storages for volume in storage.volumes]
    size = format_size(sum(size_bytes or 0 for size_bytes in sizes))
    return (
        f"{format_size(sum(map(_estimate_images_bytes, storages)))} in {images}",
        format_size(sum(map(_unused_image_bytes, storages))),
        f"{size if None not in sizes else 'unknown'} in {pluralize(volumes, 'volume')}",
        format_size(sum(storage.build_cache_bytes or 0 for storage in storages)),
    )


def _estimate_images_bytes(storage: StorageAnswer) -> int:
    """Estimate the size of a node's images, counting shared layers about once."""
    unshared = sum(image.size_bytes - (image.shared_bytes or 0) for image in storage.images)
    return unshared + max((image.shared_bytes or 0 for image in storage.images), default=0)


def _unused_image_bytes(storage: StorageAnswer) -> int:
    unused = (image for image in storage.images if not image.containers)
    return sum(image.size_bytes - (image.shared_bytes or 0) for image in unused)
