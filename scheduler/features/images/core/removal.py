"""Selects the images that may be removed from a node whose disk fills up. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain

from dray.images import PROJECT_IMAGE_HOST, full_name, is_sent, registry_of, repository_of
from dray.model import MountKind
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import StoredImage


def list_needed_names(snapshot: Snapshot) -> frozenset[str]:
    """Return the images of all services and kept revisions.

    Any node may get their tasks, by a failover or a revert, or hold a replica of their volumes.
    """
    names: set[str] = set()
    for record in chain(snapshot.services.values(), snapshot.revisions.values()):
        mounts = record.spec.task.container.mounts
        names.update(record.local_image_names)
        names.update(mount.source for mount in mounts if mount.kind is MountKind.IMAGE)
    return frozenset(map(full_name, names))


def is_needed(image: StoredImage, needed_names: frozenset[str]) -> bool:
    """Return whether any container uses an image, or a service names it, also by its id."""
    names = set(map(full_name, (*image.tags, *image.digests)))
    digits = image.image_id.removeprefix("sha256:")
    names.update(full_name(name) for name in (image.image_id, digits, digits[:12]))
    return image.containers > 0 or not names.isdisjoint(needed_names)


def list_registry_references(image: StoredImage) -> tuple[str, ...]:
    """Return the digests and tags that registries must confirm before an image is removed.

    There are none for an image that was built, loaded or given a local name: no pull restores it.
    A tag in a registry's repository may be local too, as `app:before-upgrade` is.
    """
    references = tuple(name for name in image.digests if registry_of(name) != PROJECT_IMAGE_HOST)
    repositories = set(map(repository_of, references))
    tags = [tag for tag in image.tags if registry_of(tag) != PROJECT_IMAGE_HOST]
    is_local = any(is_sent(tag) or repository_of(tag) not in repositories for tag in tags)
    return () if is_local else (*references, *tags)


def map_projects_by_repository(snapshot: Snapshot) -> Mapping[str, str]:
    """Return for each repository in use a project whose login can read it."""
    return {
        repository_of(record.spec.task.container.image.reference): record.project
        for record in snapshot.services.values()
    }
