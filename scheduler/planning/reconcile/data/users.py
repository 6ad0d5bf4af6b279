"""Indexes which services and tasks mount a volume or a bind mount's path.

Mounts are compared by Docker's name, so it does not matter which Compose key or project they use
for it. A service counts with its newest revision, a task with its own.

The indexes take linear time to build, and are kept while their part of the store is unchanged.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Final, TypeAlias

from dray.data.kinds import DataKind, classify_mount
from dray.model import (
    GLOBAL_KINDS,
    Mount,
    MountKind,
    ServiceKey,
    ServiceRecord,
    TaskAssignment,
    VolumeSpec,
)
from dray.names import NodeId
from dray.scheduler.planning.reconcile.data.anonymous_volumes import (
    index_anonymous_volumes,
    list_anonymous_volumes,
    list_project_volumes,
)
from dray.scheduler.planning.reconcile.data.volumes import volume_name_for_slot
from dray.scheduler.store.core.releases import list_earlier_volumes
from dray.scheduler.store.core.snapshot import IndexKey, Snapshot, VolumeKey
from dray.templates.swarm import ValueScope, could_expand_to, has_placeholders, value_scope

_SLOT_SUFFIX: Final = re.compile(r"//([0-9]+)$")
_SLOT_DIGITS_MAX: Final = 6
_MOUNT_INDEXES_MAX: Final = 3  # a write compares two snapshots, while the leader reads a third
_VolumesByKey: TypeAlias = dict[str, VolumeSpec]


@dataclass(frozen=True, slots=True)
class DataMount:
    """A named volume or a bind mount of one revision of a service.

    Attributes:
        name: Docker's name of the volume, or the path; placeholders are not expanded.
        volume: Its declaration; None: it is a bind mount, or no longer declared.
        owner_slot: The replica whose anonymous volume it is; 0: it is no anonymous volume.
    """

    record: ServiceRecord
    mount: Mount
    name: str
    volume: VolumeSpec | None = None
    owner_slot: int = 0

    @property
    def service(self) -> ServiceKey:
        """The service."""
        return ServiceKey(self.record.project, self.record.spec.name)

    @property
    def scope(self) -> ValueScope:
        """Which of the service's tasks have the same name for it."""
        if self.owner_slot:
            return ValueScope.SLOT
        spec = self.record.spec
        scope = value_scope(self.name) if spec.task.container.placeholders else ValueScope.SERVICE
        is_per_node = scope is ValueScope.SLOT and spec.mode.kind in GLOBAL_KINDS
        return ValueScope.TASK if is_per_node else scope

    @property
    def is_written(self) -> bool:
        """Whether the service may keep data there that a later task of some service will find."""
        is_system_path = classify_mount(self.mount) is DataKind.SYSTEM_PATH
        return not (self.mount.read_only or is_system_path) and self.scope is not ValueScope.TASK

    def expand(self, slot: int) -> str:
        """Return the name that the tasks of a slot have for it, unless its scope is the task."""
        return volume_name_for_slot(self.name, self.service, self.record.spec, slot)

    def is_named(self, name: str, slots: Iterable[int]) -> bool:
        """Return whether a task in one of these slots may have this name for it."""
        if self.owner_slot:
            return self.name == name and self.owner_slot in slots
        if not has_placeholders(self.name):
            return self.name == name
        return could_expand_to(self.name, name) and (
            self.scope is ValueScope.TASK or any(self.expand(slot) == name for slot in slots)
        )


def strip_slot_suffix(name: str) -> str:
    """Return a pin's name without the slot that marks one replica's directory."""
    return _SLOT_SUFFIX.sub("", name)


def list_data_mounts(snapshot: Snapshot, record: ServiceRecord) -> list[DataMount]:
    """Return the named volumes and bind mounts of a revision.

    A revision has only the keys of its volumes. If the last apply has removed such a key or changed
    its name, an older revision gets the earlier name too: its containers may still have that.
    """
    mounts = [mount for mount in record.spec.task.container.mounts if mount.source]
    if not mounts:
        return []
    current, earlier = _get_mount_index(snapshot).get_volumes(record.project)
    newest = snapshot.services.get(ServiceKey(record.project, record.spec.name))
    is_newest = newest is not None and newest.revision == record.revision
    tables = (current,) if is_newest else (current, earlier)
    result = []
    for mount in mounts:
        if mount.kind is MountKind.BIND:
            result.append(DataMount(record, mount, mount.source))
        elif mount.kind is MountKind.VOLUME:
            declared = (table[mount.source] for table in tables if mount.source in table)
            volumes = {volume.name: volume for volume in declared}
            result += [DataMount(record, mount, *item) for item in volumes.items()] or [
                DataMount(record, mount, f"{record.project}_{mount.source}")
            ]
    return result


