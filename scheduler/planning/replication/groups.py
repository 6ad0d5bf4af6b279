"""Finds the replicated volumes that must stay on one node because services share them."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from dray.cluster.replication import ReplicaVolume
from dray.data.kinds import DataKind, classify_mount, classify_volume
from dray.data.replication import is_sent_continuously
from dray.model import (
    JOB_KINDS,
    MountKind,
    ServiceKey,
    ServiceSpec,
    TaskAssignment,
    VolumeLoss,
    VolumeSpec,
)
from dray.names import NodeId
from dray.scheduler.planning.reconcile.data.anonymous_volumes import (
    list_project_volumes,
    list_service_mounts,
)
from dray.scheduler.planning.reconcile.data.project_groups import get_project_group
from dray.scheduler.planning.reconcile.data.protection import (
    explain_no_default_loss,
    resolve_defaults,
    with_default_copies,
)
from dray.scheduler.planning.reconcile.data.users import list_tasks
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.scheduler.store.core.volume_records import VolumeReplication


def lineage_of(pin: VolumePin) -> str:
    """Return what tells a pin's current copy from every earlier and later one."""
    promotions = pin.replication.promotions if pin.replication else ()
    origin = promotions[-1].snapshot_id if promotions else round(pin.since_unix_s * 1000)
    return f"{pin.generation}-{origin}"


@dataclass(frozen=True, slots=True)
class GroupVolume:
    """A volume that is replicated, is about to be, or was until now.

    Attributes:
        spec: With the cluster's default for `copies`.
        has_default_copies: Its file has no `copies` above 1.
    """

    spec: VolumeSpec
    pin: VolumePin
    has_default_copies: bool = False

    @property
    def key(self) -> VolumeKey:
        """Return the key of its pin."""
        return VolumeKey(self.pin.project, self.pin.volume)

    @property
    def display_name(self) -> str:
        """Return its name in commands and messages."""
        return f"{self.pin.project}/{self.spec.key}"

    @property
    def state(self) -> VolumeReplication:
        """Return its stored replication state."""
        return self.pin.replication or VolumeReplication()

    @property
    def needs_conversion(self) -> bool:
        """Return whether it must move into its node's pool, or out of it."""
        return self.state.is_pooled != (self.spec.copies > 1)

    @property
    def for_node(self) -> ReplicaVolume:
        """Return it as commands for nodes name it."""
        return ReplicaVolume(self.pin.project, self.spec, lineage_of(self.pin))

    def with_state(self, state: VolumeReplication) -> GroupVolume:
        """Return it with another replication state."""
        if state == self.state:
            return self
        return replace(self, pin=replace(self.pin, replication=state))


@dataclass(frozen=True, slots=True)
class VolumeGroup:
    """Volumes that are snapshotted at one instant, and change their node together.

    Attributes:
        volumes: Sorted by key; at least one. All are on one node.
        services: The newest specs of the services and jobs that mount any of them.
        other_data: What else these keep on the node, without a replica.
        loss_max_s: The loss that all writing services accept; 0: no automatic failover.
    """

    volumes: tuple[GroupVolume, ...]
    services: Mapping[ServiceKey, ServiceSpec]
    other_data: tuple[str, ...] = ()
    loss_max_s: float = 0.0

    @property
    def key(self) -> VolumeKey:
        """Return the key of its first volume, which stands for it."""
        return self.volumes[0].key

    @property
    def keys(self) -> list[VolumeKey]:
        """Return the keys of all its volumes."""
        return [volume.key for volume in self.volumes]

    @property
    def node_id(self) -> NodeId:
        """Return the node with the current copies."""
        return self.volumes[0].pin.node_id

    @property
    def display_name(self) -> str:
        """Return its volumes for a message."""
        return ", ".join(volume.display_name for volume in self.volumes)

    @property
    def running_services(self) -> dict[ServiceKey, ServiceSpec]:
        """Return its services without the jobs and the stopped ones."""
        return {
            key: spec
            for key, spec in self.services.items()
            if spec.mode.replicas and spec.mode.kind not in JOB_KINDS
        }

    @property
    def replicated(self) -> tuple[GroupVolume, ...]:
        """Return the volumes whose snapshots can be sent."""
        return tuple(v for v in self.volumes if v.state.is_pooled and not v.needs_conversion)

    @property
    def unreplicated_data(self) -> tuple[str, ...]:
        """Return the data that keeps its services from running on any other node."""
        converting = (volume.display_name for volume in self.volumes if volume.needs_conversion)
        return (*converting, *self.other_data)

    @property
    def needs_conversion(self) -> bool:
        """Whether one of its volumes must move into its node's pool, or out of it."""
        return any(volume.needs_conversion for volume in self.volumes)

    @property
    def is_held(self) -> bool:
        """Whether an operation has the volumes to itself, so that no other round may start."""
        return any(volume.pin.is_held for volume in self.volumes)

    @property
    def holders(self) -> tuple[NodeId, ...]:
        """Return the nodes that receive its snapshots."""
        return tuple(dict.fromkeys(h for volume in self.volumes for h in volume.state.holders))

    @property
    def copies(self) -> int:
        """Return how many nodes should have its data, including its own."""
        return max(volume.spec.copies for volume in self.volumes)

    @property
    def is_continuous(self) -> bool:
        """Return whether its changes are sent as they come."""
        return any(is_sent_continuously(volume.spec) for volume in self.replicated)

    @property
    def interval_s(self) -> float:
        """Return the longest time between two snapshots for one holder."""
        return min(v.spec.replication_interval_s for v in self.replicated or self.volumes)


@dataclass(frozen=True, slots=True)
class _Mounts:
    """The local data of one service."""

    replicated: frozenset[VolumeKey]
    other: frozenset[str]
    is_writer: bool


