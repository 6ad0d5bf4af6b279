"""Finds what is wrong with backups, replicated volumes and certificates."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dray.compose.project.extensions.schedule import expand_shorthand
from dray.errors import DrayError
from dray.model import ONLY_BY_HAND
from dray.scheduler.ingress.core.status import certificate_warnings, format_time
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.planning.reconcile.data.copies import volume_display_name
from dray.scheduler.problems.core.tracking import Symptom
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.volumes.backups.core.history import is_overdue
from dray.scheduler.volumes.backups.core.status import describe_protected_volumes, find_status
from dray.scheduler.volumes.backups.core.volumes import list_policy_volumes
from dray.views import Problem

__all__ = ["list_backup_symptoms", "list_certificate_symptoms", "list_replication_symptoms"]

BACKUP_GRACE_S: Final = 120.0  # the first retry comes after a minute
CERTIFICATE_GRACE_S: Final = 300.0  # DNS may be set up after the deployment


def list_backup_symptoms(snapshot: Snapshot, now_unix_s: float) -> Iterator[Symptom]:
    """Yield the backups, verifications and expiries that fail or are overdue."""
    for target in snapshot.backup_targets.values():
        history = target.cluster_backups
        last_unix_s = max(target.created_unix_s, history.succeeded_unix_s)
        delay = _describe_delay(target.spec.cluster_schedule, "", last_unix_s, now_unix_s)
        for topic, text, cause in (
            ("cluster backup", "the cluster's backup failed", history.problem or delay),
            ("expiry", "old backups were not removed", target.expiries.problem),
        ):
            if cause:
                subject, step = f"backup target {target.name}", "dray backup-target ls"
                problem = Problem("backup", subject, message=f"{text}: {cause}", next_step=step)
                yield Symptom(topic, BACKUP_GRACE_S, problem)
    delays = {
        volume.display_name: _describe_delay(
            volume.policy.schedule,
            volume.policy.timezone,
            max(status.since_unix_s, status.backups.succeeded_unix_s),
            now_unix_s,
        )
        for volume in list_policy_volumes(snapshot)
        if (status := find_status(snapshot, volume)) is not None
    }
    for view in describe_protected_volumes(snapshot, "", {}):
        name = f"{view.project}/{view.volume}"
        for topic, text, cause, command in (
            (
                "backup",
                "it is not backed up",
                view.backups.problem or delays.get(name, ""),
                "backup",
            ),
            ("verification", "its backup is not verified", view.verifications.problem, "verify"),
            ("backup size", "it may have lost data", view.warning * view.is_suspect, "backups"),
        ):
            if cause:
                step = f"dray volume {command} {name}"
                problem = Problem("backup", name, view.project, "", "", f"{text}: {cause}", step)
                yield Symptom(topic, BACKUP_GRACE_S, problem)


def _describe_delay(schedule: str, timezone: str, last_unix_s: float, now_unix_s: float) -> str:
    """Return since when a backup is overdue although none has failed, as when one hangs."""
    if schedule in ("", ONLY_BY_HAND):
        return ""
    try:
        times = Schedule.parse(expand_shorthand(schedule), timezone)
    except DrayError:  # this manager lacks the time zone, so its backups follow UTC
        return timezone and _describe_delay(schedule, "", last_unix_s, now_unix_s)
    if is_overdue(times, last_unix_s, now_unix_s):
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
