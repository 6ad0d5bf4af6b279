"""Refuses what would give two projects separate copies of one directory, or warns of it."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from typing import Final

from dray.errors import FailedPrecondition
from dray.model import ServiceRecord, VolumeSpec
from dray.names import NodeId
from dray.scheduler.access.core.permissions import may_change
from dray.scheduler.planning.reconcile.data.copies import pinned_node_name, volume_display_name
from dray.scheduler.planning.reconcile.data.places import (
    describe_release,
    explain_shared_place,
    is_inside,
    is_left_behind,
    is_pooled,
    list_host_path_uses,
    list_volumes_in_place,
    overlaps,
)
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.views import Role
from dray.views.text import join_truncated

_SHARING_HINT: Final = (
    "to share data that can move, declare a named volume in one project, and use it as `external` "
    "in the others"
)
_VOLUMES_SHOWN_MAX: Final = 3


def check_may_leave_place(snapshot: Snapshot, key: VolumeKey, action: str) -> None:
    """Refuse an action, such as "move", on a volume whose directory others use too."""
    if reason := explain_shared_place(snapshot, key):
        name = volume_display_name(snapshot, snapshot.volume_pins[key])
        others = list_volumes_in_place(snapshot, snapshot.volume_pins[key].host_path)
        hint = "" if reason in map(describe_release, others) else _SHARING_HINT
        raise FailedPrecondition(f"cannot {action} {name}: {reason}", hint=hint)


def check_may_join_place(snapshot: Snapshot, project: str, node_id: NodeId, path: str) -> None:
    """Refuse a new volume at a path from which another project's data has left, or is leaving."""
    for pin, place_node_id, place in _list_departures(snapshot, project):
        if place_node_id == node_id and overlaps(path, place):
            raise _build_departure_error(snapshot, pin, node_id, path)


def check_places_stay_shared(before: Snapshot, after: Snapshot, project: str) -> None:
    """Refuse new replicas of a shared directory, and new mounts of one that its data has left."""
    replicated = {volume.name for volume in _list_directories(before, project) if volume.copies > 1}
    for volume in _list_directories(after, project):
        if volume.copies > 1 and volume.name not in replicated:
            check_may_leave_place(after, VolumeKey(project, volume.name), "replicate")
    for path, pin, node_id, place in _list_new_uses_of_departures(before, after, project):
        if is_inside(path, place):
            raise _build_departure_error(after, pin, node_id, path)


def list_unshared_warnings(
    before: Snapshot, after: Snapshot, project: str, user_name: str
) -> Iterator[str]:
    """Yield the directories that a project seems to share with others, and does not."""
    user = after.users.get(user_name)

    def is_visible(name: str) -> bool:
        return user is None or may_change(user, name)

    # A mount around it, as of a backup tool, has other uses, so it is not refused.
    for path, pin, _, place in _list_new_uses_of_departures(before, after, project):
        if is_visible(pin.project):
            yield (
                f"{path} contains {place}, which has the current files of "
                f"{volume_display_name(after, pin)} only while that volume is on the same node"
            )
    for volume in _list_directories(after, project):
        others = [
            f"{name}/{other.key}"
            for name in sorted(after.projects.keys() - {project})
            if not after.projects[name].is_removing
            for other in _list_directories(after, name)
            if _may_be_one_directory(project, volume.key, name, other.key) and is_visible(name)
            if not (_is_in_place(after, project, volume) and _is_in_place(after, name, other))
        ]
        if others:
            yield (
                f"{volume.key} is not shared with {join_truncated(others, _VOLUMES_SHOWN_MAX)}, "
                f"unless all are deployed from one directory on their server; {_SHARING_HINT}"
            )


def list_replaced_directory_warnings(before: Snapshot, after: Snapshot, project: str) -> list[str]:
    """Return the servers' read-only directories in whose place a service now gets other files.

    That happens if a client sends no directories, or another computer deploys the mount as
    writable.
    """
    services, warnings = services_of(after, project), []
    for name, old in sorted(services_of(before, project).items()):
        for mount in old.spec.task.container.mounts if name in services else ():
            directory = mount.server_directory
            if directory and _has_copy_at(after, services[name], mount.target, directory.path):
                warnings.append(
                    f"{name} no longer reads {directory.path} on {directory.node}: "
                    f"{mount.target} may lack its files, and does not follow their changes"
                )
    return warnings


