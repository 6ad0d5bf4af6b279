"""Applies the admin's defaults for `copies`, `volume_loss` and backups to the stored projects.

A project stays stored as its file has it, and the defaults are added wherever it is read. So they
hold after every kind of write, and never show up as a change of the file. A default that does not
suit some data is skipped there; each `explain_…` function says why, or returns "" if it applies.
"""

from __future__ import annotations

import fnmatch
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from functools import lru_cache
from typing import Final

from dray.compose.project.extensions.schedule import expand_shorthand
from dray.data.backups import find_source_problem, normalize_volume
from dray.data.kinds import DataKind, classify_path, find_bound_path
from dray.data.replication import find_least_loss_s, find_replication_obstacle
from dray.data.retention import read_default_retention
from dray.model import (
    GLOBAL_KINDS,
    BackupPolicy,
    MountKind,
    ServiceKey,
    ServiceRecord,
    ServiceSpec,
    VolumeSpec,
)
from dray.model.retention import DEFAULT_RETENTION, split_retention
from dray.scheduler.planning.reconcile.data.member_sets import find_set
from dray.scheduler.planning.reconcile.data.places import explain_foreign_pool, explain_shared_place
from dray.scheduler.planning.reconcile.data.users import (
    DataMount,
    list_all_data_mounts,
    list_services,
)
from dray.scheduler.planning.reconcile.data.volumes import is_external_pin_valid
from dray.scheduler.store.core.keys import PROTECTION_KEY
from dray.scheduler.store.core.snapshot import IndexKey, Snapshot, VolumeKey
from dray.units import format_duration
from dray.views import ProtectionDefaults, Role

_NO_DEFAULTS: Final = ProtectionDefaults()
_NO_POLICY: Final = BackupPolicy("", "")
_INDEXES_MAX: Final = 3  # a preview compares two snapshots, while the leader reads a third


def overlay_defaults(base: ProtectionDefaults, top: ProtectionDefaults) -> ProtectionDefaults:
    """Return `base` with every value that `top` sets."""
    values = {field.name: getattr(top, field.name) for field in fields(top)}
    if top.backup_keep is not None:  # a count and tiers are one setting
        base = replace(base, backup_keep_tiers=None)
    return replace(base, **{name: value for name, value in values.items() if value is not None})


def get_own_defaults(snapshot: Snapshot, project: str) -> ProtectionDefaults:
    """Return the defaults that are stored for exactly this project; "": for the cluster."""
    stored = snapshot.protection.defaults if snapshot.protection else ()
    index = bisect_left(stored, project, key=lambda defaults: defaults.project)
    is_found = index < len(stored) and stored[index].project == project
    return stored[index] if is_found else _NO_DEFAULTS


def resolve_defaults(snapshot: Snapshot, project: str) -> ProtectionDefaults:
    """Return a project's defaults, with those that it inherits; a preview inherits none."""
    if snapshot.protection is None:
        return _NO_DEFAULTS
    if snapshot.is_preview(project):
        return get_own_defaults(snapshot, project)
    return overlay_defaults(get_own_defaults(snapshot, ""), get_own_defaults(snapshot, project))


def explain_tenant(snapshot: Snapshot, project: str, own_value: object) -> str:
    """Return why the cluster's default gives a project nothing that a tenant could not ask for."""
    for user in snapshot.users.values() if own_value is None else ():
        if user.role is Role.TENANT and any(fnmatch.fnmatchcase(project, p) for p in user.projects):
            return f"the tenant {user.name} may change its project; allow it with -p {project}"
    return ""


# ---- copies


