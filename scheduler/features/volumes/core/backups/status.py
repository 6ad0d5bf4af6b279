"""Describes backup targets and protected volumes for users."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace

from dray.compose.project.extensions.schedule import expand_shorthand
from dray.data.backups import normalize_volume
from dray.errors import DrayError
from dray.model import ONLY_BY_HAND, EventKind, EventLevel, ProjectSpec
from dray.scheduler.features.volumes.core.backups.damage import (
    describe_damage,
    resolve_verification_schedule,
)
from dray.scheduler.features.volumes.core.backups.volumes import PolicyVolume, list_policy_volumes
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.planning.reconcile.data.copies import NodeObservations, pinned_node_name
from dray.scheduler.planning.reconcile.data.protection import (
    list_backup_policies,
    list_data_sources,
)
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.scheduler.store.core.volume_records import BackupStatus
from dray.views import BackupTarget, ProtectedVolume, RunHistory, TransferProgress


def find_status(snapshot: Snapshot, volume: PolicyVolume) -> BackupStatus | None:
    """Return a volume's results; None: it has none with the repository of its present target."""
    status = snapshot.backup_statuses.get(volume.key)
    target = snapshot.backup_targets.get(volume.policy.target)
    # Backups are found by the Compose key, so a volume whose key has changed has none.
    is_same = status is not None and status.label in ("", volume.label)
    return status if status and is_same and target and status.url == target.spec.url else None


def describe_protected_volumes(
    snapshot: Snapshot, project: str, running: Mapping[VolumeKey, TransferProgress]
) -> Iterator[ProtectedVolume]:
    """Yield the volumes with a policy, of one project or of all."""
    for volume in list_policy_volumes(snapshot, project):
        policy = volume.policy
        view = ProtectedVolume(
            volume.key.project,
            volume.label,
            volume.name_on_node,
            pinned_node_name(snapshot, volume.pin) if volume.pin else "",
            policy.target,
            policy.schedule,
            running=running.get(volume.key),
            retention=policy.retention,
        )
        if policy.target not in snapshot.backup_targets:
            yield replace(view, backups=RunHistory(problem=_describe_missing_target(policy.target)))
        elif (status := find_status(snapshot, volume)) is not None:
            yield replace(
                view,
                backups=status.backups,
                verifications=status.verifications,
                warning=status.shrinkage or status.warning,
                is_suspect=bool(status.shrinkage),
                next_verification_unix_s=_find_next_verification(snapshot, volume, status),
            )
        else:
            yield view


def _find_next_verification(
    snapshot: Snapshot, volume: PolicyVolume, status: BackupStatus
) -> float:
    text, since_s = resolve_verification_schedule(snapshot.cluster.cluster_id, volume, status)
    if text in ("", ONLY_BY_HAND) or not status.backups.succeeded_unix_s:
        return 0.0
    try:
        schedule = Schedule.parse(expand_shorthand(text), volume.policy.timezone)
    except DrayError:  # this manager lacks the time zone
        return 0.0
    history = status.verifications
    last_s = max(since_s, history.succeeded_unix_s, history.failed_unix_s)
    return schedule.next_time_after(last_s) or 0.0


def describe_unprotected_data(
    snapshot: Snapshot, nodes: NodeObservations, project: str
) -> Iterator[ProtectedVolume]:
    """Yield the data that services mount and no policy backs up, of one project or of all."""
    for name in sorted(snapshot.projects.keys() & ({project} if project else snapshot.projects)):
        policies = list_backup_policies(snapshot, name)
        covered = {normalize_volume(policy.volume) for policy in policies}
        for data in list_data_sources(snapshot, name):
            if normalize_volume(data.source) not in covered:
                pin = snapshot.volume_pins.get(data.key)
                node = pinned_node_name(snapshot, pin) if pin else ""
                observed = nodes.get(pin.node_id) if pin else None
                has_database = observed is not None and data.key.volume in observed.database_volumes
                yield ProtectedVolume(
                    name, data.source, data.key.volume, node, has_database=has_database
                )


def describe_targets(snapshot: Snapshot) -> Iterator[BackupTarget]:
    """Yield the backup targets by name."""
    counts = Counter(volume.policy.target for volume in list_policy_volumes(snapshot))
    for name, target in sorted(snapshot.backup_targets.items()):
        problems = (describe_damage(target), target.image_backups.problem, target.expiries.problem)
        problem = "; ".join(filter(None, problems))
        yield BackupTarget(name, target.spec, counts[name], target.cluster_backups, problem)


def list_missing_target_warnings(snapshot: Snapshot, project: ProjectSpec) -> Iterator[str]:
    """Yield a warning for each policy of a project that names no existing target."""
    for policy in project.backups:
        if policy.target not in snapshot.backup_targets and not policy.is_opt_out:
            cause = _describe_missing_target(policy.target)
            yield f"{project.name}/{policy.volume} is not backed up: {cause}"


def list_missing_target_events(snapshot: Snapshot) -> Iterator[EventDraft]:
    """Yield a warning event for each policy that names no existing target."""
    for project in snapshot.projects:
        for policy in list_backup_policies(snapshot, project):
            if policy.target not in snapshot.backup_targets:
                yield EventDraft(
                    EventKind.VOLUME,
                    EventLevel.WARNING,
                    f"{project}/{policy.volume}",
                    f"it is not backed up: {_describe_missing_target(policy.target)}",
                    "backup target missing",
                )


def _describe_missing_target(name: str) -> str:
    return f"there is no backup target {name}; an admin adds it with `dray backup-target add`"
