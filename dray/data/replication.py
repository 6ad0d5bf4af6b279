"""Validates replicated volumes and automatic failover, for the loader and for the API.

An apply may carry only some of a project's services, so the rules that depend on services are
separate: the scheduler checks them against the services that the project has afterwards.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from dray.compose.schema.xdray_keys import COPIES_MAX, X_DRAY_KEY
from dray.data.backups import format_adoption_hint
from dray.data.kinds import DataKind, classify_mount, classify_volume
from dray.model import (
    GLOBAL_KINDS,
    JOB_KINDS,
    MountKind,
    ProjectSpec,
    ServiceSpec,
    VolumeLoss,
    VolumeSpec,
)
from dray.templates.swarm import REPLICA_VOLUME_SUFFIX, has_placeholders
from dray.units import format_duration

DEFAULT_INTERVAL_S: Final = VolumeSpec("", "").replication_interval_s
EVERY_WITHOUT_COPIES: Final = ("needs `copies` above 1", "add `copies: 2`, or remove `every`")
_INTERVAL_MIN_S: Final = 5.0
_INTERVAL_MAX_S: Final = 86_400.0
LOSS_MAX_S: Final = 7 * 86_400.0
DEFAULT_FAILOVER_SILENCE_S: Final = 30.0  # of a node, before a replica takes over and loses writes
_LOSS_MARGIN_S: Final = 15.0  # the writer's lease of 10 s, and 5 s to send a snapshot


class ReplicationProblem(NamedTuple):
    """Why a key is refused; `path` is its Compose path."""

    path: tuple[str, ...]
    message: str
    hint: str


class FailoverGroup(NamedTuple):
    """Replicated volumes that fail over together, because services mount several of them.

    Attributes:
        volumes: The volumes, sorted by key.
        services: The services that mount one of them, including jobs, sorted by name.
    """

    volumes: tuple[VolumeSpec, ...]
    services: tuple[ServiceSpec, ...]


def find_failover_groups(
    volumes: Sequence[VolumeSpec], services: Sequence[ServiceSpec]
) -> Iterator[FailoverGroup]:
    """Yield the groups of a project's replicated volumes; an unmounted one has no services."""
    replicated = {volume.key: volume for volume in volumes if volume.copies > 1}
    if not replicated:
        return
    users: defaultdict[str, list[ServiceSpec]] = defaultdict(list)
    for service in services:
        for key in _list_volume_keys(service):
            users[key].append(service)
    remaining = set(replicated)
    for first in sorted(replicated):
        if first not in remaining:
            continue
        remaining.remove(first)
        keys, members = [first], dict[str, ServiceSpec]()
        for key in keys:  # grows: a breadth-first search
            for service in users[key]:
                if service.name not in members:
                    members[service.name] = service
                    reached = remaining.intersection(_list_volume_keys(service))
                    remaining -= reached
                    keys.extend(reached)
        yield FailoverGroup(
            tuple(replicated[key] for key in sorted(keys)),
            tuple(members[name] for name in sorted(members)),
        )


def _list_volume_keys(service: ServiceSpec) -> list[str]:
    mounts = service.task.container.mounts
    return [mount.source for mount in mounts if mount.kind is MountKind.VOLUME]


def _volume_path(volume: VolumeSpec, key: str) -> tuple[str, ...]:
    return "volumes", volume.key, X_DRAY_KEY, key


def _loss_path(service: ServiceSpec) -> tuple[str, ...]:
    return "services", service.name, X_DRAY_KEY, "volume_loss"


# ---- single volumes and services -----------------------------------------------------------------


def find_value_problems(project: ProjectSpec) -> Iterator[ReplicationProblem]:
    """Yield the problems that a volume or a service has by itself."""
    for volume in project.volumes:
        copies, every = _volume_path(volume, "copies"), _volume_path(volume, "every")
        if not 1 <= volume.copies <= COPIES_MAX:
            yield ReplicationProblem(copies, f"must be from 1 to {COPIES_MAX}", "write 2")
        elif volume.copies > 1 and (obstacle := find_replication_obstacle(volume)):
            yield ReplicationProblem(copies, *obstacle)
        if not _INTERVAL_MIN_S <= volume.replication_interval_s <= _INTERVAL_MAX_S:
            yield ReplicationProblem(every, "must be from 5s to 24h", "write 15s, for example")
        elif volume.copies == 1 and volume.replication_interval_s != DEFAULT_INTERVAL_S:
            yield ReplicationProblem(every, *EVERY_WITHOUT_COPIES)
    for service in project.services:
        if not 0 <= service.dray.volume_loss_max_s <= LOSS_MAX_S:
            message = "must be a duration of at most 168h (7 days)"
            yield ReplicationProblem(_loss_path(service), message, "write 1m, for example")
        elif service.dray.volume_loss_max_s and service.dray.volume_loss is VolumeLoss.ACCEPT:
            message = "is both `accept` and a duration"
            yield ReplicationProblem(_loss_path(service), message, "keep one of them")


def is_sent_continuously(volume: VolumeSpec) -> bool:
    """Return whether a volume's changes are sent as they come: its file does not set `every`."""
    return volume.replication_interval_s == DEFAULT_INTERVAL_S and not volume.has_explicit_interval


def find_least_loss_s(volume: VolumeSpec) -> float:
    """Return the shortest `volume_loss` that the replicas of a volume can meet."""
    return round(volume.replication_interval_s + _LOSS_MARGIN_S, 9)


