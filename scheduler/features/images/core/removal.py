"""Selects the images that may be removed from a node whose disk fills up. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from dray.cluster.revisions import list_protected_revisions
from dray.images import (
    PROJECT_IMAGE_HOST,
    full_name,
    imported_reference,
    is_copy,
    is_imported,
    is_sent,
    project_image_name,
    registry_of,
    repository_of,
)
from dray.model import MountKind, ServiceKey, ServiceRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RolloutState, StorageAnswer, StoredImage


@dataclass(frozen=True, slots=True)
class ImageUse:
    """The images that the stored revisions name, by their full names.

    Attributes:
        needed: Those that stay on every node, since any may get a task by a failover or a revert.
        deployed_unix_s: When each image was last deployed.
    """

    needed: frozenset[str] = frozenset()
    deployed_unix_s: Mapping[str, float] = field(default_factory=dict)

    def is_needed(self, image: StoredImage) -> bool:
        """Return whether any container uses an image, or a service names it, also by its id."""
        return image.containers > 0 or not self.needed.isdisjoint(_list_names(image))

    def sort_for_removal(
        self, listing: Iterable[StorageAnswer], recent_unix_s: float
    ) -> list[StoredImage]:
        """Return the images that may be removable, the oldest first.

        The builds of kept revisions come last, because nothing can restore them. So do builds
        since `recent_unix_s`, which an earlier leader may have received for a deployment.
        """

        def rank(image: StoredImage) -> tuple[bool, float, float]:
            used_unix_s = max(self.deployed_unix_s.get(name, 0.0) for name in _list_names(image))
            if not used_unix_s and is_own(image) and image.created_unix_s > recent_unix_s:
                used_unix_s = image.created_unix_s
            return is_own(image) and used_unix_s > 0, used_unix_s, image.created_unix_s

        images = (image for part in listing for image in part.images)
        return sorted((i for i in images if is_own(i) or list_registry_references(i)), key=rank)


def read_image_use(snapshot: Snapshot) -> ImageUse:
    """Return which images the services need, and when the others were in use."""
    kept: dict[ServiceKey, list[ServiceRecord]] = {k: [r] for k, r in snapshot.services.items()}
    for (key, number), record in sorted(snapshot.revisions.items(), key=lambda item: -item[0][1]):
        if key not in kept or number < kept[key][0].revision:
            kept.setdefault(key, []).append(record)
    in_use: defaultdict[ServiceKey, set[int]] = defaultdict(set)
    for assignment in snapshot.assignments.values():
        for task in assignment.tasks:
            in_use[task.slot.service_key].add(task.service_revision)
    for key, rollout in snapshot.rollouts.items():
        if rollout.state is not RolloutState.COMPLETED:
            in_use[key].add(rollout.from_revision)
    needed: set[str] = set()
    deployed_unix_s: dict[str, float] = {}
    for key, records in kept.items():
        for record in list_protected_revisions(records, in_use[key]):
            mounts = record.spec.task.container.mounts
            needed.update(record.local_image_names)
            needed.update(mount.source for mount in mounts if mount.kind is MountKind.IMAGE)
        for record in records:
            for name in map(full_name, record.local_image_names):
                deployed_unix_s[name] = max(deployed_unix_s.get(name, 0.0), record.created_unix_s)
    for project in snapshot.tag_pins.keys() & snapshot.projects.keys():
        # The builds for runs and profiles go last. They cannot all stay: names fall out of use.
        for image in (one for one in snapshot.tag_pins[project] if one.reference or one.content):
            name = image.reference or imported_reference(image.tag, image.content)
            for local in (full_name(name), project_image_name(project, name)):
                deployed_unix_s.setdefault(local, image.chosen_unix_s)
    return ImageUse(frozenset(map(full_name, needed)), deployed_unix_s)


def _list_names(image: StoredImage) -> set[str]:
    digits = image.image_id.removeprefix("sha256:")
    return set(map(full_name, (*image.tags, *image.digests, image.image_id, digits, digits[:12])))


def is_own(image: StoredImage) -> bool:
    """Return whether dray has uploaded or copied an image, and nobody has given it another name."""
    in_registries = [name for name in image.digests if registry_of(name) != PROJECT_IMAGE_HOST]
    # containerd's store gives every image a digest, which is its id.
    is_loaded = all(name.endswith(f"@{image.image_id}") for name in in_registries)
    return bool(image.tags) and all(
        is_imported(tag)
        or ((is_sent(tag) or is_copy(tag)) and is_loaded)
        or (registry_of(tag) == PROJECT_IMAGE_HOST and not in_registries)
        for tag in image.tags
    )


def list_registry_references(image: StoredImage) -> tuple[str, ...]:
    """Return the digests and tags that registries must confirm before an image is removed.

    There are none for an image that was built, loaded or given a local name: no pull restores it.
    A tag in a registry's repository may be local too, as `app:before-upgrade` is.
    """
    references = tuple(name for name in image.digests if registry_of(name) != PROJECT_IMAGE_HOST)
    repositories = set(map(repository_of, references))
    tags = [tag for tag in image.tags if registry_of(tag) != PROJECT_IMAGE_HOST]
    tags = [tag for tag in tags if not is_copy(tag)]  # it is only another name of its digest
    is_local = any(is_sent(tag) or repository_of(tag) not in repositories for tag in tags)
    return () if is_local else (*references, *tags)


def map_projects_by_repository(snapshot: Snapshot) -> Mapping[str, str]:
    """Return for each repository in use a project whose login can read it."""
    return {
        repository_of(record.spec.task.container.image.reference): record.project
        for record in snapshot.services.values()
    }
