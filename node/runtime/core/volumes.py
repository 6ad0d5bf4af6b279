"""Decides which volumes a task needs, and whether existing ones match their definitions.

A named volume pins its service to a node. An empty volume in place of a missing one would hide the
loss of its data, so only those that the leader lists as `creatable_volumes` are created; all others
must exist. Mounts in the spec name the volume's key in its project; Docker gets the full name.

The engine applies a volume's options only at creation, and afterwards returns the existing volume.
A node that created it before the options changed would keep using different data than all other
nodes.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final

from dray.model import Mount, MountKind, ProjectParts, StringMap, VolumeSpec, keeps_data, string_map
from dray.names import ClusterId
from dray.node.runtime.interface import RefusalKind, Refused, Volume, VolumeRequest
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT

_LABEL_PREFIX: Final = "dray."  # prefix of the labels that identify a volume's owner

LABEL_VOLUME_CLUSTER: Final = "dray.cluster-id"
LABEL_VOLUME_PROJECT: Final = "dray.project"
LABEL_VOLUME_KEY: Final = "dray.volume"
LABEL_VOLUME_ADOPTED: Final = "dray.adopted"  # the project did not create its data
ADOPTED_COPY: Final = "copy"  # its value on a volume that was created with it, and cannot lose it
LABEL_VOLUME_IN_PLACE: Final = "dray.in-place"  # the host's directory that is its data
LABEL_VOLUME_FIRST_USED: Final = "dray.first-used"  # of anonymous volumes; Unix seconds
LABEL_VOLUME_LAST_USED: Final = "dray.last-used"  # of anonymous volumes; Unix seconds

_LABEL_COMPOSE: Final = "com.docker.compose.project"
_LABEL_STACK: Final = "com.docker.stack.namespace"
_NAMED_MOUNT_KINDS: Final = (MountKind.VOLUME, MountKind.CLUSTER)


def needs_recreation(existing: Volume, request: VolumeRequest) -> bool:
    """Return whether a volume is to be recreated: its options have changed, and it has no data."""
    return _have_options_changed(existing, request) and not keeps_data(
        existing.driver, existing.options
    )


def find_volume_conflict(existing: Volume, request: VolumeRequest) -> Refused | None:
    """Return why an existing volume cannot satisfy a request, or None if it can."""
    if existing.driver != request.driver:
        text = f"volume {existing.name} exists with driver {existing.driver}, not {request.driver}"
        return Refused(RefusalKind.NAME_TAKEN, text)
    if not _have_options_changed(existing, request):
        return None
    text = (
        f"volume {existing.name} exists on this node, with data and other options: name "
        f"another volume with `name:`, or remove it with `dray volume rm`"
    )
    return Refused(RefusalKind.NAME_TAKEN, text)


def _have_options_changed(existing: Volume, request: VolumeRequest) -> bool:
    """Return whether a volume was created for the same Compose entry with other options.

    Volumes that users created themselves are left alone. Drivers that share volumes between engines
    do not report their options on every node.
    """
    existing_labels, requested_labels = (
        {label for label in labels if label[0].startswith(_LABEL_PREFIX)}
        for labels in (existing.labels, request.labels)
    )
    has_known_options = existing.driver == "local" or bool(existing.options)
    existing_options, requested_options = (
        (existing.driver, dict(existing.options)),
        (request.driver, dict(request.driver_opts)),
    )
    return (
        bool(existing_labels)
        and existing_labels == requested_labels
        and has_known_options
        and existing_options != requested_options
    )


@dataclass(frozen=True, slots=True)
class VolumePlan:
    """The volumes of a task.

    Attributes:
        mounts: Its mounts, with the full names of volumes.
        to_create: Volumes to create if they are missing.
        required_names: Names of volumes that must exist.
    """

    mounts: tuple[Mount, ...]
    to_create: tuple[VolumeRequest, ...] = ()
    required_names: tuple[str, ...] = ()


def plan_volumes(
    mounts: Iterable[Mount],
    parts: ProjectParts,
    cluster_id: ClusterId,
    anonymous: Iterable[VolumeSpec] = (),
) -> VolumePlan | Refused:
    """Return the volumes of a task; refused if the leader did not send one.

    Args:
        parts: The volumes of its project, with full names and drivers, and which may be created.
        cluster_id: The cluster, for the labels of created volumes.
        anonymous: The task's pinned anonymous volumes, which no mount names.
    """
    specs = {volume.key: volume for volume in parts.volumes}
    creatable = frozenset(parts.creatable_volumes)
    resolved: list[Mount] = []
    to_create: dict[str, VolumeRequest] = {}
    required: dict[str, None] = {}
    needed = list(anonymous)
    for mount in mounts:
        if mount.kind not in _NAMED_MOUNT_KINDS or not mount.source:
            resolved.append(mount)
            continue
        spec = specs.get(mount.source)
        if spec is None:
            return Refused(
                RefusalKind.VOLUME_MISSING,
                f"the leader did not send the volume {mount.source} of project {parts.project}",
            )
        resolved.append(replace(mount, source=spec.name))
        needed.append(spec)
    for spec in needed:
        if spec.name in creatable and not spec.external:
            to_create[spec.name] = build_volume_request(spec, parts.project, cluster_id)
        else:
            required[spec.name] = None
    return VolumePlan(tuple(resolved), tuple(to_create.values()), tuple(required))


def plan_missing_volume(name: str, parts: ProjectParts, node_name: str) -> VolumeRequest | Refused:
    """Return why a task cannot start without a required volume, or the request that creates it."""
    specs = [spec for spec in parts.volumes if spec.name == name]
    if any(spec.is_on_demand for spec in specs):
        return VolumeRequest(name)  # without the project's labels, so `down -v` leaves it
    if any(spec.external for spec in specs):
        text = f"the external volume {name} is not on this node: see `dray volume ls`"
        return Refused(RefusalKind.VOLUME_MISSING, text)
    empty = f"`docker volume create {name}` on {node_name} to start empty"
    command = "`dray volume failover`" if any(spec.copies > 1 for spec in specs) else empty
    return Refused(
        RefusalKind.VOLUME_MISSING,
        f"volume {name} is no longer on this node, and is not created again because "
        f"its data would be missing: restore it, or run {command}",
    )


def build_volume_request(spec: VolumeSpec, project: str, cluster_id: ClusterId) -> VolumeRequest:
    """Return the request that creates a project's volume, with its ownership labels."""
    # Scripts for Swarm find a stack's volumes by this label.
    stack = {} if project == STANDALONE_SERVICES_PROJECT else {_LABEL_STACK: project}
    labels = {
        **stack,
        **dict(spec.labels),
        LABEL_VOLUME_CLUSTER: cluster_id,
        LABEL_VOLUME_PROJECT: project,
        LABEL_VOLUME_KEY: spec.key,
    }
    labels.pop(LABEL_VOLUME_ADOPTED, None)
    labels.pop(LABEL_VOLUME_IN_PLACE, None)
    return VolumeRequest(spec.name, spec.driver or "local", spec.driver_opts, string_map(labels))


