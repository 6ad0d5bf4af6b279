"""Describes how all data is protected, what a change would do to it, and what is left out."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace

from dray.data.backups import normalize_volume
from dray.data.kinds import find_bound_path
from dray.machine.core.capabilities import Use
from dray.model import BackupPolicy, VolumeSpec
from dray.scheduler.features.protection.core import remedies
from dray.scheduler.features.volumes.core.health import explain_lost_quorum
from dray.scheduler.features.volumes.core.host_paths import is_path_kept_live
from dray.scheduler.features.volumes.core.intents import explain_premature_conversion
from dray.scheduler.planning.reconcile.data import protection
from dray.scheduler.planning.reconcile.data.copies import pinned_node_name
from dray.scheduler.planning.reconcile.data.protection import DataSource
from dray.scheduler.planning.replication.drains import explain_anonymous_data
from dray.scheduler.planning.replication.groups import VolumeGroup, list_groups
from dray.scheduler.planning.replication.layers import find_layer_refusal
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.views import DataProtection, ProtectionDefaults


def describe_change(
    view: ReplicationView, after: Snapshot, projects: Collection[str]
) -> list[DataProtection]:
    """Return the data of some projects, or of all, as it is protected after a change."""
    now = list(_describe_all(view, projects))
    if after is view.snapshot:
        return now
    then = _describe_all(replace(view, snapshot=after), projects)
    return [
        replace(new, is_changed=_get_settings(old) != _get_settings(new))
        for old, new in zip(now, then, strict=True)
    ]


def _get_settings(data: DataProtection) -> DataProtection:
    return replace(data, gaps=(), unaccepted_gaps=(), paused_services=())


def _describe_all(view: ReplicationView, projects: Collection[str]) -> Iterator[DataProtection]:
    snapshot = view.snapshot
    groups = {
        volume.key: group
        for group in list_groups(snapshot, is_preview=True)
        for volume in group.volumes
    }
    for project in sorted(snapshot.projects.keys() & (projects or snapshot.projects)):
        defaults = protection.resolve_defaults(snapshot, project)
        in_force = protection.list_backup_policies(snapshot, project)
        stored = snapshot.projects[project].spec.backups
        policies = {normalize_volume(policy.volume): policy for policy in (*stored, *in_force)}
        for data in protection.list_data_sources(snapshot, project):
            yield _describe(view, data, defaults, groups.get(data.key), policies)


def _describe(
    view: ReplicationView,
    data: DataSource,
    defaults: ProtectionDefaults,
    group: VolumeGroup | None,
    policies: Mapping[str, BackupPolicy],
) -> DataProtection:
    snapshot, pin = view.snapshot, view.snapshot.volume_pins.get(data.key)
    volume = data.volume and protection.with_default_copies(snapshot, data.project, data.volume)
    policy = policies.get(normalize_volume(data.source))
    gaps = {
        "no replica": _explain_no_replica(view, data, volume, defaults, group),
        "no failover": _explain_no_failover(view, group, defaults) if group else "",
        "no backup": _explain_no_backup(view, data, policy, defaults),
    }
    result = DataProtection(
        data.project,
        data.source,
        data.key.volume,
        pinned_node_name(snapshot, pin) if pin else "",
        copies=volume.copies if volume else 1,
        gaps=tuple(f"{kind}: {reason}" for kind, reason in gaps.items() if reason),
        unaccepted_gaps=_list_unaccepted(snapshot, data, gaps, group, policy),
        host_path=pin.host_path if pin and not pin.is_removed else "",
        is_host_path_live=pin is not None and is_path_kept_live(view.observed.nodes, pin),
    )
    if policy is not None and not policy.is_opt_out:
        result = replace(
            result,
            backup_target=policy.target,
            backup_schedule=policy.schedule,
            backup_keep=policy.keep,
            backup_keep_tiers=policy.keep_tiers,
        )
    return _add_group(view, result, data.key, group) if group else result


def _list_unaccepted(
    snapshot: Snapshot,
    data: DataSource,
    gaps: Mapping[str, str],
    group: VolumeGroup | None,
    policy: BackupPolicy | None,
) -> tuple[str, ...]:
    if not any(gaps.values()) or not remedies.is_own_written_data(snapshot, data):
        return ()
    advice = {
        "no replica": remedies.advise_on_replica(snapshot, data),
        "no failover": remedies.advise_on_failover(snapshot, group) if group else "",
        "no backup": remedies.advise_on_backup(data, policy),
    }
    return tuple(
        f"{kind}: {reason}; {advice[kind]}"
        for kind, reason in gaps.items()
        if reason and advice[kind]
    )


def _add_group(
    view: ReplicationView, result: DataProtection, key: VolumeKey, group: VolumeGroup
) -> DataProtection:
    needs_conversion = any(v.key == key and v.needs_conversion for v in group.volumes)
    pauses = needs_conversion and not find_layer_refusal(
        view.snapshot, view.observed.nodes, group.keys
    )
    paused = group.running_services if pauses else ()
    return replace(
        result,
        volume_loss_max_s=group.loss_max_s if result.copies > 1 else 0.0,
        needs_conversion=needs_conversion,
        paused_services=tuple(f"{service.project}/{service.service}" for service in paused),
    )


def _explain_no_replica(
    view: ReplicationView,
    data: DataSource,
    volume: VolumeSpec | None,
    defaults: ProtectionDefaults,
    group: VolumeGroup | None,
) -> str:
    if volume is not None and volume.copies > 1:
        return _explain_no_conversion(view, group, data.key) if group else ""
    if (defaults.copies or 1) == 1:
        return ""
    if volume is None:
        # An import marks a file that it could not link; its Compose file has a relative path.
        if any(item.mount.bind and not item.mount.bind.create_host_path for item in data.mounts):
            return (
                "dray cannot replicate a bind mount; add `:ro` if its services only read it, or "
                "move it into a directory that is a volume"
            )
        return "dray cannot replicate a host path; use a named volume or a relative path"
    if volume.has_explicit_single_copy:
        return "its file has `copies: 1`"
    if find_bound_path(volume):
        return "dray cannot replicate a volume that binds a host path; use a plain named volume"
    return protection.explain_no_copies(view.snapshot, data.project, volume)


def _explain_no_conversion(view: ReplicationView, group: VolumeGroup, key: VolumeKey) -> str:
    needs_pause = any(volume.key == key and volume.needs_conversion for volume in group.volumes)
    refusal = needs_pause and find_layer_refusal(view.snapshot, view.observed.nodes, group.keys)
    return str(refusal) if refusal else explain_premature_conversion(view, group)


def _explain_no_failover(
    view: ReplicationView, group: VolumeGroup, defaults: ProtectionDefaults
) -> str:
    if group.copies == 1:
        return ""
    if group.loss_max_s:
        return explain_anonymous_data(group, view) or explain_lost_quorum(view, group.node_id)
    if not defaults.volume_loss_max_s:
        return ""
    specs = (volume.spec for volume in group.volumes)
    return protection.explain_no_default_loss(
        view.snapshot, group.key.project, specs, group.services, group.other_data
    )


def _explain_no_backup(
    view: ReplicationView,
    data: DataSource,
    policy: BackupPolicy | None,
    defaults: ProtectionDefaults,
) -> str:
    if policy is not None and not policy.is_opt_out:
        if policy.target not in view.snapshot.backup_targets:
            return f"there is no backup target {policy.target}"
        pin = view.snapshot.volume_pins.get(data.key)
        return view.explain_gap(pin.node_id, Use.BACKUPS) if pin else ""
    if not defaults.backup_target:
        return ""
    if policy is not None:
        return "its file has `backup: false`"
    return protection.explain_no_backup(view.snapshot, data)
