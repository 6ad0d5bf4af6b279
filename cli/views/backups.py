"""Formats backup targets, backups, and the protection of volumes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Final

from dray.cli.views.tables import Table
from dray.cli.views.text import format_age, format_timestamp
from dray.data.retention import describe_retention
from dray.model.retention import DEFAULT_RETENTION, resolve_retention
from dray.units import format_size

if TYPE_CHECKING:
    from dray.model import Retention
    from dray.views import (
        Backup,
        BackupTarget,
        BackupTargetSpec,
        ProtectedVolume,
        RestoreVolumeResponse,
        RunHistory,
        SavedBackup,
        TransferProgress,
    )


SHORT_ID_LENGTH: Final = 8  # as restic shows
_DEFAULT_KEPT_TEXT: Final = (
    "all of the last day, then one a day for two weeks, one a week for two months, and one a month "
    "for a year"
)


def format_progress(progress: TransferProgress) -> str:
    """Return a step with its bytes: "uploading 1.2 GiB of 3.0 GiB"."""
    text = progress.step
    if progress.done_bytes or progress.total_bytes:
        text += f" {format_size(progress.done_bytes)}"
    return f"{text} of {format_size(progress.total_bytes)}" if progress.total_bytes else text


def format_backup(backup: Backup) -> str:
    """Return a backup's id, time and size."""
    size = "" if backup.size_bytes is None else f", {format_size(backup.size_bytes)}"
    other = ", made by another cluster" if backup.is_of_other_cluster else ""
    suspect = ", suspiciously small" if backup.is_suspect else ""
    suspect += ", DAMAGED" if backup.is_damaged else ""
    warning = f"; WARNING: {backup.warning}" if backup.warning else ""
    when = format_timestamp(backup.unix_s)
    return f"backup {backup.backup_id[:SHORT_ID_LENGTH]} ({when}{size}{suspect}{other}{warning})"


def format_saved(saved: SavedBackup) -> str:
    """Return what a new backup is and what it cost."""
    pause = f"; paused for {saved.paused_s * 1000:.0f} ms" if saved.paused_s else ""
    added = format_size(saved.added_bytes)
    return f"{format_backup(saved.backup)} is on {saved.backup.target}; {added} new{pause}"


def describe_restore(name: str, source: str, plan: RestoreVolumeResponse) -> Iterator[str]:
    """Yield what restoring a backup of the volume `source` into the volume `name` would do."""
    assert plan.backup is not None
    text = f"{name} on {plan.node} gets {format_backup(plan.backup)}"
    if source != name:
        text += f" of {source}"
    if plan.previous_node == plan.node:
        text += ", in place of its data"
    elif plan.previous_node:
        text += f"; its data on {plan.previous_node} becomes a stale copy"
    yield text
    if plan.is_previous_node_lost:
        yield (
            f"warning: make sure that {plan.previous_node} is switched off: if it is only cut off, "
            "its containers still run"
        )


def _format_history(history: RunHistory, now_s: float) -> str:
    last_s = history.succeeded_unix_s
    age = f"{format_age(last_s, now_s)} ago" if last_s else "none yet"
    if not history.problem:
        return age
    failed = format_age(history.failed_unix_s, now_s)
    return f"{age}, FAILED {failed} ago" if failed else f"{age}, FAILING"


def format_protection(volume: ProtectedVolume, now_s: float) -> str:
    """Return the cell of `volume ls`: "offsite, 3h ago, verified 2d ago"."""
    parts = [volume.target, _format_history(volume.backups, now_s)]
    if not volume.schedule:
        parts.append("no schedule")
    if volume.is_suspect:
        parts.append("SUSPICIOUSLY SMALL")
    if volume.verifications.problem:
        parts.append("verification FAILED")
    elif volume.verifications.succeeded_unix_s:
        parts.append(f"verified {_format_history(volume.verifications, now_s)}")
    if volume.running is not None:
        parts.append(format_progress(volume.running))
    return ", ".join(parts)


def describe_policies(volumes: Sequence[ProtectedVolume], name: str = "") -> Iterator[str]:
    """Yield what each volume keeps and when it is verified, or only the volume with a name."""
    for volume in volumes:
        if volume.retention is not None and name in ("", volume.volume, volume.name):
            is_default = volume.retention == DEFAULT_RETENTION
            kept = _DEFAULT_KEPT_TEXT if is_default else describe_retention(volume.retention)
            yield f"Scheduled backups that {volume.project}/{volume.volume} keeps: {kept}."
            if due_s := volume.next_verification_unix_s:
                yield f"Its next verification is due at {format_timestamp(due_s)}."


