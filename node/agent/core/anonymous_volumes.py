"""Decides which anonymous volumes a slot needs, and which existing ones it inherits. Pure."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

from dray.cluster.anonymous_volumes import (
    TASK_ID_PREFIX_LENGTH,
    AnonymousVolumeKey,
    make_anonymous_name,
    parse_anonymous_key,
)
from dray.model import ContainerSpec, Mount, MountKind, VolumeSpec, string_map
from dray.node.agent.core.container_request import AttemptSpec
from dray.node.runtime.core.volumes import (
    LABEL_VOLUME_CLUSTER,
    LABEL_VOLUME_FIRST_USED,
    LABEL_VOLUME_KEY,
    LABEL_VOLUME_LAST_USED,
    LABEL_VOLUME_PROJECT,
    read_first_used_unix_s,
    read_last_used_unix_s,
)
from dray.node.runtime.interface import (
    Container,
    ContainerIdentity,
    MountedVolume,
    Volume,
    VolumeRequest,
)

_ENGINE_VOLUME_NAME: Final = re.compile(r"[0-9a-f]{64}")


def list_anonymous_mount_paths(
    spec: ContainerSpec, image_volumes: Iterable[str], files: Iterable[str]
) -> list[str]:
    """Return the paths at which a container has a writable anonymous volume.

    Args:
        files: The paths of its configs and secrets.
    """
    mounted_paths = {
        posixpath.normpath(path) for path in (*files, *(m.target for m in spec.mounts))
    }
    declared = {posixpath.normpath(path) for path in image_volumes if path.startswith("/")}
    spec_paths = {
        posixpath.normpath(mount.target) for mount in spec.mounts if _is_writable_anonymous(mount)
    }
    return sorted(spec_paths | (declared - mounted_paths))


def list_pinned_volumes(work: AttemptSpec) -> dict[str, VolumeSpec]:
    """Return the anonymous volumes that the leader has pinned for a task's slot, by path."""
    slot = work.task.slot
    return {
        key.container_path: volume
        for volume in work.project_parts.volumes
        if (key := parse_anonymous_key(volume.key))
        and (key.service, key.slot) == (slot.service, slot.slot)
    }


def describe_dropped_volume(work: AttemptSpec, targets: Iterable[str]) -> str:
    """Return a warning if a task mounts nothing where its slot has a pinned volume, or ""."""
    mounts, pinned = work.spec_entry.template.container.mounts, list_pinned_volumes(work)
    mounted = {*targets, *(posixpath.normpath(mount.target) for mount in mounts)}
    if not (path := min(pinned.keys() - mounted, default="")):
        return ""
    return (
        f"it runs without its files in {path}, which is no longer a volume; to get them back, "
        f"add `- {path}` to its volumes"
    )


def find_inherited_volume(work: AttemptSpec, target: str, volumes: Iterable[Volume]) -> str:
    """Return the name of the volume that the slot used last at a path; empty: there is none.

    A global service has one task on a node, whatever the number of its slot.
    """
    slot = work.task.slot
    candidates = [
        volume
        for volume in volumes
        if dict(volume.labels).get(LABEL_VOLUME_PROJECT) == slot.project
        and (key := _parse_volume_key(volume)) is not None
        and (key.service, key.container_path) == (slot.service, target)
        and (key.slot == slot.slot or work.spec_entry.is_global)
    ]
    candidates.sort(key=lambda volume: (read_last_used_unix_s(volume), volume.created_unix_s))
    return candidates[-1].name if candidates else ""


def find_filled_unix_s(volume: Volume, *, is_pinned: bool) -> float:
    """Return a time by which Docker had copied an image's files into a volume; 0: unknown.

    A volume without a first use may have been moved or restored if it is pinned, and its files
    would then look like those of an image.
    """
    return read_first_used_unix_s(volume) or (0.0 if is_pinned else read_last_used_unix_s(volume))


