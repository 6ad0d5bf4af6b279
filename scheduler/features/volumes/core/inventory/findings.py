"""Interprets what nodes report of running services: unprotected databases, and second servers."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from dray.cluster.node_messages import NodeVolume
from dray.cluster.problem_kinds import ProblemKind
from dray.data.databases import find_database_mounts
from dray.model import ContainerSpec, Mount, MountKind, ServiceKey, SlotKey, has_data
from dray.names import NodeId
from dray.scheduler.planning.reconcile.data.anonymous_pins import find_pinned, needs_pin
from dray.scheduler.planning.reconcile.data.copies import NodeObservations
from dray.scheduler.planning.reconcile.data.users import find_owner_slots, list_services
from dray.scheduler.planning.reconcile.inputs.observed import NodeObservation
from dray.scheduler.state.core.symptoms import Symptom
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.views import Problem

ANONYMOUS_DATABASE_FIX = "dump the database, mount a named volume at that path, and load the dump"


def describe_anonymous_database(
    snapshot: Snapshot, nodes: NodeObservations, key: VolumeKey, *, with_pinned: bool = True
) -> str:
    """Return which of a volume's services has its database in another, anonymous volume."""
    pin = snapshot.volume_pins.get(key)
    node = nodes.get(pin.node_id) if pin else None
    for slot, path in _list_anonymous_databases(snapshot, node) if node else ():
        own = find_pinned(snapshot, slot, path)
        if own is not None and (own is pin or not with_pinned):
            continue
        is_user = slot.project == key.project and slot.service_key in list_services(snapshot, key)
        if is_user and slot.slot in (find_owner_slots(snapshot, key) or {slot.slot}):
            return f"the database of {slot.service} is in an anonymous volume at {path}"
    return ""


def list_data_symptoms(snapshot: Snapshot, nodes: NodeObservations) -> Iterator[Symptom]:
    """Yield the databases that have a second server or miss their volume, and abandoned data."""

    def build(topic: str, key: ServiceKey, message: str, step: str) -> Symptom:
        subject = f"{key.project}/{key.service}"
        problem = Problem(
            ProblemKind.DATABASE, subject, key.project, key.service, "", message, step
        )
        return Symptom(topic, 0.0, problem)

    for node in nodes.values():
        for conflict in node.second_servers:
            if (key := ServiceKey(conflict.project, conflict.service)) in snapshot.services:
                step = f"stop that container, or run dray stop {key.project}/{key.service}"
                yield build("second server", key, conflict.message, step)
        for slot, path in _list_anonymous_databases(snapshot, node):
            mounts = snapshot.services[slot.service_key].spec.task.container.mounts
            # A cheap filter first: this runs every few seconds.
            near = [m for m in mounts if m.target.rstrip("/") in path or path in m.target]
            if any(_is_meant_for(mount, path) for mount in near):
                message = (
                    f"its database is in an anonymous volume at {path}, not in the volume that it "
                    "mounts, so that volume's backups lack it"
                )
                yield build("anonymous database", slot.service_key, message, ANONYMOUS_DATABASE_FIX)
    for key, (node_name, path, label) in dict(sorted(_list_abandoned(snapshot, nodes))).items():
        name = f"{key.project}/{label}"
        message = f"it runs without the files that it wrote to {path} on {node_name}"
        step = f"copy them with dray volume cp {name}:/ DIRECTORY, then run dray volume rm {name}"
        yield build("abandoned data", key, message, step)


def _list_abandoned(
    snapshot: Snapshot, nodes: NodeObservations
) -> Iterator[tuple[ServiceKey, tuple[str, str, str]]]:
    """Yield the node, path and key of data that a replica has left before it could be pinned."""
    holders: dict[tuple[SlotKey, str], dict[NodeId, NodeVolume]] = {}
    for node_id in nodes.keys() & snapshot.nodes.keys():
        for slot, volumes in nodes[node_id].latest_anonymous_volumes.items():
            for path, volume in volumes.items():
                holders.setdefault((slot, path), {})[node_id] = volume
    for (slot, path), by_node in holders.items():
        record = snapshot.services.get(slot.service_key)
        if len(by_node) == 1 or record is None or record.spec.mode.replicas != 1:
            continue
        left = {node: v for node, v in by_node.items() if not _has_task(snapshot, node, slot)}
        for node_id, volume in left.items() if len(left) < len(by_node) else ():
            is_stale_copy = VolumeKey(slot.project, volume.name) in snapshot.volume_pins
            if not is_stale_copy and needs_pin(snapshot, slot, path, volume):
                yield slot.service_key, (snapshot.nodes[node_id].name, path, volume.key)


def _has_task(snapshot: Snapshot, node_id: NodeId, slot: SlotKey) -> bool:
    assignment = snapshot.assignments.get(node_id)
    return assignment is not None and any(task.slot == slot for task in assignment.tasks)


def _list_anonymous_databases(
    snapshot: Snapshot, node: NodeObservation
) -> Iterator[tuple[SlotKey, str]]:
    """Yield the slots and paths, for the services that have other data too."""
    for slot, path in sorted(node.anonymous_data):
        record = snapshot.services.get(slot.service_key)
        if record is None or not has_data(container := record.spec.task.container):
            continue
        if any(mount.source and mount.target.rstrip("/") == path for mount in container.mounts):
            continue  # an earlier revision has left it
        if (slot, path) in node.anonymous_databases or _hides_database_mount(container, path):
            yield slot, path


def _hides_database_mount(container: ContainerSpec, path: str) -> bool:
    """Return whether a path is a well-known data directory below one of the container's mounts."""
    anonymous = Mount(MountKind.VOLUME, "anonymous", path)
    mounts = find_database_mounts(replace(container, mounts=(*container.mounts, anonymous)))
    return anonymous in mounts and any(_is_below(path, m.target) for m in container.mounts)


def _is_meant_for(mount: Mount, path: str) -> bool:
    is_near = _is_below(path, mount.target) or _is_below(mount.target, path)
    return is_near and bool(mount.source) and not mount.read_only


def _is_below(path: str, directory: str) -> bool:
    return path.startswith(f"{directory.rstrip('/')}/")