def with_default_copies(snapshot: Snapshot, project: str, volume: VolumeSpec) -> VolumeSpec:
    """Return a volume with the number of copies that it should have."""
    if volume.copies > 1 and explain_shared_place(snapshot, VolumeKey(project, volume.name)):
        return replace(volume, copies=1)
    is_damaged = PROTECTION_KEY in snapshot.damaged
    if (snapshot.protection is None and not is_damaged) or has_own_copies(volume):
        return volume
    if is_damaged:  # unknown defaults are no reason to convert anything
        pin = snapshot.volume_pins.get(VolumeKey(project, volume.name))
        state = pin.replication if pin and not volume.external else None
        copies = max(2, len(state.holders) + 1) if state and state.is_pooled else 1
    else:
        copies = resolve_defaults(snapshot, project).copies or 1
        copies = 1 if copies == 1 or explain_no_copies(snapshot, project, volume) else copies
    return volume if copies == 1 else replace(volume, copies=copies)


def has_own_copies(volume: VolumeSpec) -> bool:
    """Return whether a volume's file says how many copies it has."""
    return volume.copies > 1 or volume.has_explicit_single_copy


def explain_no_copies(snapshot: Snapshot, project: str, volume: VolumeSpec) -> str:
    """Return why a default above 1 does not apply to a volume without `copies`."""
    if obstacle := find_replication_obstacle(volume):
        return f"dray {obstacle[0]}"
    key = VolumeKey(project, volume.name)
    services = sorted(list_services(snapshot, key))
    for service in services:
        if snapshot.services[service].spec.mode.kind in GLOBAL_KINDS:
            return f"the global service {service.service} has it on each node"
    pin = snapshot.volume_pins.get(key)
    if pin is not None and pin.replication is not None and pin.replication.is_pooled:
        return ""  # none of the reasons below is worth stopping its services again
    if reason := explain_shared_place(snapshot, key) or explain_foreign_pool(snapshot, key):
        return reason
    if reason := explain_tenant(snapshot, project, get_own_defaults(snapshot, project).copies):
        return reason
    if reason := _explain_members(snapshot, services):
        return reason
    if len(snapshot.nodes) < 2:
        return "the cluster has one node; its services will pause when a second one joins"
    return ""


def _explain_members(snapshot: Snapshot, services: Iterable[ServiceKey]) -> str:
    """Return why members are left alone: one that restarts from older data can break its set."""
    for service in services:
        member_set = find_set(snapshot, service)
        if member_set is not None and not member_set.is_presumed:
            names = member_set.format_members(member_set.members)
            return f"{names} replicate each other; if they do not, set x-dray: {{set: false}}"
    return ""


# ---- volume_loss


def explain_no_default_loss(
    snapshot: Snapshot,
    project: str,
    volumes: Iterable[VolumeSpec],
    services: Mapping[ServiceKey, ServiceSpec],
    other_data: Collection[str],
) -> str:
    """Return why a project's default `volume_loss` does not apply to a group of volumes.

    Args:
        services: Those that mount any of them.
        other_data: What else these keep on the node, without a replica.
    """
    for key, spec in services.items():
        if spec.dray.has_explicit_wait:
            return f"{key.service} has `volume_loss: wait`"
    if other_data:
        return f"its services also need {', '.join(sorted(other_data)[:5])}, without a replica"
    slowest = max(volumes, key=lambda volume: volume.replication_interval_s)
    least_s = find_least_loss_s(slowest)
    if (resolve_defaults(snapshot, project).volume_loss_max_s or 0.0) < least_s:
        return f"`every` of {slowest.key} needs a volume_loss of {format_duration(least_s)} or more"
    return _explain_members(snapshot, services)


# ---- backups


@dataclass(frozen=True, slots=True)
class DataSource:
    """A volume that a project's services mount, or a host path that one of them writes to.

    Attributes:
        source: The volume's key, or the path.
        volume: None: it is a path.
    """

    project: str
    source: str
    volume: VolumeSpec | None
    mounts: tuple[DataMount, ...]

    @property
    def key(self) -> VolumeKey:
        """Return the key of its pin, unless each replica has one of its own."""
        return VolumeKey(self.project, self.volume.name if self.volume else self.source)