def build_anonymous_volume_request(work: AttemptSpec, target: str) -> VolumeRequest:
    """Return the volume to create for a path. A repeated step gets the same name."""
    slot = work.task.slot
    labels = {
        name: value
        for mount in work.spec_entry.template.container.mounts
        if mount.volume is not None and posixpath.normpath(mount.target) == target
        for name, value in mount.volume.labels
    }
    return VolumeRequest(
        make_anonymous_name(slot.project, slot.service, slot.slot, f"{work.task.task_id}{target}"),
        labels=string_map(labels | _build_owner_labels(work.identity, target)),
    )


def substitute_anonymous_volumes(
    mounts: Iterable[Mount], names: Mapping[str, str]
) -> tuple[Mount, ...]:
    """Return the mounts with the volumes in `names`, by path, in place of anonymous ones."""
    unmounted = dict(names)
    result = []
    for mount in mounts:
        name = unmounted.pop(posixpath.normpath(mount.target), "")
        if name and _is_writable_anonymous(mount):
            options = mount.volume and replace(mount.volume, labels=())  # the volume has them
            result.append(replace(mount, source=name, volume=options))
        else:
            result.append(mount)
    return (*result, *(Mount(MountKind.VOLUME, name, target) for target, name in unmounted.items()))


def build_last_used_labels(
    container: Container, mount: MountedVolume, known: Volume | None, work: AttemptSpec | None
) -> dict[str, str] | None:
    """Return the labels that a container's volume should have; None: it is a named volume.

    Args:
        known: That volume, if it has the cluster's label.
        work: The container's attempt; None: unknown.
    """
    assert container.identity is not None, container
    if known is not None and (key := _parse_volume_key(known)) is not None:
        labels = dict(known.labels)
        is_creator = container.identity.task_id.startswith(key.task_id_prefix)
        if is_creator and container.started_unix_s and not read_last_used_unix_s(known):
            labels[LABEL_VOLUME_FIRST_USED] = repr(container.started_unix_s)
    elif mount.is_anonymous or (work is not None and _is_inherited(mount, work)):
        # Docker created it for an earlier release. Its labels are replaced in two steps, so an
        # interruption can remove them after a later container has mounted it by name.
        labels = _build_owner_labels(container.identity, mount.target)
    else:
        return None
    last_unix_s = max(container.started_unix_s, container.finished_unix_s)
    if last_unix_s > (read_last_used_unix_s(known) if known is not None else 0.0):
        labels[LABEL_VOLUME_LAST_USED] = repr(last_unix_s)
    return labels


def _is_inherited(mount: MountedVolume, work: AttemptSpec) -> bool:
    """Return whether a volume has a name from Docker, at a path for which the spec names none."""
    entry = work.spec_entry
    if not entry.service_revision:  # a placeholder's mounts are unknown
        return False
    named_paths = {
        posixpath.normpath(m.target) for m in entry.template.container.mounts if m.source
    }
    return mount.target not in named_paths and bool(_ENGINE_VOLUME_NAME.fullmatch(mount.name))


def _build_owner_labels(identity: ContainerIdentity, target: str) -> dict[str, str]:
    slot = identity.slot
    key = AnonymousVolumeKey(
        slot.service, slot.slot, identity.task_id[:TASK_ID_PREFIX_LENGTH], target
    )
    return {
        LABEL_VOLUME_CLUSTER: identity.cluster_id,
        LABEL_VOLUME_PROJECT: slot.project,
        LABEL_VOLUME_KEY: str(key),
    }


def _parse_volume_key(volume: Volume) -> AnonymousVolumeKey | None:
    return parse_anonymous_key(dict(volume.labels).get(LABEL_VOLUME_KEY, ""))


def _is_writable_anonymous(mount: Mount) -> bool:
    """Return whether a mount is an anonymous volume that can get data; a read-only one cannot."""
    return mount.kind is MountKind.VOLUME and not mount.source and not mount.read_only
