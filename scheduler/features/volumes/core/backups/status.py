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
from dray.scheduler.features.volumes.core.backups.history import date_failure
from dray.scheduler.features.volumes.core.backups.volumes import PolicyVolume, list_policy_volumes
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.planning.reconcile.data.copies import NodeObservations, pinned_node_name
from dray.scheduler.planning.reconcile.data.protection import (
    list_backup_policies,
    list_data_sources,
)
from dray.scheduler.planning.reconcile.data.users import strip_slot_suffix
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.scheduler.store.core.volume_records import BackupStatus
from dray.views import BackupTarget, ProtectedVolume, RunHistory, TransferProgress


def find_status(snapshot: Snapshot, volume: PolicyVolume) -> BackupStatus | None:
    """Return a volume's results; None: it has none with the repository of its present target.

    A new policy starts without results, so that its first backup is due.
    """
    status = snapshot.backup_statuses.get(volume.key)
    # Backups are found by the Compose key, so a volume whose key has changed has none.
    if status is None or status.label not in ("", volume.label):
        return None
    target = volume.policy.target
    is_current = status.is_unscheduled == (not target)
    return status if is_current and name_target(snapshot, status.url, target) else None


def name_target(snapshot: Snapshot, url: str, wanted: str = "") -> str:
    """Return the wanted target or any, if it has a repository's URL; otherwise empty."""
    targets = snapshot.backup_targets.items()
    return min((n for n, item in targets if item.spec.url == url and wanted in ("", n)), default="")


def list_unscheduled_statuses(snapshot: Snapshot) -> dict[VolumeKey, BackupStatus]:
    """Return the results of backups by hand whose data and target still exist."""
    return {
        key: status
        for key, status in snapshot.backup_statuses.items()
        if status.is_unscheduled and name_target(snapshot, status.url)
        if (pin := snapshot.volume_pins.get(key)) and not pin.is_removed
    }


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
            next_s = _find_next_verification(snapshot, volume, status)
            yield _with_results(replace(view, next_verification_unix_s=next_s), status)
        else:
            yield view


def describe_unscheduled_volumes(
    snapshot: Snapshot, project: str, running: Mapping[VolumeKey, TransferProgress]
) -> Iterator[ProtectedVolume]:
    """Yield the volumes without a policy that have results, of one project or of all."""
    statuses = list_unscheduled_statuses(snapshot)
    for key in sorted(statuses, key=lambda key: (key.project, statuses[key].label)):
        if project in ("", key.project):
            view = ProtectedVolume(
                key.project,
                statuses[key].label,
                strip_slot_suffix(key.volume),
                pinned_node_name(snapshot, snapshot.volume_pins[key]),
                name_target(snapshot, statuses[key].url),
                running=running.get(key),
            )
            yield _with_results(view, statuses[key])


def _with_results(view: ProtectedVolume, status: BackupStatus) -> ProtectedVolume:
    return replace(
        view,
        backups=date_failure(status.backups),
        verifications=date_failure(status.verifications),
        warning=status.shrinkage or status.warning,
        is_suspect=bool(status.shrinkage),
    )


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
        failures = (date_failure(runs).problem for runs in (target.image_backups, target.expiries))
        problem = "; ".join(filter(None, (describe_damage(target), *failures)))
        backups = date_failure(target.cluster_backups)
        yield BackupTarget(name, target.spec, counts[name], backups, problem)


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
