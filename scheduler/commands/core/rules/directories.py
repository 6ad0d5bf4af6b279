"""Keeps services on the volumes of their local directories, and names those that were left.

A client that does not resolve local directories sends `./data` as a bind mount of its absolute
path, which is an empty directory on a node. Only the end of that path shows what the file says.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Iterator
from typing import Final

from dray.cluster.directories import (
    is_directory_key,
    make_directory_volume_name,
    may_be_directory_volume,
)
from dray.data.kinds import DataKind, classify_mount
from dray.errors import FailedPrecondition
from dray.model import ContainerSpec, Mount, ServiceRecord, ServiceSpec
from dray.scheduler.planning.placement.eligibility import may_be_eligible
from dray.scheduler.planning.reconcile.data.copies import pinned_node_name
from dray.scheduler.planning.reconcile.data.users import list_data_mounts, list_services
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey

_KEY_PREFIXES: Final = ("./", "../", "../../", "../../../")
_KEY_PARTS_MAX: Final = 8  # path components that are tried as a key


def check_directories_stay_mounted(before: Snapshot, after: Snapshot, project: str) -> None:
    """Refuse a write of unresolved local paths that takes a service off their volumes.

    Keeping the volume instead would report success without the edits that were not sent.
    """
    old, pins = services_of(before, project), _list_directory_pins(before, project)
    known = _list_sources(old.values()) if pins else set()
    for name, record in sorted(services_of(after, project).items()) if pins else ():
        container = record.spec.task.container
        added = [mount for mount in container.mounts if mount.source not in known]
        replaced = _list_replaced(before, pins, old[name], container) if name in old else ()
        shared = _list_shared(pins, added, is_new_service=name not in old)
        missed = (item for item in shared if not _is_in_place(before, item[1], record.spec))
        for key, pin in (*replaced, *_list_unused(after, pins, added), *missed):
            raise _build_refusal(before, name, key, pin, "deploy it with `dray up`")


def check_run_mounts_directories(snapshot: Snapshot, project: str, spec: ServiceSpec) -> None:
    """Refuse a run of a caller's spec that has unresolved local paths in place of their volumes."""
    if not (pins := _list_directory_pins(snapshot, project)):
        return
    services, container = services_of(snapshot, project), spec.task.container
    old, known = services.get(spec.name), _list_sources(services.values())
    added = [mount for mount in container.mounts if mount.source not in known]
    replaced = _list_replaced(snapshot, pins, old, container) if old else ()
    shared = _list_shared(pins, added, is_new_service=old is None)
    for key, pin in (*replaced, *_list_unused(snapshot, pins, added), *shared):
        if not _is_in_place(snapshot, pin, spec):
            target = f"{project}/{spec.name}" if old else spec.name
            raise _build_refusal(snapshot, spec.name, key, pin, f"use `dray run {target}`")


def _build_refusal(
    snapshot: Snapshot, service: str, key: str, pin: VolumePin, step: str
) -> FailedPrecondition:
    return FailedPrecondition(
        f"this client does not send the local directory {key}: "
        f"{service} would start without its data, which is in volume {pin.volume} on "
        f"{pinned_node_name(snapshot, pin)}; nothing was changed",
        hint=f"{step}; to mount an existing path "
        "of the node instead, set `bind.create_host_path: false`",
        context={"field": f"services.{service}.volumes"},
    )


def list_unused_directory_warnings(
    snapshot: Snapshot, project: str, records: Iterable[ServiceRecord]
) -> Iterator[str]:
    """Yield where the data is, for services that mount a host path in place of its volume."""
    pins = _list_directory_pins(snapshot, project)
    for record in records if pins else ():
        for mount in record.spec.task.container.mounts:
            for key, pin in _list_unused(snapshot, pins, [mount]):
                if pin.host_path != posixpath.normpath(mount.source):
                    yield (
                        f"{record.spec.name} mounts the host path {mount.source}, and the earlier "
                        f"data of {key} is unused in volume {pin.volume} on "
                        f"{pinned_node_name(snapshot, pin)}. To return to it, run `dray down` and "
                        f"then `dray up` with {key} in the file; `dray volume rm {project}/"
                        f"{pin.volume}` deletes it"
                    )


def _list_directory_pins(snapshot: Snapshot, project: str) -> dict[str, VolumePin]:
    """Return the volumes of a project that exist and may be local directories, by name."""
    return {
        pin.volume: pin
        for pin in snapshot.volume_pins.values()
        if pin.project == project and pin.is_made and not pin.is_removed
        if may_be_directory_volume(pin.volume)
    }


