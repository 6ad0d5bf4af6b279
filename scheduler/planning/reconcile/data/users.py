"""Indexes which services and tasks mount a volume or a bind mount's path.

Mounts are compared by Docker's name, so it does not matter which Compose key or project they use
for it. A service counts with its newest revision, a task with its own.

The indexes take linear time to build, and are kept for the last few snapshots.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Final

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
from dray.scheduler.planning.reconcile.data.volumes import volume_name_for_slot
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.templates.swarm import ValueScope, could_expand_to, has_placeholders, value_scope

__all__ = [
    "DataMount",
    "find_owner_slots",
    "list_data_mounts",
    "list_services",
    "list_tasks",
    "strip_slot_suffix",
]

_SLOT_SUFFIX: Final = re.compile(r"//([0-9]+)$")
_SLOT_DIGITS_MAX: Final = 6
_INDEXES_MAX: Final = 4  # a write compares two snapshots, while the leader reads a third


@dataclass(frozen=True, slots=True)
class DataMount:
    """A named volume or a bind mount of one revision of a service.

    Attributes:
        record: The revision.
        mount: The mount.
        name: Docker's name of the volume, or the path; placeholders are not expanded.
        volume: Its declaration; None: it is a bind mount, or no longer declared.
    """

    record: ServiceRecord
    mount: Mount
    name: str
    volume: VolumeSpec | None = None

    @property
    def service(self) -> ServiceKey:
        """The service."""
        return ServiceKey(self.record.project, self.record.spec.name)

    @property
    def scope(self) -> ValueScope:
        """Which of the service's tasks have the same name for it."""
        spec = self.record.spec
        scope = value_scope(self.name) if spec.task.container.placeholders else ValueScope.SERVICE
        is_per_node = scope is ValueScope.SLOT and spec.mode.kind in GLOBAL_KINDS
        return ValueScope.TASK if is_per_node else scope

    def expand(self, slot: int) -> str:
        """Return the name that the tasks of a slot have for it, unless its scope is the task."""
        return volume_name_for_slot(self.name, self.service, self.record.spec, slot)

    def is_named(self, name: str, slots: Iterable[int]) -> bool:
        """Return whether a task in one of these slots may have this name for it."""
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
    project = snapshot.projects.get(record.project)
    declared = project.spec.volumes if project else ()
    newest = snapshot.services.get(ServiceKey(record.project, record.spec.name))
    if project and project.undo and (newest is None or newest.revision != record.revision):
        declared += project.undo.parts.volumes
    result = []
    for mount in mounts:
        if mount.kind is MountKind.BIND:
            result.append(DataMount(record, mount, mount.source))
        elif mount.kind is MountKind.VOLUME:
            volumes = {volume.name: volume for volume in declared if volume.key == mount.source}
            result += [DataMount(record, mount, *item) for item in volumes.items()] or [
                DataMount(record, mount, f"{record.project}_{mount.source}")
            ]
    return result


def list_services(snapshot: Snapshot, key: VolumeKey) -> frozenset[ServiceKey]:
    """Return the services whose newest revision mounts a volume: also stopped ones, and runs."""
    name = strip_slot_suffix(key.volume)
    return frozenset(
        mount.service
        for mount in _get_index(_Identity(snapshot)).newest.find(name)
        if _is_same_data(snapshot, mount, key) and mount.is_named(name, _guess_slots(mount, name))
    )


def list_tasks(
    snapshot: Snapshot, key: VolumeKey, node_id: NodeId | None = None
) -> list[tuple[NodeId, TaskAssignment]]:
    """Return the assigned tasks that mount a volume, on one node or on all.

    That includes stopping tasks, and those of services that were removed. A task whose revision is
    gone counts for every volume of its project, and for those that its service mounts now.
    """
    index, name = _get_index(_Identity(snapshot)), strip_slot_suffix(key.volume)
    mounts: defaultdict[tuple[ServiceKey, int], list[DataMount]] = defaultdict(list)
    for mount in (*index.newest.find(name), *index.older.find(name)):
        if _is_same_data(snapshot, mount, key):
            mounts[mount.service, mount.record.revision].append(mount)
    services = {service for service, _ in mounts}
    projects = {key.project, *(service.project for service in services)}
    if node_id is None:
        tasks = [item for project in sorted(projects) for item in index.tasks.get(project, ())]
    else:
        assignment = snapshot.assignments.get(node_id)
        assigned = assignment.tasks if assignment else ()
        tasks = [(node_id, task) for task in assigned if task.slot.project in projects]
    pin, owner = snapshot.volume_pins.get(key), index.find_directory_slot(key)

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
    index = _get_index(_Identity(snapshot))
    if owner := index.find_directory_slot(key):
        return frozenset({owner})
    owners: set[int] = set()
    for mount in index.newest.find(key.volume):
        slots = {n for n in _guess_slots(mount, key.volume) if mount.is_named(key.volume, (n,))}
        if slots and _is_same_data(snapshot, mount, key):
            if mount.scope is not ValueScope.SLOT:
                return frozenset()
            owners |= slots
    return frozenset(owners)


def _guess_slots(mount: DataMount, name: str) -> Iterator[int]:
    """Yield the slots that may have a name; its numbers stand for replicas that are gone."""
    yield 1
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
            for mount in list_data_mounts(snapshot, record):
                prefix, is_template, _ = mount.name.partition("{{")
                (self._by_prefix if is_template else self._by_name)[prefix].append(mount)

    def find(self, name: str) -> list[DataMount]:
        """Return the mounts with a name, and those with a template that begins like it."""
        ends = range(len(name) + 1) if self._by_prefix else ()
        templated = (mount for end in ends for mount in self._by_prefix.get(name[:end], ()))
        return [*self._by_name.get(name, ()), *templated]


class _Index:
    """The look-up tables of one snapshot; each is built when it is first needed."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot

    @cached_property
    def newest(self) -> _MountsByName:
        return _MountsByName(self._snapshot, self._snapshot.services.values())

    @cached_property
    def older(self) -> _MountsByName:
        return _MountsByName(self._snapshot, self._snapshot.revisions.values())

    @cached_property
    def tasks(self) -> dict[str, list[tuple[NodeId, TaskAssignment]]]:
        by_project = defaultdict(list)
        for node_id, assignment in self._snapshot.assignments.items():
            for task in assignment.tasks:
                by_project[task.slot.project].append((node_id, task))
        return by_project

    @cached_property
    def _per_replica_paths(self) -> frozenset[VolumeKey]:
        return frozenset(
            VolumeKey(key.project, path)
            for key in self._snapshot.volume_pins
            if (path := strip_slot_suffix(key.volume)) != key.volume
        )

    def find_directory_slot(self, key: VolumeKey) -> int:
        """Return the replica that has a directory to itself; 0: it is no such directory."""
        if suffix := _SLOT_SUFFIX.search(key.volume):
            return int(suffix[1])
        # The first replica's directory has no suffix.
        return int(key.volume.startswith("/") and key in self._per_replica_paths)


@dataclass(frozen=True, slots=True, eq=False)
class _Identity:
    """A snapshot as a cache key: comparing its content would take longer than indexing it."""

    snapshot: Snapshot

    def __hash__(self) -> int:
        return id(self.snapshot)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and other.snapshot is self.snapshot


@lru_cache(maxsize=_INDEXES_MAX)
def _get_index(identity: _Identity) -> _Index:
    return _Index(identity.snapshot)
