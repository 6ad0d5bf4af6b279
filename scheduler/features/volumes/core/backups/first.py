"""Finds the data that should have a backup and has none, and decides when it gets its first."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final

from dray.cluster.problem_kinds import ProblemKind
from dray.model import ONLY_BY_HAND
from dray.scheduler.features.volumes.core.backups.status import find_status
from dray.scheduler.features.volumes.core.backups.volumes import PolicyVolume, list_policy_volumes
from dray.scheduler.planning.reconcile.data.anonymous_volumes import list_project_volumes
from dray.scheduler.planning.reconcile.data.protection import resolve_defaults, with_default_copies
from dray.scheduler.state.core.symptoms import Symptom, suggest
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.volume_records import BackupStatus, VolumeReplication
from dray.views import Problem, Risk
from dray.views.text import join_truncated

CONVERSION_WAIT_MAX_S: Final = 600.0
_NAMES_SHOWN_MAX: Final = 5


def is_first_backup_due(
    snapshot: Snapshot, volume: PolicyVolume, status: BackupStatus, now_unix_s: float
) -> bool:
    """Return whether `dray cluster protect` has asked for a backup that was never tried.

    Later data waits for its schedule: a new, empty volume may be about to be restored, and its
    backup would then be the latest one.
    """
    pin, project = volume.pin, volume.key.project
    if pin is None or snapshot.protection is None or not _is_scheduled(volume):
        return False
    if status.backups.succeeded_unix_s or status.backups.failures:
        return False
    asked_unix_s = snapshot.protection.changed_unix_s
    is_later_data = (pin.first_pinned_unix_s or pin.since_unix_s) > asked_unix_s
    if is_later_data or not resolve_defaults(snapshot, project).backup_target:
        return False
    # After its conversion a volume is saved from a snapshot, which needs no copy on its disk.
    state = pin.replication or VolumeReplication()
    specs = (spec for spec in list_project_volumes(snapshot, project) if spec.name == pin.volume)
    awaits_conversion = not (state.is_pooled or state.problem) and any(
        with_default_copies(snapshot, project, spec).copies > 1 for spec in specs
    )
    return not awaits_conversion or now_unix_s - asked_unix_s >= CONVERSION_WAIT_MAX_S


def list_unsaved_risks(snapshot: Snapshot) -> Iterator[Risk]:
    """Yield a risk for each project with data whose schedule has made no backup yet."""
    unsaved: dict[str, list[str]] = {}
    for volume in list_policy_volumes(snapshot):
        status = find_status(snapshot, volume)
        if status and _is_scheduled(volume) and not status.backups.succeeded_unix_s:
            unsaved.setdefault(volume.key.project, []).append(volume.label)
    for project, labels in unsaved.items():
        effect = f"{project} has no backup yet of {join_truncated(labels, _NAMES_SHOWN_MAX)}"
        yield Risk("", "degraded", "backup", effect, f"dray volume backup {project}", project)


def list_unsaved_symptoms(snapshot: Snapshot) -> Iterator[Symptom]:
    """Yield a warning for each of those risks."""
    for risk in list_unsaved_risks(snapshot):
        problem = Problem(
            ProblemKind.BACKUP,
            risk.project,
            risk.project,
            message=risk.effect,
            next_step=risk.fix,
            headline=risk.effect,
            actions=(suggest(risk.fix, "back it up now"),),
        )
        yield Symptom("no backup yet", math.inf, problem, is_warning=True)


def _is_scheduled(volume: PolicyVolume) -> bool:
    return volume.policy.schedule not in ("", ONLY_BY_HAND)