def list_protection_warnings(volumes: Sequence[ProtectedVolume]) -> Iterator[str]:
    """Yield the causes of what `format_protection` marks."""
    for volume in volumes:
        name = f"{volume.project}/{volume.volume}"
        if volume.backups.problem:
            state = "has no new backup" if volume.backups.succeeded_unix_s else "is not backed up"
            yield f"{name} {state}: {volume.backups.problem}"
        if volume.verifications.problem:
            yield f"the backup of {name} is not verified: {volume.verifications.problem}"
        if volume.warning:
            yield f"{name}: {volume.warning}"


def _history_to_json(history: RunHistory) -> dict[str, object]:
    return {
        "last_success": format_timestamp(history.succeeded_unix_s),
        "failures": history.failures,
        "problem": history.problem,
    }


def protection_to_json(volume: ProtectedVolume) -> dict[str, object]:
    """Return a volume's backup policy and results."""
    return {
        "target": volume.target,
        "schedule": volume.schedule,
        "keep": volume.retention and asdict(volume.retention),
        **_history_to_json(volume.backups),
        "warning": volume.warning,
        "is_suspect": volume.is_suspect,
        "verification": {
            **_history_to_json(volume.verifications),
            "next": format_timestamp(volume.next_verification_unix_s),
        },
        "running": format_progress(volume.running) if volume.running else "",
    }


def _get_retention(spec: BackupTargetSpec) -> Retention:
    return resolve_retention(spec.cluster_keep, spec.cluster_keep_tiers)


@dataclass(frozen=True, slots=True)
class BackupTargetsView:
    """Backup targets by name; `now_s` is the wall clock."""

    targets: Sequence[BackupTarget]
    now_s: float

    def table(self) -> Table:
        """Return one row per target."""
        rows = tuple(
            (
                target.name,
                target.spec.url if target.spec else "",
                str(target.volume_count) if target.spec else "",
                self._describe_cluster_backups(target),
                describe_retention(_get_retention(target.spec))
                if target.spec and target.spec.cluster_schedule
                else "",
                "; ".join(filter(None, (target.cluster_backups.problem, target.problem))),
            )
            for target in self.targets
        )
        columns = ("NAME", "URL", "VOLUMES", "CLUSTER BACKUP", "CLUSTER KEEP", "NOTE")
        return Table(columns, rows, has_notes_column=True)

    def _describe_cluster_backups(self, target: BackupTarget) -> str:
        if target.spec is None:
            return ""
        is_off = not target.spec.cluster_schedule and not target.cluster_backups.succeeded_unix_s
        return "off" if is_off else _format_history(target.cluster_backups, self.now_s)

    def to_json(self) -> object:
        """Return one object per target."""
        return [
            {
                "name": target.name,
                "url": target.spec.url if target.spec else "",
                "volumes": target.volume_count,
                "cluster_backup": {
                    "schedule": target.spec.cluster_schedule if target.spec else "",
                    "keep": target.spec and asdict(_get_retention(target.spec)),
                    **_history_to_json(target.cluster_backups),
                },
                "problem": target.problem,
            }
            for target in self.targets
        ]


@dataclass(frozen=True, slots=True)
class BackupsView:
    """The backups of a project or of the cluster's state, oldest first; `now_s` is the time."""

    project: str
    backups: Sequence[Backup]
    now_s: float

    def table(self) -> Table:
        """Return one row per backup."""
        rows = tuple(
            (
                backup.backup_id[:SHORT_ID_LENGTH],
                f"{self.project}/{backup.volume}" if self.project else "(cluster state)",
                format_timestamp(backup.unix_s),
                format_age(backup.unix_s, self.now_s),
                "" if backup.size_bytes is None else format_size(backup.size_bytes),
                backup.node,
                backup.target,
                _describe_origin(backup),
            )
            for backup in self.backups
        )
        return Table(
            ("ID", "VOLUME", "TIME", "AGE", "SIZE", "NODE", "TARGET", "NOTE"),
            rows,
            has_notes_column=True,
            optional_columns=("TARGET", "NODE", "AGE"),
        )

    def to_json(self) -> object:
        """Return one object per backup."""
        return [
            {
                "id": backup.backup_id,
                "project": self.project,
                "volume": backup.volume,
                "time": format_timestamp(backup.unix_s),
                "size_bytes": backup.size_bytes,
                "node": backup.node,
                "target": backup.target,
                "is_before_restore": backup.is_before_restore,
                "is_of_other_cluster": backup.is_of_other_cluster,
                "is_suspect": backup.is_suspect,
                "is_damaged": backup.is_damaged,
                "is_manual": backup.is_manual,
            }
            for backup in self.backups
        ]


def _describe_origin(backup: Backup) -> str:
    notes = (
        "made by hand" if backup.is_manual else "",
        "replaced by a restore" if backup.is_before_restore else "",
        "DAMAGED" if backup.is_damaged else "",
        "suspiciously small" if backup.is_suspect else "",
        "of another cluster" if backup.is_of_other_cluster else "",
    )
    return ", ".join(filter(None, notes))
