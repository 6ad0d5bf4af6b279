"""Finds database servers that are set to run at the same time on the same files.

Their lock files hold process ids, which mean nothing in another container, so the servers do not
notice each other and corrupt the data.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from dray.data.databases import find_database_mounts, identify_server, locate_database
from dray.data.kinds import classify_volume
from dray.model import GLOBAL_KINDS, JOB_KINDS, MountKind, ServiceKey, ServiceRecord
from dray.scheduler.planning.reconcile.data.users import DataMount, list_data_mounts, list_mounts
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.templates.swarm import ValueScope, value_scope

_SLOTS_MAX: Final = 100  # compared of a service whose replicas each have a volume


@dataclass(frozen=True, slots=True, order=True)
class ServerConflict:
    """Two database servers on one volume.

    Attributes:
        name: Docker's name of the volume, or the path.
        second: Another one, which sorts after it; or the same, for its replicas.
    """

    name: str
    first: ServiceKey
    second: ServiceKey


def list_server_conflicts(
    snapshot: Snapshot, records: Iterable[ServiceRecord], *, with_autoscaling: bool
) -> dict[ServerConflict, int]:
    """Return the conflicts that these services have a part in, each with its number of servers.

    With `with_autoscaling`, a service counts with the most replicas that it may get.
    """
    conflicts: dict[ServerConflict, int] = {}
    for record in filter(_runs_server, records):
        for mount in list_data_mounts(snapshot, record):
            if not are_rival_servers(mount, mount):
                continue
            count = _count_sharing_replicas(snapshot, mount, with_autoscaling=with_autoscaling)
            if count > 1:
                conflicts[ServerConflict(mount.expand(1), mount.service, mount.service)] = count
            for name in _list_names(mount):
                for other in _list_rivals(snapshot, mount, name):
                    conflicts[ServerConflict(name, *sorted((mount.service, other.service)))] = 2
    return conflicts


def are_rival_servers(one: DataMount, other: DataMount) -> bool:
    """Return whether two mounts of one volume are those of servers with the same files."""
    files = _identify_files(one)
    return files is not None and files == _identify_files(other)


def is_active(record: ServiceRecord) -> bool:
    """Return whether a service or a run is meant to have tasks."""
    run = record.spec.dray.run
    return not record.spec.is_stopped and not (run and run.stopped)


def is_network_data(snapshot: Snapshot, mount: DataMount, name: str) -> bool:
    """Return whether a mount is known to have the same data on several nodes."""
    if mount.mount.kind is MountKind.BIND:
        pin = snapshot.volume_pins.get(VolumeKey(mount.record.project, name))
        return pin is not None and bool(pin.export)
    return mount.volume is not None and classify_volume(mount.volume).is_remote


def _identify_files(mount: DataMount) -> tuple[str, str] | None:
    container = mount.record.spec.task.container
    server = identify_server(container)
    if not server or not mount.is_written or mount.mount not in find_database_mounts(container):
        return None
    directory = locate_database(container, mount.mount)
    is_own = container.placeholders and value_scope(directory) is not ValueScope.SERVICE
    return None if is_own else (server, directory)


def _runs_server(record: ServiceRecord) -> bool:
    """Return whether a service runs one now. A job may prepare the files before a server starts."""
    spec = record.spec
    is_job = spec.mode.kind in JOB_KINDS and spec.dray.run is None
    return not is_job and is_active(record) and bool(identify_server(spec.task.container))


def _count_sharing_replicas(snapshot: Snapshot, mount: DataMount, *, with_autoscaling: bool) -> int:
    spec = mount.record.spec
    if mount.scope is not ValueScope.SERVICE:
        return 1
    is_network = is_network_data(snapshot, mount, mount.expand(1))
    if spec.mode.kind in GLOBAL_KINDS:
        return 2 if is_network else 1
    autoscale = spec.dray.autoscale if with_autoscaling else None
    count = autoscale.replicas_max if autoscale else spec.mode.replicas
    return count if is_network else min(count, spec.placement.replicas_per_node_max or count)


def _list_slots(mount: DataMount) -> range:
    count = mount.record.spec.mode.replicas if mount.scope is ValueScope.SLOT else 1
    return range(1, min(count, _SLOTS_MAX) + 1)


def _list_names(mount: DataMount) -> set[str]:
    return {mount.expand(slot) for slot in _list_slots(mount)}


def _list_rivals(snapshot: Snapshot, mount: DataMount, name: str) -> Iterator[DataMount]:
    for other in list_mounts(snapshot, VolumeKey(mount.record.project, name)):
        newest = snapshot.services.get(other.service)
        if (
            other.service != mount.service
            and newest is not None
            and newest.revision == other.record.revision
            and _runs_server(newest)
            and other.is_named(name, _list_slots(other))
            and are_rival_servers(mount, other)
            and not _may_be_apart(snapshot, mount, other, name)
        ):
            yield other


def _may_be_apart(snapshot: Snapshot, one: DataMount, other: DataMount, name: str) -> bool:
    """Return whether constraints may put two services on different nodes, each with its own data.

    That is not so for the data that pins a project's services to one node.
    """
    specs = (one.record.spec, other.record.spec)
    is_pinning = one.record.project == other.record.project and not (
        (one.volume and one.volume.external) or any(s.mode.kind in GLOBAL_KINDS for s in specs)
    )
    if is_pinning or is_network_data(snapshot, one, name):
        return False
    first, second = (set(spec.placement.constraints) for spec in specs)
    return bool(first - second and second - first)