def list_groups(snapshot: Snapshot, *, is_preview: bool = False) -> list[VolumeGroup]:
    """Return the groups of all volumes that have data, and are or should be in a pool.

    With `is_preview`, the default `volume_loss` also counts for volumes that await conversion.
    """
    volumes = {volume.key: volume for volume in _list_volumes(snapshot)}
    if not volumes:
        return []
    keys_by_name = {key.volume: key for key in volumes}
    declared = {name: list_project_volumes(snapshot, name) for name in snapshot.projects}
    specs = {
        name: {spec.key: spec for spec in own}
        for name, own in declared.items()
        if any(spec.name in keys_by_name for spec in own)
    }
    mounts = {
        key: _read_mounts(snapshot, key, record.spec, specs[key.project], keys_by_name)
        for key, record in snapshot.services.items()
        if key.project in specs
    }
    users: defaultdict[VolumeKey, list[ServiceKey]] = defaultdict(list)
    for service, mounted in mounts.items():
        for key in mounted.replicated:
            users[key].append(service)
    groups = []
    ungrouped = set(volumes)
    for first in sorted(volumes):
        if first not in ungrouped:
            continue
        ungrouped.remove(first)
        members, services = [first], set()
        for member in members:  # it grows
            services.update(users[member])
            shared = {key for user in users[member] for key in mounts[user].replicated} & ungrouped
            same_node = {k for k in shared if volumes[k].pin.node_id == volumes[first].pin.node_id}
            ungrouped -= same_node
            members += same_node
        group_volumes = tuple(volumes[key] for key in sorted(members))
        group_mounts = {service: mounts[service] for service in services}
        groups.append(_build_group(snapshot, group_volumes, group_mounts, is_preview=is_preview))
    return groups


def _list_volumes(snapshot: Snapshot) -> Iterator[GroupVolume]:
    """Yield the volumes to manage; one that the file no longer declares keeps its replicas."""
    for name in snapshot.projects:
        for spec in list_project_volumes(snapshot, name):
            pin = None if spec.external else snapshot.volume_pins.get(VolumeKey(name, spec.name))
            if pin is not None and pin.is_made and not pin.is_removed:
                volume = GroupVolume(
                    with_default_copies(snapshot, name, spec), pin, spec.copies == 1
                )
                if volume.spec.copies > 1 or volume.state.is_pooled:
                    yield volume


def _read_mounts(
    snapshot: Snapshot,
    service: ServiceKey,
    spec: ServiceSpec,
    declared: Mapping[str, VolumeSpec],
    keys_by_name: Mapping[str, VolumeKey],
) -> _Mounts:
    replicated, other, is_writer = set(), set(), False
    for mount in list_service_mounts(snapshot, service.project, spec):
        if classify_mount(mount) is DataKind.HOST_PATH:
            pin = snapshot.volume_pins.get(VolumeKey(service.project, mount.source))
            if pin is None or not pin.export:
                other.add(mount.source)
        elif mount.kind is MountKind.VOLUME and mount.source:
            volume = declared.get(mount.source)
            if volume is not None and volume.name in keys_by_name:
                replicated.add(keys_by_name[volume.name])
                is_writer |= not mount.read_only
            elif (
                volume is None
                or not classify_volume(volume).is_remote
                or VolumeKey(service.project, volume.name) in snapshot.volume_pins
            ):
                other.add(f"{service.project}/{mount.source}")
    return _Mounts(frozenset(replicated), frozenset(other), is_writer)


def _build_group(
    snapshot: Snapshot,
    volumes: tuple[GroupVolume, ...],
    mounts: Mapping[ServiceKey, _Mounts],
    *,
    is_preview: bool,
) -> VolumeGroup:
    services = {key: snapshot.services[key].spec for key in sorted(mounts)}
    members = {volume.key for volume in volumes}
    other = {name for mounted in mounts.values() for name in mounted.other}
    other |= {key.volume for mounted in mounts.values() for key in mounted.replicated - members}
    project, specs = volumes[0].pin.project, [volume.spec for volume in volumes]
    default_s = resolve_defaults(snapshot, project).volume_loss_max_s or 0.0
    if default_s and (
        not all(v.spec.copies > 1 and (v.state.is_pooled or is_preview) for v in volumes)
        or explain_no_default_loss(snapshot, project, specs, services, other)
    ):
        default_s = 0.0
    limits = [
        math.inf
        if spec.dray.volume_loss is VolumeLoss.ACCEPT
        else spec.dray.volume_loss_max_s or default_s
        for key, spec in services.items()
        if spec.dray.volume_loss_max_s
        or (mounts[key].is_writer and spec.mode.kind not in JOB_KINDS)
    ]
    return VolumeGroup(volumes, services, tuple(sorted(other)), min(limits, default=default_s))


def list_group_tasks(snapshot: Snapshot, group: VolumeGroup) -> list[TaskAssignment]:
    """Return the tasks on the group's node that mount its volumes, also those that stop."""
    tasks = {
        task.task_id: task
        for volume in group.volumes
        for _, task in list_tasks(snapshot, volume.key, group.node_id)
    }
    return sorted(tasks.values(), key=lambda task: (task.slot, task.task_id))


def list_companions(snapshot: Snapshot, group: VolumeGroup) -> dict[ServiceKey, ServiceSpec]:
    """Return the other members of the project's group, which should move with these volumes."""
    project = get_project_group(snapshot, group.key.project)
    if project is None or group.services.keys().isdisjoint((*project.specs, *project.anchors)):
        return {}
    return {key: spec for key, spec in project.specs.items() if key not in group.services}
