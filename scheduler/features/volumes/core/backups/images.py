"""Chooses the images that a backup of the cluster needs, and those that no backup needs any more.

Each image that no registry has is one snapshot, which all backups of the cluster share. These name
their images in a tag. An image's snapshot has no tag `cluster` or `project`, so that nothing which
selects by those takes it for a backup of the state or of a volume.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from itertools import chain
from typing import Final

from dray.cluster.backup_jobs import StoredSnapshot
from dray.cluster.backup_tags import SnapshotKind, format_tags, parse_tags
from dray.images import is_sent
from dray.model import ServiceRecord
from dray.scheduler.features.volumes.core.backups.history import is_retry_due
from dray.scheduler.planning.rollout.advance import target_revision
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.volume_records import BackupTargetRecord

IMAGES_MAX: Final = 4_000  # their tag is one argument of restic
READ_INTERVAL_S: Final = 7 * 86_400
_KEY_DIGITS: Final = 12  # a collision only keeps an image for longer


@dataclass(frozen=True, slots=True)
class NeededImage:
    """An image that no registry has.

    Attributes:
        name: Its name on the nodes. Unlike its id, that is the same in both of Docker's stores. It
            follows from the content, and for a tenant also from the project.
        platform: Empty: that of the node.
        record: A revision that has it.
        is_current: A service starts with it; otherwise only a rollback does.
    """

    name: str
    platform: str
    record: ServiceRecord
    is_current: bool


def list_needed_images(snapshot: Snapshot) -> list[NeededImage]:
    """Return the images of all stored revisions that no registry has, the current ones first."""
    current = [
        record
        for key, newest in snapshot.services.items()
        if newest.spec.dray.run is None
        for record in (
            newest,
            snapshot.service_revision(key, target_revision(newest, snapshot.rollouts.get(key))),
        )
        if record is not None
    ]
    older = sorted(snapshot.revisions.values(), key=lambda record: -record.revision)
    images: dict[tuple[str, str], NeededImage] = {}
    for index, record in enumerate(chain(current, snapshot.services.values(), older)):
        if is_sent((image := record.spec.pinned_image).reference):
            key = record.local_image_names[0], image.platform
            images.setdefault(key, NeededImage(*key, record, index < len(current)))
    return list(images.values())


def are_images_due(target: BackupTargetRecord, now_unix_s: float) -> bool:
    """Return whether the images of a target's newest backup of the cluster are to be saved now."""
    history = target.image_backups
    if history.failures:
        return is_retry_due(history, now_unix_s)
    return history.succeeded_unix_s != target.cluster_backups.succeeded_unix_s


def list_images_to_read(
    target: BackupTargetRecord,
    images: Iterable[StoredSnapshot],
    needed: Iterable[NeededImage],
    read_unix_s: Mapping[str, float],
    now_unix_s: float,
) -> list[StoredSnapshot]:
    """Return the current images whose time of the week has come since the last successful run.

    An image is saved only once, so no later backup would replace it if it were damaged.

    Args:
        read_unix_s: When snapshots were last read; a run that keeps failing does not repeat that.
    """
    names = {image.name for image in needed if image.is_current}
    succeeded_s = target.image_backups.succeeded_unix_s

    def is_due(image: StoredSnapshot) -> bool:
        offset_s = int(_compute_key(image.snapshot_id), 16) % READ_INTERVAL_S
        last_s = max(succeeded_s, image.unix_s, read_unix_s.get(image.snapshot_id, 0.0))
        return (now_unix_s + offset_s) // READ_INTERVAL_S > (last_s + offset_s) // READ_INTERVAL_S

    return [image for image in images if read_image(image)[0] in names and is_due(image)]


def format_image_filter(cluster_id: str) -> tuple[str, ...]:
    """Return the tags that all images of a cluster have, whichever of its instances saved them."""
    return format_tags(kind=SnapshotKind.IMAGE, owner=cluster_id)


def tag_image(cluster_id: str, name: str, platform: str) -> tuple[str, ...]:
    """Return the tags of an image's snapshot."""
    return format_tags(kind=SnapshotKind.IMAGE, owner=cluster_id, image=name, platform=platform)


def read_image(snapshot: StoredSnapshot) -> tuple[str, str]:
    """Return the name and the platform of the image in a snapshot."""
    tags = parse_tags(snapshot.tags)
    return tags.get("image", ""), tags.get("platform", "")


def tag_needed_images(*states: Snapshot) -> tuple[str, ...]:
    """Return the tag by which a backup of the cluster keeps the images of these states."""
    keys = sorted(set(chain.from_iterable(map(_list_keys, states))))
    return (f"images={'/'.join(keys)}",) if keys else ()


def _list_keys(state: Snapshot) -> list[str]:
    return [_compute_key(image.name) for image in list_needed_images(state)[:IMAGES_MAX]]


def _compute_key(name: str) -> str:
    return sha256(name.encode()).hexdigest()[:_KEY_DIGITS]


def select_image(
    images: Sequence[StoredSnapshot], name: str, platform: str
) -> StoredSnapshot | None:
    """Return an image's newest snapshot of a platform; else of any, which the node may emulate."""
    matches = [snapshot for snapshot in reversed(images) if read_image(snapshot)[0] == name]
    return min(matches, key=lambda snapshot: read_image(snapshot)[1] != platform, default=None)


def has_expired_state(backups: Iterable[StoredSnapshot], expired: Collection[str]) -> bool:
    """Return whether a backup of the cluster's state expires; only that can free an image."""
    return any(
        backup.snapshot_id in expired
        and parse_tags(backup.tags).get("kind") == SnapshotKind.CLUSTER
        for backup in backups
    )


def find_unneeded_images(
    images: Iterable[StoredSnapshot], kept: Iterable[StoredSnapshot], state: Snapshot
) -> list[StoredSnapshot]:
    """Return the images that neither the present state needs nor a kept backup of any instance."""
    needed = set(_list_keys(state))
    for backup in kept:
        needed.update(parse_tags(backup.tags).get("images", "").split("/"))
    return [image for image in images if _compute_key(read_image(image)[0]) not in needed]
