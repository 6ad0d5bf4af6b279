"""Tells a new project what a removed one has left, since it may be that project under a new name.

Volumes with a name are compared where the nodes are asked for data (`inventory/adoption.py`).
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import replace

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.model import ProjectSpec
from dray.scheduler.access.core.permissions import may_change
from dray.scheduler.planning.reconcile.data.copies import pinned_node_name
from dray.scheduler.planning.reconcile.data.places import describe_release, is_left_behind
from dray.scheduler.planning.reconcile.data.protection import resolve_defaults
from dray.scheduler.state.core.lookup import project_spec
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey


def list_rename_warnings(
    before: Snapshot, after: Snapshot, project: str, user_name: str
) -> Iterator[str]:
    """Yield the data and the protection that a project's first deployment does not get."""
    if project in before.projects or project not in after.projects:
        return
    user, spec = after.users.get(user_name), project_spec(after, project)
    earlier_names = set()
    for pin in after.volume_pins.values():
        if pin.project == project or pin.is_removed or not is_left_behind(after, pin):
            continue
        if user is not None and not may_change(user, pin.project):
            continue
        if warning := _explain_anonymous(after, spec, pin) or _explain_directory(after, spec, pin):
            yield warning
        if warning or _has_counterpart(spec, pin):
            earlier_names.add(pin.project)
    own = replace(resolve_defaults(after, project), project="")
    for name in sorted(earlier_names):
        if replace(resolve_defaults(after, name), project="") != own:
            yield (
                f"if {name} was renamed to {project}, its settings for copies and backups no "
                f"longer apply; set them again with `dray cluster protect -p {project}`"
            )


def _explain_anonymous(snapshot: Snapshot, spec: ProjectSpec, pin: VolumePin) -> str:
    key = parse_anonymous_key(pin.anonymous_key)
    service = next((item for item in spec.services if key and item.name == key.service), None)
    if key is None or service is None or key.slot != 1:
        return ""
    mounts = service.task.container.mounts
    if any(mount.source and mount.target == key.container_path for mount in mounts):
        return ""
    return (
        f"if {pin.project} was renamed to {spec.name}, {key.service} starts without its data at "
        f"{key.container_path}, which is on {pinned_node_name(snapshot, pin)}. To keep it, mount "
        f"a volume with `name: {pin.volume}` there"
    )


def _explain_directory(snapshot: Snapshot, spec: ProjectSpec, pin: VolumePin) -> str:
    for volume in spec.volumes if pin.host_path else ():
        own = snapshot.volume_pins.get(VolumeKey(spec.name, volume.name))
        if own is not None and (own.node_id, own.host_path) == (pin.node_id, pin.host_path):
            name = shlex.quote(f"{spec.name}/{volume.key}")
            return f"{name} cannot be replicated or moved yet; {describe_release(pin)}"
    return ""


def _has_counterpart(spec: ProjectSpec, pin: VolumePin) -> bool:
    """Return whether a project mounts a pin's data, or has a volume with the same key."""
    names = {volume.name for volume in spec.volumes}
    names.update(mount.source for item in spec.services for mount in item.task.container.mounts)
    return not names.isdisjoint((pin.volume, spec.name + pin.volume.removeprefix(pin.project)))