def list_tenant_directory_warnings(before: Snapshot, after: Snapshot, project: str) -> list[str]:
    """Return the servers' read-only directories that are new in a tenant's project."""
    if not any(u.role is Role.TENANT and may_change(u, project) for u in after.users.values()):
        return []

    def list_directories(snapshot: Snapshot) -> set[tuple[str, str]]:
        return {
            (directory.key, directory.path)
            for record in services_of(snapshot, project).values()
            for mount in record.spec.task.container.mounts
            if (directory := mount.server_directory) is not None
        }

    return [
        f"{key} is now a server's directory, so this project's tenants need the allowance "
        f"host_path={path} for its services; `dray up --place {key}=copy` makes it a copy"
        for key, path in sorted(list_directories(after) - list_directories(before))
    ]


def _has_copy_at(snapshot: Snapshot, record: ServiceRecord, target: str, path: str) -> bool:
    """Return whether a service has files at a target that do not come from a node's path."""
    if any(is_inside(path, use.path) for use in list_host_path_uses(snapshot, record)):
        return False
    if any(pin.project == record.project for pin in list_volumes_in_place(snapshot, path)):
        return False
    container = record.spec.task.container
    targets = [mount.target for mount in container.mounts if mount.server_directory is None]
    files = (file.target for file in (*container.configs, *container.secrets))
    return target in targets or any(is_inside(file, target) for file in files)


def _list_new_uses_of_departures(
    before: Snapshot, after: Snapshot, project: str
) -> Iterator[tuple[str, VolumePin, NodeId, str]]:
    """Yield each new host path of a project with the departures that it overlaps."""
    records = services_of(after, project).values()
    if not (uses := [use for record in records for use in list_host_path_uses(after, record)]):
        return
    old = services_of(before, project).values()
    known = {use.path for record in old for use in list_host_path_uses(before, record)}
    for pin, node_id, place in _list_departures(after, project):
        for use in uses:
            if use.path not in known and overlaps(use.path, place) and use.is_on(after, node_id):
                yield use.path, pin, node_id, place


def _list_departures(snapshot: Snapshot, project: str) -> Iterator[tuple[VolumePin, NodeId, str]]:
    """Yield other projects' volumes that have left a node's path, or may do so at any time."""
    for pin in snapshot.volume_pins.values():
        if pin.project == project or pin.is_removed:
            continue
        if pin.host_path:
            if is_pooled(pin) or pin.is_held:
                yield pin, pin.node_id, pin.host_path
        elif pin.left_node_id is not None and pin.left_node_id in snapshot.nodes:
            yield pin, pin.left_node_id, pin.left_host_path


def _build_departure_error(
    snapshot: Snapshot, pin: VolumePin, node_id: NodeId, path: str
) -> FailedPrecondition:
    name = volume_display_name(snapshot, pin)
    if pin.node_id != node_id:
        state = f"has moved to {pinned_node_name(snapshot, pin)}"
    else:
        state = "is replicated, and may move" if is_pooled(pin) else "is being moved or replaced"
    hint = f"mount that volume instead, with `external: true` and `name: {pin.volume}`"
    if is_left_behind(snapshot, pin) and pin.node_id == node_id:
        hint = describe_release(pin)
    elif is_left_behind(snapshot, pin):
        hint = (
            f"deploy the removed project {pin.project} again, move the volume back to "
            f"{snapshot.nodes[node_id].name} with `dray volume move`, and run `dray down`"
        )
    message = f"{path} cannot be shared with volume {name}, which {state}"
    return FailedPrecondition(message, hint=hint)


def _list_directories(snapshot: Snapshot, project: str) -> list[VolumeSpec]:
    record = snapshot.projects.get(project)
    return [volume for volume in record.spec.volumes if volume.local] if record else []


def _is_in_place(snapshot: Snapshot, project: str, volume: VolumeSpec) -> bool:
    pin = snapshot.volume_pins.get(VolumeKey(project, volume.name))
    return pin is not None and bool(pin.host_path) and not is_pooled(pin)


def _may_be_one_directory(project: str, key: str, other_project: str, other_key: str) -> bool:
    """Guess whether two keys overlap, as they would in checkouts side by side."""
    if not (key.startswith("../") or other_key.startswith("../")):
        return False
    paths = (f"/{project}/{key}", f"/{other_project}/{other_key}")
    one, other = map(posixpath.normpath, paths)
    return "/" not in (one, other) and overlaps(one, other)