def list_all_data_mounts(snapshot: Snapshot, record: ServiceRecord) -> list[DataMount]:
    """Return `list_data_mounts`, and the pinned anonymous volumes of the revision's replicas."""
    mounts = list_data_mounts(snapshot, record)
    for volume in list_anonymous_volumes(snapshot, record.project, record.spec):
        declared, _ = _get_mount_index(snapshot).get_volumes(record.project)
        spec = declared.get(volume.mount.source)
        mounts.append(DataMount(record, volume.mount, volume.key.volume, spec, volume.slot))
    return mounts


def list_services(snapshot: Snapshot, key: VolumeKey) -> frozenset[ServiceKey]:
    """Return the services whose newest revision mounts a volume: also stopped ones, and runs."""
    name = strip_slot_suffix(key.volume)
    return frozenset(
        mount.service
        for mount in _get_mount_index(snapshot).newest.find(name)
        if _is_same_data(snapshot, mount, key) and mount.is_named(name, _guess_slots(mount, name))
    )


def list_mounts(snapshot: Snapshot, key: VolumeKey) -> list[DataMount]:
    """Return the mounts of all kept revisions that may be a volume; `is_named` tells for a slot."""
    index, name = _get_mount_index(snapshot), strip_slot_suffix(key.volume)
    mounts = (*index.newest.find(name), *index.older.find(name))
    return [mount for mount in mounts if _is_same_data(snapshot, mount, key)]


def list_project_tasks(snapshot: Snapshot, project: str) -> Sequence[tuple[NodeId, TaskAssignment]]:
    """Return the assigned tasks of a project with their nodes, also those that stop."""
    return _group_tasks(IndexKey(snapshot, (snapshot.assignments,))).get(project, ())


def list_tasks(
    snapshot: Snapshot, key: VolumeKey, node_id: NodeId | None = None
) -> list[tuple[NodeId, TaskAssignment]]:
    """Return the assigned tasks that mount a volume, on one node or on all.

    That includes stopping tasks, and those of services that were removed. A task whose revision is
    gone counts for every volume of its project, and for those that its service mounts now.
    """
    name = strip_slot_suffix(key.volume)
    mounts: defaultdict[tuple[ServiceKey, int], list[DataMount]] = defaultdict(list)
    for mount in list_mounts(snapshot, key):
        mounts[mount.service, mount.record.revision].append(mount)
    services = {service for service, _ in mounts}
    projects = {key.project, *(service.project for service in services)}
    if node_id is None:
        by_project = _group_tasks(IndexKey(snapshot, (snapshot.assignments,)))
        tasks = [item for project in sorted(projects) for item in by_project.get(project, ())]
    else:
        assignment = snapshot.assignments.get(node_id)
        assigned = assignment.tasks if assignment else ()
        tasks = [(node_id, task) for task in assigned if task.slot.project in projects]
    pin, owner = snapshot.volume_pins.get(key), _find_directory_slot(snapshot, key)

    def is_user(node: NodeId, task: TaskAssignment) -> bool:
        service, slot = task.slot.service_key, task.slot.slot
        # Replicas on one node see the same directory, whichever of them it is pinned for.
        if owner and slot != owner and (pin is None or pin.node_id != node):
            return False
        if snapshot.service_revision(service, task.service_revision) is None:
            return service.project == key.project or service in services
        candidates = mounts.get((service, task.service_revision), ())
        return any(mount.is_named(name, (slot,)) for mount in candidates)

    return [item for item in tasks if is_user(*item)]


def find_owner_slots(snapshot: Snapshot, key: VolumeKey) -> frozenset[int]:
    """Return the slots whose own data a volume is; empty: it is shared, or that is unknown."""
    if owner := _find_directory_slot(snapshot, key):
        return frozenset({owner})
    owners: set[int] = set()
    for mount in _get_mount_index(snapshot).newest.find(key.volume):
        slots = {n for n in _guess_slots(mount, key.volume) if mount.is_named(key.volume, (n,))}
        if slots and _is_same_data(snapshot, mount, key):
            if mount.scope is not ValueScope.SLOT:
                return frozenset()
            owners |= slots
    return frozenset(owners)


