"""Interprets what nodes report of running services: unprotected databases, and second servers."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from dray.cluster.upgrade_rules import format_names
from dray.data.databases import find_database_mounts
from dray.model import ContainerSpec, Mount, MountKind, ServiceKey, SlotKey, has_data
from dray.scheduler.planning.reconcile.data.anonymous_databases import find_anonymous_database
from dray.scheduler.planning.reconcile.data.copies import NodeObservations
from dray.scheduler.planning.reconcile.data.users import find_owner_slots, list_services
from dray.scheduler.planning.reconcile.inputs.observed import NodeObservation
from dray.scheduler.state.core.symptoms import Symptom
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.views import Problem

ANONYMOUS_DATABASE_FIX = "dump the database, mount a named volume at that path, and load the dump"


def describe_anonymous_database(snapshot: Snapshot, nodes: NodeObservations, key: VolumeKey) -> str:
    """Return which of a volume's services has its database in an anonymous volume; empty: none."""
    pin = snapshot.volume_pins.get(key)
    node = nodes.get(pin.node_id) if pin else None
    for slot, path in _list_anonymous_databases(snapshot, node) if node else ():
        is_user = slot.project == key.project and slot.service_key in list_services(snapshot, key)
        if is_user and slot.slot in (find_owner_slots(snapshot, key) or {slot.slot}):
            return f"the database of {slot.service} is in an anonymous volume at {path}"
    return ""


def list_data_symptoms(snapshot: Snapshot, nodes: NodeObservations) -> Iterator[Symptom]:
    """Yield the databases that have a second server, miss their volume, or have started anew."""

    def build(topic: str, key: ServiceKey, message: str, step: str) -> Symptom:
        subject = f"{key.project}/{key.service}"
        problem = Problem("database", subject, key.project, key.service, "", message, step)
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
                    "mounts, so backups, replicas and moves lack it"
                )
                yield build("anonymous database", slot.service_key, message, ANONYMOUS_DATABASE_FIX)
    for slot, path, names in _list_abandoned_databases(snapshot, nodes):
        message = (
            f"it has started empty on another node, and now has a database in an anonymous volume "
            f"at {path} on each of {format_names(names)}"
        )
        step = "dray volume ls lists the one that was left behind; save it with dray volume cp, "
        step += "then remove it with dray volume rm"
        yield build("abandoned database", slot.service_key, message, step)


def _list_abandoned_databases(
    snapshot: Snapshot, nodes: NodeObservations
) -> Iterator[tuple[SlotKey, str, list[str]]]:
    """Yield the single replicas with an anonymous database on several nodes, and those nodes."""
    holders: dict[tuple[SlotKey, str], list[str]] = {}
    for node_id, node in nodes.items():
        for slot, path in node.anonymous_databases if node_id in snapshot.nodes else ():
            if find_anonymous_database(snapshot, node, slot) == path:
                holders.setdefault((slot, path), []).append(snapshot.nodes[node_id].name)
    for (slot, path), names in sorted(holders.items()):
        # A member of a cluster gets its data back from the others.
        if len(names) > 1 and snapshot.services[slot.service_key].spec.mode.replicas == 1:
            yield slot, path, sorted(names)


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