def find_replication_obstacle(volume: VolumeSpec) -> tuple[str, str] | None:
    """Return the message and hint if a volume cannot have replicas."""
    kind = classify_volume(volume)
    if kind is DataKind.EXTERNAL_VOLUME:
        return (
            "cannot replicate an external volume",
            f"set it in the owner's file, or {format_adoption_hint(volume)}",
        )
    if kind is DataKind.PLUGIN_VOLUME:
        message = f"cannot replicate a volume of the driver {volume.driver[:100]}"
        return message, "remove `driver`, or use the storage system's own replication"
    if volume.driver_opts:
        return "cannot replicate a volume with driver_opts", "remove `driver_opts` or `copies`"
    if volume.name.endswith(REPLICA_VOLUME_SUFFIX):
        message = "cannot replicate a volume of which each task has its own"
        return message, "remove `max_replicas_per_node` from its service, or remove `copies`"
    if has_placeholders(volume.name):
        return "cannot replicate a volume whose name has placeholders", "use a fixed name"
    return None


# ---- groups --------------------------------------------------------------------------------------


def find_replication_problems(
    volumes: Sequence[VolumeSpec],
    services: Sequence[ServiceSpec],
    may_be_copied: Callable[[str], bool] = lambda _: False,
) -> Iterator[ReplicationProblem]:
    """Yield the conflicts between replicated volumes and the services of a project.

    Args:
        volumes: All volumes of the project.
        may_be_copied: Whether `dray up` may yet replace the mount of a path by a copy.
    """
    by_key = {volume.key: volume for volume in volumes}
    grouped: set[str] = set()
    for group in find_failover_groups(volumes, services):
        grouped.update(service.name for service in group.services)
        yield from _check_global_services(group, by_key)
        stating = [service for service in group.services if service.dray.volume_loss_max_s]
        if stating:
            yield from _check_durations(group, stating)
            yield from _check_writers(group, stating[0])
            yield from _check_pins(group, stating[0], by_key, may_be_copied)
    for service in services:
        if service.dray.volume_loss_max_s and service.name not in grouped:
            yield ReplicationProblem(
                _loss_path(service),
                f"is a duration, but {service.name} mounts no replicated volume",
                "add `x-dray: {copies: 2}` to its volume, or remove `volume_loss`",
            )


def _check_global_services(
    group: FailoverGroup, volumes: Mapping[str, VolumeSpec]
) -> Iterator[ReplicationProblem]:
    for service in group.services:
        if service.mode.kind not in GLOBAL_KINDS:
            continue
        for key in dict.fromkeys(_list_volume_keys(service)):
            if key in volumes and volumes[key].copies > 1:
                yield ReplicationProblem(
                    _volume_path(volumes[key], "copies"),
                    f"cannot replicate a volume that the global service {service.name} mounts",
                    "each node has its own volume; change deploy.mode, or remove `copies`",
                )


def _check_durations(
    group: FailoverGroup, stating: Sequence[ServiceSpec]
) -> Iterator[ReplicationProblem]:
    slowest = max(group.volumes, key=lambda volume: volume.replication_interval_s)
    if not _INTERVAL_MIN_S <= slowest.replication_interval_s <= _INTERVAL_MAX_S:
        return  # reported as the volume's problem
    least_s = find_least_loss_s(slowest)
    for service in stating:
        if service.dray.volume_loss_max_s < least_s:
            yield ReplicationProblem(
                _loss_path(service),
                f"must be at least {format_duration(least_s)}: volume {slowest.key} is replicated "
                f"every {format_duration(slowest.replication_interval_s)}, and the transfer and "
                f"the lease add {format_duration(_LOSS_MARGIN_S)}",
                f"write {format_duration(least_s)} or more, or lower `every`",
            )


def _check_writers(group: FailoverGroup, stating: ServiceSpec) -> Iterator[ReplicationProblem]:
    """Yield the long-running services that would lose writes without having accepted it."""
    keys = {volume.key for volume in group.volumes}
    for service in group.services:
        if service.dray.volume_loss_max_s or service.mode.kind in JOB_KINDS:
            continue
        for mount in service.task.container.mounts:
            if mount.kind is MountKind.VOLUME and mount.source in keys and not mount.read_only:
                yield ReplicationProblem(
                    _loss_path(stating),
                    f"needs a duration on {service.name} too, which writes to volume "
                    f"{mount.source} and would fail over with {stating.name}",
                    f"set x-dray.volume_loss on {service.name} and deploy both, or mount the "
                    "volume read-only there",
                )
                break


def _check_pins(
    group: FailoverGroup,
    stating: ServiceSpec,
    volumes: Mapping[str, VolumeSpec],
    may_be_copied: Callable[[str], bool],
) -> Iterator[ReplicationProblem]:
    """Yield the mounts that keep a service of the group, and so the group, on its node."""
    for service in group.services:
        for mount in service.task.container.mounts:
            if classify_mount(mount) is DataKind.HOST_PATH:
                if may_be_copied(mount.source):
                    continue
                data = f"the host path {mount.source[:200]}"
                hint = "use a named volume with `copies` or a config, or remove `volume_loss`"
            elif mount.kind is MountKind.VOLUME and _is_single_copy(volumes.get(mount.source)):
                data = f"volume {mount.source}, which has no replicas"
                hint = f"add `x-dray: {{copies: 2}}` to {mount.source}, or remove `volume_loss`"
                if find_replication_obstacle(volumes[mount.source]):
                    hint = "remove that mount, or `volume_loss`"
            else:
                continue
            who = "it" if service is stating else f"it shares volumes with {service.name}, which"
            message = f"cannot start {stating.name} on another node: {who} mounts {data}"
            yield ReplicationProblem(_loss_path(stating), message, hint)


def _is_single_copy(volume: VolumeSpec | None) -> bool:
    return volume is not None and volume.copies <= 1 and classify_volume(volume).pins_service