def _guess_slots(mount: DataMount, name: str) -> Iterator[int]:
    """Yield the slots that may have a name; its numbers stand for replicas that are gone."""
    yield mount.owner_slot or 1
    if mount.scope is ValueScope.SLOT:
        for digits in re.findall(rf"(?=([0-9]{{1,{_SLOT_DIGITS_MAX}}}))", name):
            yield from (int(digits[:end]) for end in range(1, len(digits) + 1))
        yield from range(2, mount.record.spec.mode.replicas + 1)


def _is_same_data(snapshot: Snapshot, mount: DataMount, key: VolumeKey) -> bool:
    """Return whether a mount with a volume's name has its data, and not that of another node."""
    if mount.record.project == key.project or (mount.volume and mount.volume.external):
        return True
    pin = snapshot.volume_pins.get(key)
    other = snapshot.volume_pins.get(VolumeKey(mount.record.project, key.volume))
    if pin is None or other is None:
        return mount.mount.kind is MountKind.VOLUME
    return pin.node_id == other.node_id or (bool(pin.export) and pin.export == other.export)


class _MountsByName:
    """The data mounts of some revisions."""

    def __init__(self, snapshot: Snapshot, records: Iterable[ServiceRecord]) -> None:
        self._by_prefix: defaultdict[str, list[DataMount]] = defaultdict(list)
        self._by_name: defaultdict[str, list[DataMount]] = defaultdict(list)
        for record in records:
            for mount in list_all_data_mounts(snapshot, record):
                prefix, is_template, _ = mount.name.partition("{{")
                (self._by_prefix if is_template else self._by_name)[prefix].append(mount)

    def find(self, name: str) -> list[DataMount]:
        """Return the mounts with a name, and those with a template that begins like it."""
        ends = range(len(name) + 1) if self._by_prefix else ()
        templated = (mount for end in ends for mount in self._by_prefix.get(name[:end], ()))
        return [*self._by_name.get(name, ()), *templated]


class _MountIndex:
    """The mounts of services and of their older revisions; each is indexed when needed."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._volumes: dict[str, tuple[_VolumesByKey, _VolumesByKey]] = {}

    def get_volumes(self, name: str) -> tuple[_VolumesByKey, _VolumesByKey]:
        """Return a project's volumes, and the earlier form of those that its last apply changed."""
        if name not in self._volumes:
            current = list_project_volumes(self._snapshot, name)
            earlier = reversed(list_earlier_volumes(self._snapshot, name))
            self._volumes[name] = ({v.key: v for v in current}, {v.key: v for v in earlier})
        return self._volumes[name]

    @cached_property
    def newest(self) -> _MountsByName:
        return _MountsByName(self._snapshot, self._snapshot.services.values())

    @cached_property
    def older(self) -> _MountsByName:
        return _MountsByName(self._snapshot, self._snapshot.revisions.values())


def _get_mount_index(snapshot: Snapshot) -> _MountIndex:
    anonymous = index_anonymous_volumes(snapshot)
    parts = (snapshot.services, snapshot.revisions, snapshot.projects, anonymous)
    return _index_mounts(IndexKey(snapshot, parts))


@lru_cache(maxsize=_MOUNT_INDEXES_MAX)
def _index_mounts(identity: IndexKey) -> _MountIndex:
    return _MountIndex(identity.snapshot)


@lru_cache(maxsize=1)
def _group_tasks(identity: IndexKey) -> dict[str, list[tuple[NodeId, TaskAssignment]]]:
    by_project = defaultdict(list)
    for node_id, assignment in identity.snapshot.assignments.items():
        for task in assignment.tasks:
            by_project[task.slot.project].append((node_id, task))
    return by_project


@lru_cache(maxsize=1)
def _list_per_replica_paths(identity: IndexKey) -> frozenset[VolumeKey]:
    return frozenset(
        VolumeKey(key.project, path)
        for key in identity.snapshot.volume_pins
        if (path := strip_slot_suffix(key.volume)) != key.volume
    )


def _find_directory_slot(snapshot: Snapshot, key: VolumeKey) -> int:
    """Return the replica that has a directory to itself; 0: it is no such directory."""
    if not key.volume.startswith("/"):
        return 0
    if suffix := _SLOT_SUFFIX.search(key.volume):
        return int(suffix[1])
    # The first replica's directory has no suffix.
    return int(key in _list_per_replica_paths(IndexKey(snapshot, (snapshot.volume_pins,))))
