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
from dray.errors import FailedPrecondition
from dray.model import ContainerSpec, Mount, MountKind, ServiceRecord, is_everywhere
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
    for name, record in sorted(services_of(after, project).items()) if pins else ():
        container = record.spec.task.container
        known = old[name].spec.task.container.mounts if name in old else ()
        added = [mount for mount in container.mounts if not _has_source(known, mount)]
        replaced = _list_replaced(before, pins, old[name], container) if name in old else ()
        for key, pin in (*replaced, *_list_unused(after, pins, added)):
            raise FailedPrecondition(
                f"this client is too old to deploy {key}, or does not send local directories: "
                f"{name} would start without its data, which is in volume {pin.volume} on "
                f"{pinned_node_name(before, pin)}; nothing was changed",
                hint="upgrade dray on this computer, and run `dray up`; to mount an existing path "
                "of the node instead, set `bind.create_host_path: false`",
                context={"field": f"services.{name}.volumes"},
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


def _has_source(mounts: Iterable[Mount], mount: Mount) -> bool:
    return any(other.source == mount.source for other in mounts)


def _may_be_local_path(mount: Mount) -> bool:
    """Return whether a mount could have been written as `./path`."""
    is_created = mount.bind is None or mount.bind.create_host_path
    return mount.kind is MountKind.BIND and is_created and not is_everywhere(mount.source)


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
    project = next(iter(pins.values())).project
    for mount in filter(_may_be_local_path, mounts):
        parts = posixpath.normpath(mount.source).split("/")[1:][-_KEY_PARTS_MAX:]
        tails = ("/".join(parts[start:]) for start in range(len(parts)))
        for key in (prefix + tail for tail in tails for prefix in _KEY_PREFIXES):
            for is_file in (False, True):
                name = make_directory_volume_name(project, key, is_file=is_file)
                if name in pins and not list_services(snapshot, VolumeKey(project, name)):
                    yield key, pins[name]