def list_data_sources(snapshot: Snapshot, project: str) -> list[DataSource]:
    """Return the data of a project, sorted by source."""
    mounts: defaultdict[str, list[DataMount]] = defaultdict(list)
    for record in _index_services(IndexKey(snapshot, (snapshot.services,))).get(project, ()):
        for mount in list_all_data_mounts(snapshot, record):
            is_path = mount.mount.kind is MountKind.BIND
            if mount.volume or (is_path and not mount.mount.read_only):
                mounts[mount.mount.source].append(mount)
    return [
        DataSource(project, source, items[0].volume, tuple(items))
        for source, items in sorted(mounts.items())
        if _is_data(source, items)
    ]


def _is_data(source: str, mounts: Sequence[DataMount]) -> bool:
    """Return False for a system path, and for a host's directory that is only read."""
    volume = mounts[0].volume
    if not (path := find_bound_path(volume) if volume else normalize_volume(source)):
        return True
    is_written = any(not item.mount.read_only for item in mounts)
    return is_written and classify_path(path) is DataKind.HOST_PATH


@lru_cache(maxsize=_INDEXES_MAX)
def _index_services(key: IndexKey) -> Mapping[str, list[ServiceRecord]]:
    records: defaultdict[str, list[ServiceRecord]] = defaultdict(list)
    for service, record in key.snapshot.services.items():
        if record.spec.dray.run is None:
            records[service.project].append(record)
    return dict(records)


def list_backup_policies(snapshot: Snapshot, project: str) -> tuple[BackupPolicy, ...]:
    """Return the policies that are in force: those of a project's file, and the default ones."""
    record = snapshot.projects.get(project)
    stored = record.spec.backups if record else ()
    policies = [policy for policy in stored if not policy.is_opt_out]
    defaults = resolve_defaults(snapshot, project)
    if not defaults.backup_target:
        return tuple(policies)
    schedule = expand_shorthand(defaults.backup_schedule or _NO_POLICY.schedule)
    keep, tiers = split_retention(read_default_retention(defaults) or DEFAULT_RETENTION)
    policy = BackupPolicy("", defaults.backup_target, schedule, keep=keep, keep_tiers=tiers)
    decided = {normalize_volume(policy.volume) for policy in stored}
    for data in list_data_sources(snapshot, project):
        name = normalize_volume(data.source)
        if name not in decided and not explain_no_backup(snapshot, data):
            decided.add(name)
            policies.append(replace(policy, volume=data.source))
    return tuple(policies)


def explain_no_backup(snapshot: Snapshot, data: DataSource) -> str:
    """Return why the default backup does not apply to data without `backup`."""
    volume, pin = data.volume, snapshot.volume_pins.get(data.key)
    if problem := find_source_problem(data.source, volume and replace(volume, external=False)):
        return f"dray {problem[0]}"
    for mount in data.mounts:
        if mount.record.spec.mode.kind in GLOBAL_KINDS and not mount.mount.read_only:
            return f"the global service {mount.service.service} has it on each node"
    if all(mount.record.spec.mode.kind in GLOBAL_KINDS for mount in data.mounts):
        return "only global services read it"
    if pin is not None and pin.export:
        return f"it is on the network file system {pin.export}; back it up on its server"
    if volume is not None and not (volume.external or find_bound_path(volume)):
        return ""
    if (status := snapshot.backup_statuses.get(data.key)) is not None and status.is_file:
        return "it is a single file; mount the directory that contains it"
    is_external = volume is not None and volume.external
    if is_external and not (
        pin is not None
        and all(is_external_pin_valid(snapshot, pin, m.record.spec) for m in data.mounts)
    ):
        return "it is external, and belongs to another project or is not tied to one node's disk"
    own_target = get_own_defaults(snapshot, data.project).backup_target
    return explain_tenant(snapshot, data.project, own_target)
