"""Finds the directories of a node that several projects use.

Each project has its own volume, bind mount or mirror of such a directory. They share their files
only while all of these stay where they are, so none of the volumes is replicated or moved.
"""

from __future__ import annotations

import posixpath
from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple

from dray.cluster.directories import make_directory_volume_name
from dray.data.kinds import DataKind, classify_mount
from dray.model import GLOBAL_KINDS, ServiceRecord
from dray.names import NodeId
from dray.scheduler.planning.placement.eligibility import may_be_eligible
from dray.scheduler.planning.reconcile.data.copies import pinned_node_name, volume_display_name
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import IndexKey, Snapshot, VolumeKey
from dray.views.text import join_truncated

_USERS_SHOWN_MAX = 3


class HostPathUse(NamedTuple):
    """A service's use of a path; a `node_id` of None stands for any node that it may run on."""

    record: ServiceRecord
    path: str
    node_id: NodeId | None

    def is_on(self, snapshot: Snapshot, node_id: NodeId) -> bool:
        """Return whether it may mean the path of this node."""
        if self.node_id is not None:
            return self.node_id == node_id
        node = snapshot.nodes.get(node_id)
        return node is not None and may_be_eligible(self.record.spec, node)


def is_inside(path: str, directory: str) -> bool:
    """Return whether a normalized path is a directory, or is below it."""
    return f"{path}/".startswith(f"{directory.rstrip('/')}/")


def overlaps(one: str, other: str) -> bool:
    """Return whether one of two normalized paths contains the other."""
    return is_inside(one, other) or is_inside(other, one)


def is_pooled(pin: VolumePin) -> bool:
    """Return whether replication has taken a volume's data into its node's pool."""
    return pin.replication is not None and pin.replication.is_pooled


def list_host_path_uses(snapshot: Snapshot, record: ServiceRecord) -> Iterator[HostPathUse]:
    """Yield a service's bind mounts, and the servers' directories that it reads."""
    for mount in record.spec.task.container.mounts:
        if (directory := mount.server_directory) is not None:
            if (node_id := snapshot.node_names.get(directory.node)) is not None:
                yield HostPathUse(record, directory.path, node_id)
        elif classify_mount(mount) is DataKind.HOST_PATH:
            pin = snapshot.volume_pins.get(VolumeKey(record.project, mount.source))
            is_spread = record.spec.mode.kind in GLOBAL_KINDS
            is_spread |= bool(record.spec.placement.replicas_per_node_max)
            node_id = None if pin is None or pin.export or is_spread else pin.node_id
            yield HostPathUse(record, posixpath.normpath(mount.source), node_id)


def list_volumes_in_place(snapshot: Snapshot, path: str) -> list[VolumePin]:
    """Return the volumes, on any node, whose data is a directory that overlaps a path."""
    pins = _list_pins_in_place(IndexKey(snapshot, (snapshot.volume_pins,)))
    return [pin for pin in pins if overlaps(pin.host_path, path)]


def explain_shared_place(snapshot: Snapshot, key: VolumeKey) -> str:
    """Return who else uses the directory that is a volume's data; empty: it may leave it."""
    pin = snapshot.volume_pins.get(key)
    if pin is None or not pin.host_path or pin.is_removed or is_pooled(pin):
        return ""
    parts = (snapshot.volume_pins, snapshot.services, snapshot.projects, snapshot.nodes)
    if not (users := _index_other_users(IndexKey(snapshot, parts)).get(key)):
        return ""
    for other in list_volumes_in_place(snapshot, pin.host_path) if len(users) == 1 else ():
        is_user = other.node_id == pin.node_id and other.project != pin.project
        if is_user and is_left_behind(snapshot, other):
            return describe_release(other)
    return (
        f"{pin.host_path} on {pinned_node_name(snapshot, pin)} is shared with "
        f"{join_truncated(sorted(users), _USERS_SHOWN_MAX)}, which would no longer see its files"
    )


def is_left_behind(snapshot: Snapshot, pin: VolumePin) -> bool:
    """Return whether a pin's project was removed."""
    owner = snapshot.projects.get(pin.project)
    return owner is None or owner.is_removing