def _list_sources(records: Iterable[ServiceRecord]) -> set[str]:
    return {mount.source for record in records for mount in record.spec.task.container.mounts}


def _may_be_local_path(mount: Mount) -> bool:
    """Return whether a mount could have been written as `./path`."""
    is_created = mount.bind is None or mount.bind.create_host_path
    return is_created and classify_mount(mount) is DataKind.HOST_PATH


def _list_replaced(
    snapshot: Snapshot, pins: dict[str, VolumePin], old: ServiceRecord, new: ContainerSpec
) -> Iterator[tuple[str, VolumePin]]:
    """Yield the directories whose targets now get their paths, or a read-only copy of a file."""
    copies = {file.target for file in (*new.configs, *new.secrets)}
    for data in list_data_mounts(snapshot, old):
        mount, pin = data.mount, pins.get(data.expand(1))
        if pin is None or not is_directory_key(mount.source):
            continue
        is_file = bool(data.volume and data.volume.local and data.volume.local.is_file)
        subpath = mount.volume.subpath if mount.volume and not is_file else ""
        parts = f"{mount.source}/{subpath}".split("/")
        tail = "".join(f"/{part}" for part in parts if part not in ("", ".", ".."))
        path = _find_host_path(new, mount.target)
        if (path and path.endswith(tail)) or (mount.target in copies and not mount.read_only):
            yield mount.source, pin


def _find_host_path(container: ContainerSpec, target: str) -> str:
    """Return the possibly local path that a container has at a target; empty: there is none."""
    inside = f"{posixpath.normpath(target)}/"
    covering = (m for m in container.mounts if inside.startswith(f"{m.target.rstrip('/')}/"))
    mount = max(covering, key=lambda mount: len(mount.target), default=None)
    if mount is None or not _may_be_local_path(mount):
        return ""
    return posixpath.normpath(f"{mount.source}/{inside.removeprefix(mount.target.rstrip('/'))}")


def _list_unused(
    snapshot: Snapshot, pins: dict[str, VolumePin], mounts: Iterable[Mount]
) -> Iterator[tuple[str, VolumePin]]:
    """Yield the directories that these mounts' paths end in, if no service has their volumes."""
    for mount in filter(_may_be_local_path, mounts):
        for key, pin in _match_pins(pins, _list_tails(mount.source)):
            if not list_services(snapshot, VolumeKey(pin.project, pin.volume)):
                yield key, pin


def _list_shared(
    pins: dict[str, VolumePin], mounts: Iterable[Mount], *, is_new_service: bool
) -> Iterator[tuple[str, VolumePin]]:
    """Yield the directories that these mounts seem to mean, even if other services have them.

    A deployed service may well add `/mnt/backup/data`, so its path must be below a directory with
    the project's name, as a checkout usually is.
    """
    project = next(iter(pins.values())).project
    for mount in filter(_may_be_local_path, mounts):
        _, checkout, inside = posixpath.normpath(mount.source).rpartition(f"/{project}/")
        parts = inside.split("/")[:_KEY_PARTS_MAX] if checkout else []
        heads = ["/".join(parts[: end + 1]) for end in range(len(parts))]
        yield from _match_pins(pins, heads + (_list_tails(mount.source) if is_new_service else []))


def _list_tails(path: str) -> list[str]:
    parts = posixpath.normpath(path).split("/")[1:][-_KEY_PARTS_MAX:]
    return ["/".join(parts[start:]) for start in range(len(parts))]


def _match_pins(
    pins: dict[str, VolumePin], relative_paths: Iterable[str]
) -> Iterator[tuple[str, VolumePin]]:
    """Yield the directories that have one of these paths, in the checkout or above it."""
    project = next(iter(pins.values())).project
    for key in (prefix + path for path in relative_paths for prefix in _KEY_PREFIXES):
        for is_file in (False, True):
            if pin := pins.get(make_directory_volume_name(project, key, is_file=is_file)):
                yield key, pin


def _is_in_place(snapshot: Snapshot, pin: VolumePin, spec: ServiceSpec) -> bool:
    """Return whether a service mounts the very directory of a volume, and can run only there."""
    if not pin.host_path or pin.replication is not None:  # replication has copied it elsewhere
        return False
    mounts = filter(_may_be_local_path, spec.task.container.mounts)
    paths, top = (f"{posixpath.normpath(mount.source)}/" for mount in mounts), f"{pin.host_path}/"
    nodes = [node.node_id for node in snapshot.nodes.values() if may_be_eligible(spec, node)]
    return nodes == [pin.node_id] and any(p.startswith(top) or top.startswith(p) for p in paths)
