"""Decides what an apply does to volumes with new options, driver or labels; warns of new names.

Docker uses them only when it creates a volume, and later returns the existing one. So a volume that
holds data stays as it is, or the change is refused: data is never replaced by an empty volume. A
volume without its own data (tmpfs, NFS, a bound directory …) is recreated under another name, since
containers may still use the first one. The project's record keeps that name.

Switching between one volume per replica and one shared by all is refused too, because only the
first replica would keep its data.
"""

from __future__ import annotations

import dataclasses
import itertools
import posixpath
import re
import shlex
from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Final

from dray.cluster.directories import is_directory_key
from dray.data.kinds import classify_driver
from dray.errors import FailedPrecondition
from dray.model import (
    GLOBAL_KINDS,
    MountKind,
    ProjectSpec,
    ServiceRecord,
    VolumeSpec,
    keeps_data,
)
from dray.scheduler.commands.core.draft import Draft, add_pins
from dray.scheduler.planning.reconcile.data.users import (
    DataMount,
    list_all_data_mounts,
    list_data_mounts,
)
from dray.scheduler.state.core.lookup import revisions_of, services_of
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.templates.swarm import REPLICA_VOLUME_SUFFIX, ValueScope, has_placeholders

_RECREATED_NAME_PATTERN: Final = re.compile(r"(.+)\.anew(\d+)")
_CREATION_FIELDS: Final = ("driver", "driver_opts", "labels")


def resolve_volume_names(snapshot: Snapshot, spec: ProjectSpec) -> ProjectSpec:
    """Return a project whose volumes have the names that they go by in Docker.

    Raises:
        FailedPrecondition: A volume with data cannot become what is asked for, or replicas would
            get another one.
    """
    record = snapshot.projects.get(spec.name)
    if record is None:
        return spec
    before = {volume.key: volume for volume in record.spec.volumes if not volume.external}
    for volume in spec.volumes:
        if volume.key in before and not volume.external:
            _refuse_sharing_change(snapshot, spec, before[volume.key].name, volume)
    volumes = tuple(
        _resolve_name(snapshot, spec.name, before[volume.key], volume)
        if volume.key in before and not volume.external
        else volume
        for volume in spec.volumes
    )
    return spec if volumes == spec.volumes else dataclasses.replace(spec, volumes=volumes)


def _refuse_sharing_change(
    snapshot: Snapshot, spec: ProjectSpec, old_name: str, volume: VolumeSpec
) -> None:
    """Refuse that replicas which share a volume get one each, or the other way round."""
    if volume.name == f"{old_name}{REPLICA_VOLUME_SUFFIX}":
        change = "share it, and all but the first would start with an empty volume of their own"
    elif old_name == f"{volume.name}{REPLICA_VOLUME_SUFFIX}":
        change = "have one each, and all would use that of the first"
    else:
        return
    requested = {service.name: service for service in spec.services}
    for name, record in sorted(services_of(snapshot, spec.name).items()):
        is_single = requested.get(name, record.spec).mode.replicas <= 1
        if (
            is_single
            or not _mounts_volume(record, volume)
            or _last_nonzero_replicas(snapshot, record) <= 1
        ):
            continue
        path = f"volumes.{volume.key}"
        raise FailedPrecondition(
            f"{path}: the replicas of {name} {change}",
            hint=f"to keep the data of the first one, run `dray scale {spec.name}/{name}=1` "
            "before; or name another volume with `name:`, or restore `replicas` and "
            "`max_replicas_per_node`",
            context={"field": path},
        )


def _last_nonzero_replicas(snapshot: Snapshot, record: ServiceRecord) -> int:
    """Return how many replicas a service has, or had before it was stopped."""
    numbers = (revision.spec.mode.replicas for revision in revisions_of(snapshot, record))
    return next(filter(None, numbers), 0)


def _mounts_volume(record: ServiceRecord, volume: VolumeSpec) -> bool:
    return any(
        mount.source == volume.key and mount.kind is MountKind.VOLUME
        for mount in record.spec.task.container.mounts
    )


def _resolve_name(snapshot: Snapshot, project: str, old: VolumeSpec, new: VolumeSpec) -> VolumeSpec:
    """Return a previously declared volume under its existing name, or a new one if recreated."""
    recreated = _RECREATED_NAME_PATTERN.fullmatch(old.name)
    if new.name not in (old.name, recreated[1] if recreated else ""):
        # Its name is new in the file, too: another volume, with the data that it may have.
        is_known = VolumeKey(project, new.name) in snapshot.volume_pins
        return (
            new
            if _stores_own_data(new) or not is_known
            else _with_unused_name(snapshot, project, new)
        )
    changed = [field for field in _CREATION_FIELDS if getattr(old, field) != getattr(new, field)]
    pin = snapshot.volume_pins.get(VolumeKey(project, old.name))
    if not changed or (pin is None and not _may_exist_without_pin(snapshot, project, old)):
        return dataclasses.replace(new, name=old.name)
    if _stores_own_data(old) and (pin is None or pin.is_made):
        path = f"volumes.{new.key}"
        raise FailedPrecondition(
            f"{path}: volume {old.name} exists with data, and its {_format_fields(changed)} cannot "
            "be changed any more",
            hint="undo the change in the file, or name another volume with `name:`; `dray down "
            "--volumes` removes the data",
            context={"field": f"{path}.{changed[0]}"},
        )
    return _with_unused_name(snapshot, project, new, int(recreated[2]) + 1 if recreated else 2)


