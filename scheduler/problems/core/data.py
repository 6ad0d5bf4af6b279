"""Finds what is wrong with backups, replicated volumes and certificates."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final

from dray.compose.project.extensions.schedule import expand_shorthand
from dray.errors import DrayError
from dray.model import ONLY_BY_HAND
from dray.scheduler.ingress.core.status import certificate_warnings, format_time
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.planning.reconcile.data.copies import volume_display_name
from dray.scheduler.problems.core.tracking import Symptom
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.scheduler.volumes.backups.core.status import describe_protected_volumes, describe_targets
from dray.views import Problem, ProtectedVolume

__all__ = ["list_backup_symptoms", "list_certificate_symptoms", "list_replication_symptoms"]

BACKUP_GRACE_S: Final = 120.0  # the first retry comes after a minute
BACKUP_DELAY_MAX_S: Final = 26 * 3_600.0  # longer than any time zone's offset, and most backups
CERTIFICATE_GRACE_S: Final = 300.0  # DNS may be set up after the deployment


def list_backup_symptoms(snapshot: Snapshot, now_unix_s: float) -> Iterator[Symptom]:
    """Yield the backups, verifications and expiries that fail or are overdue."""
    for target in describe_targets(snapshot):
        for topic, text, cause in (
            ("cluster backup", "the cluster's backup failed", target.cluster_backups.problem),
            ("expiry", "old backups were not removed", target.problem),
        ):
            if cause:
                subject, step = f"backup target {target.name}", "dray backup-target ls"
                problem = Problem("backup", subject, message=f"{text}: {cause}", next_step=step)
                yield Symptom(topic, BACKUP_GRACE_S, problem)
    for volume in describe_protected_volumes(snapshot, "", {}):
        name = f"{volume.project}/{volume.volume}"
        delay = _describe_delay(snapshot, volume, now_unix_s)
        for topic, text, cause, command in (
            ("backup", "it is not backed up", volume.backups.problem or delay, "backup"),
            ("verification", "its backup is not verified", volume.verifications.problem, "verify"),
        ):
            if cause:
                step = f"dray volume {command} {name}"
                problem = Problem("backup", name, volume.project, "", "", f"{text}: {cause}", step)
                yield Symptom(topic, BACKUP_GRACE_S, problem)


def _describe_delay(snapshot: Snapshot, volume: ProtectedVolume, now_unix_s: float) -> str:
    """Return since when a backup is overdue although none has failed, as when one hangs."""
    status = snapshot.backup_statuses.get(VolumeKey(volume.project, volume.name))
    if status is None or volume.schedule in ("", ONLY_BY_HAND):
        return ""
    last_unix_s = max(status.since_unix_s, volume.backups.succeeded_unix_s)
    with contextlib.suppress(DrayError):
        due_unix_s = Schedule.parse(expand_shorthand(volume.schedule)).next_time_after(last_unix_s)
        if due_unix_s is not None and now_unix_s - due_unix_s > BACKUP_DELAY_MAX_S:
            return f"no backup has finished since {format_time(last_unix_s)}"
    return ""


def list_replication_symptoms(snapshot: Snapshot) -> Iterator[Symptom]:
    """Yield the volumes that are less protected than they should be; that has lasted already."""
    for pin in snapshot.volume_pins.values():
        if pin.replication and pin.replication.problem and pin.project in snapshot.projects:
            name, step = volume_display_name(snapshot, pin), f"dray volume ls -p {pin.project}"
            problem = Problem(
                "replication", name, pin.project, "", "", pin.replication.problem, step
            )
            yield Symptom("replication", 0.0, problem)


def list_certificate_symptoms(snapshot: Snapshot, now_unix_s: float) -> Iterator[Symptom]:
    """Yield the ingress certificates that cannot be obtained, or expire."""
    statuses = certificate_warnings(snapshot, now_unix_s)
    owners = {
        host: (key.project, key.service)
        for key, record in (snapshot.services.items() if statuses else ())
        for route in record.spec.dray.ingress
        for host in route.hosts
    }
    for status in statuses:
        verb = "has expired" if status.ends_unix_s <= now_unix_s else "expires"
        parts = (
            f"its certificate {verb} on {format_time(status.ends_unix_s)}" * status.is_expiring,
            f"no new certificate: {status.problem}" * bool(status.problem),
        )
        project, service = owners.get(status.host, ("", ""))
        message = "; ".join(filter(None, parts))
        problem = Problem(
            "certificate", status.host, project, service, "", message, "dray ingress status"
        )
        yield Symptom("certificate", CERTIFICATE_GRACE_S, problem)