def build_in_place_request(name: str, labels: StringMap, path: str) -> VolumeRequest:
    """Return the request that creates a volume whose data is a directory of the host."""
    # Without `rslave`, unmounting the volume would unmount the disks below the directory too.
    options = string_map({"type": "none", "o": "rbind,rslave", "device": path})
    labels = string_map({**dict(labels), LABEL_VOLUME_IN_PLACE: path})
    return VolumeRequest(name, "local", options, labels)


def build_adoption_labels(cluster_id: str, project: str, key: str) -> StringMap:
    """Return the labels that are added to a volume which a project takes over."""
    owner = {LABEL_VOLUME_CLUSTER: cluster_id, LABEL_VOLUME_PROJECT: project}
    return string_map({**owner, LABEL_VOLUME_KEY: key, LABEL_VOLUME_ADOPTED: "true"})


def is_foreign(volume: Volume, project: str, cluster_id: ClusterId) -> bool:
    """Return whether a local volume is from neither the cluster nor an earlier one's project."""
    labels = {(LABEL_VOLUME_CLUSTER, str(cluster_id)), (LABEL_VOLUME_PROJECT, project)}
    # Other drivers do not report a volume's labels on every node.
    return volume.driver == "local" and labels.isdisjoint(volume.labels)


def is_adopted(volume: Volume) -> bool:
    """Return whether a volume's project has taken it over; `dray leave` never deletes it."""
    return LABEL_VOLUME_ADOPTED in dict(volume.labels)


def is_from_compose(volume: Volume) -> bool:
    """Return whether a volume is adopted, and has the label of Compose's project of that name."""
    labels = dict(volume.labels)
    return is_adopted(volume) and labels.get(_LABEL_COMPOSE) == labels.get(LABEL_VOLUME_PROJECT)


def find_in_place_directory(volume: Volume) -> str:
    """Return the host's directory that a local directory's volume uses as it is; empty: none.

    dray never deletes the files of that directory.
    """
    path = dict(volume.labels).get(LABEL_VOLUME_IN_PLACE, "")
    return path if dict(volume.options).get("device") == path else ""


def is_releasable(volume: Volume) -> bool:
    """Return whether a volume is adopted, and has its project's labels only as added ones."""
    return dict(volume.labels).get(LABEL_VOLUME_ADOPTED, ADOPTED_COPY) != ADOPTED_COPY


def read_last_used_unix_s(volume: Volume) -> float:
    """Return when a container with an anonymous volume last started or exited; 0: none has."""
    return _read_time_label(volume, LABEL_VOLUME_LAST_USED)


def read_first_used_unix_s(volume: Volume) -> float:
    """Return when the container started that an anonymous volume was created for; 0: unknown."""
    return _read_time_label(volume, LABEL_VOLUME_FIRST_USED)


def _read_time_label(volume: Volume, label: str) -> float:
    try:
        return float(dict(volume.labels).get(label, 0))
    except ValueError:
        return 0.0


def filter_removable_volumes(
    names: Iterable[str], volumes: Iterable[Volume], project: str, cluster_id: ClusterId
) -> tuple[str, ...]:
    """Return which of the named volumes belong to this project of this cluster, by their labels.

    Args:
        names: Docker names of volumes to remove.
    """
    wanted = frozenset(names)
    owner_labels = {(LABEL_VOLUME_CLUSTER, str(cluster_id)), (LABEL_VOLUME_PROJECT, project)}
    return tuple(
        volume.name
        for volume in volumes
        if volume.name in wanted and owner_labels <= set(volume.labels)
    )