def _with_unused_name(
    snapshot: Snapshot, project: str, volume: VolumeSpec, first: int = 2
) -> VolumeSpec:
    """Return a volume under a name that none of the project's has had."""
    names = (f"{volume.name}.anew{number}" for number in itertools.count(first))
    pins = snapshot.volume_pins
    free = next(name for name in names if VolumeKey(project, name) not in pins)
    return dataclasses.replace(volume, name=free)


def _format_fields(changed: list[str]) -> str:
    words = {"driver": "driver", "driver_opts": "options", "labels": "labels"}
    return " and ".join(words[field] for field in changed)


def _stores_own_data(volume: VolumeSpec) -> bool:
    return keeps_data(volume.driver, volume.driver_opts)


def _may_exist_without_pin(snapshot: Snapshot, project: str, volume: VolumeSpec) -> bool:
    """Return whether a node may have created a volume that has no pin.

    Volumes of services with a task on every node have none, nor have those whose data is elsewhere
    or another driver's, nor any by the name that the file gives it with placeholders: then it is
    enough that a task could have been there, now or before.
    """
    is_pinned = classify_driver(
        volume.driver, volume.driver_opts
    ).is_managed and not has_placeholders(volume.name)
    return any(
        record.project == project
        and (not is_pinned or record.spec.mode.kind in GLOBAL_KINDS)
        and _mounts_volume(record, volume)
        for record in (*snapshot.services.values(), *snapshot.revisions.values())
    )


def allow_conversions(snapshot: Snapshot, draft: Draft) -> Draft:
    """Add to the draft of an apply that its project's failed conversions are tried again."""
    pins = [
        replace(pin, replication=replace(state, conversion_error="", problem=""))
        for pin in snapshot.volume_pins.values()
        if pin.project == draft.project and (state := pin.replication) and state.conversion_error
    ]
    return add_pins(snapshot, draft, pins)


def list_empty_volume_warnings(
    before: Snapshot, after: Snapshot, project: str, orphans: Collection[str] = ()
) -> Iterator[str]:
    """Yield a warning for each new volume at a path where a service had data.

    A new service is compared with those that the apply removes or orphans: it may be one, renamed.
    """
    old, new = services_of(before, project), services_of(after, project)
    stored = {name: list_all_data_mounts(before, record) for name, record in old.items()}
    if not any(stored.values()):
        return
    with_data = {
        pin.volume
        for pin in before.volume_pins.values()
        if not pin.is_removed and (pin.is_made or pin.volume.startswith("/"))
    }
    gone = [m for name in sorted(old) if name not in new or name in orphans for m in stored[name]]
    reported = set()
    for name, record in sorted(new.items()):
        for mount in list_data_mounts(after, record):
            volume = mount.volume
            if volume is None or volume.external or mount.expand(1) in with_data:
                continue
            if (
                not classify_driver(volume.driver, volume.driver_opts).is_managed
                or volume.name in reported
            ):
                continue
            for earlier in stored.get(name, gone):
                if _has_same_target(earlier, mount) and earlier.expand(1) in with_data:
                    reported.add(volume.name)
                    yield _describe_replacement(earlier, mount)
                    break


def _has_same_target(one: DataMount, other: DataMount) -> bool:
    return posixpath.normpath(one.mount.target) == posixpath.normpath(other.mount.target)


def _describe_replacement(old: DataMount, new: DataMount) -> str:
    name = old.expand(1)
    if is_directory_key(old.mount.source) or is_directory_key(new.mount.source):
        return _describe_directory_replacement(old, new)
    text = (
        f"{new.service.service} starts empty: {new.mount.target} gets the new volume "
        f"{new.expand(1)}, and the data stays in {name}. To keep it, "
    )
    if old.mount.kind is MountKind.BIND:
        return f"{text}mount {name} again, or copy it into the volume"
    # A template may depend on the service's name; the loader adds the replicas' suffix.
    kept = old.name.removesuffix(REPLICA_VOLUME_SUFFIX) if old.scope is ValueScope.SLOT else name
    value = f"'{kept}'" if has_placeholders(kept) else kept
    return f"{text}deploy with `name: {value}` under volumes.{new.mount.source}"


def _describe_directory_replacement(old: DataMount, new: DataMount) -> str:
    """Return the warning if one of both is a local directory, which has no `name:` in a file."""
    name, project, source = old.expand(1), new.service.project, new.mount.source
    text = (
        f"{new.service.service} starts empty: {new.mount.target} gets a new volume for {source}, "
        f"and the data of {old.mount.source} stays in {name}. To keep it, mount "
        f"{old.mount.source} again"
    )
    if old.mount.kind is MountKind.BIND:
        return f"{text}, or copy it into the volume"
    if not is_directory_key(source):
        return f"{text}, or deploy with `name: {name}` under volumes.{source}"
    return (
        f"{text}; or stop {new.service.service}, and run `dray volume cp {project}/{name}:/. DIR` "
        f"and `dray volume cp DIR/. {shlex.quote(f'{project}/{source}')}:/`"
    )