def describe_release(pin: VolumePin) -> str:
    """Return how to take a server's directory from the volume of a removed project."""
    name, parts = f"{pin.project}/{pin.volume}", pin.host_path.split("/")
    text = f"{pin.host_path} is still a volume of the removed project {pin.project}: "
    keys = (f"{up}/{'/'.join(parts[i:])}" for up in (".", "..") for i in range(len(parts)))
    if any(make_directory_volume_name(pin.project, key) == pin.volume for key in keys):
        return f"{text}`dray volume rm {name}` releases it, and leaves its files there"
    # The volume of a single file may have a copy of it, with later writes.
    return (
        f"{text}check its data with `dray volume cp {name}:/. DIR`, copy a file that is newer "
        f"there to that path, and then run `dray volume rm {name}`"
    )


def explain_foreign_pool(snapshot: Snapshot, key: VolumeKey) -> str:
    """Return why a volume that was replicated for another project cannot be for this one."""
    has_own_name = key.volume.startswith(f"{key.project}_")
    for pin in () if has_own_name else snapshot.volume_pins.values():
        is_pooled = pin.replication is not None and pin.replication.is_pooled
        is_foreign = pin.volume == key.volume and pin.project != key.project
        if is_foreign and is_pooled and not pin.is_removed:
            return (
                f"{key.volume} was replicated for {pin.project}, and cannot be for another "
                "project; copy its files into a new volume with `dray volume cp -a`"
            )
    return ""


def is_shared_place(snapshot: Snapshot, pin: VolumePin) -> bool:
    """Return whether a volume or a bind mount shares its directory with another volume or mount."""
    if pin.volume.startswith("/"):
        volumes = list_volumes_in_place(snapshot, posixpath.normpath(pin.volume))
        return any(volume.node_id == pin.node_id for volume in volumes)
    return bool(explain_shared_place(snapshot, VolumeKey(pin.project, pin.volume)))


@lru_cache(maxsize=3)
def _list_pins_in_place(identity: IndexKey) -> list[VolumePin]:
    pins = identity.snapshot.volume_pins.values()
    return [pin for pin in pins if pin.host_path and not pin.is_removed]


@lru_cache(maxsize=3)  # a write compares two snapshots, while the leader reads a third
def _index_other_users(identity: IndexKey) -> dict[VolumeKey, set[str]]:
    """Return the other volumes and services in each volume's directory, also stopped ones."""
    snapshot = identity.snapshot
    pins = _list_pins_in_place(IndexKey(snapshot, (snapshot.volume_pins,)))
    at_path, below_path = defaultdict(list), defaultdict(list)
    for pin in pins:
        at_path[pin.host_path].append(pin)
        for parent in _list_parents(pin.host_path):
            below_path[parent].append(pin)

    def list_overlapping(path: str) -> list[VolumePin]:
        above = (pin for item in (*_list_parents(path), path) for pin in at_path.get(item, ()))
        return [*above, *below_path.get(path, ())]

    users: defaultdict[VolumeKey, set[str]] = defaultdict(set)
    for other in pins:
        for pin in list_overlapping(other.host_path):
            if pin.node_id == other.node_id and pin.project != other.project:
                name = f"volume {volume_display_name(snapshot, other)}"
                users[VolumeKey(pin.project, pin.volume)].add(name)
    for key, record in snapshot.services.items():
        for use in list_host_path_uses(snapshot, record):
            for pin in list_overlapping(use.path):
                # An agent that mounts `/srv` on every node means no directory in particular.
                is_global = record.spec.mode.kind in GLOBAL_KINDS
                is_meant = not is_global or is_inside(use.path, pin.host_path)
                if is_meant and use.is_on(snapshot, pin.node_id):
                    users[VolumeKey(pin.project, pin.volume)].add(f"{key.project}/{key.service}")
    return users


def _list_parents(path: str) -> list[str]:
    return [path[:index] for index in range(1, len(path)) if path[index] == "/"]
