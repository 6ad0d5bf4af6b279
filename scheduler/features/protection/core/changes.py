"""Validates and drafts a change of the protection defaults."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.compose.project.extensions.schedule import expand_shorthand, schedule_problem
from dray.compose.schema.xdray_keys import COPIES_MAX
from dray.data.replication import LOSS_MAX_S, find_least_loss_s
from dray.data.retention import find_retention_problem
from dray.errors import InvalidRequest, ResourceExhausted
from dray.model import ONLY_BY_HAND, StoreRevision, VolumeSpec
from dray.model.retention import DEFAULT_KEEP_COUNT
from dray.names import check_project_name
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.features.volumes.core.backups.targets import find_target
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.planning.reconcile.data.protection import overlay_defaults
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import PROTECTION_KEY
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.volume_records import ProtectionRecord
from dray.scheduler.store.interface import Compare, CompareField, Delete, Put
from dray.units import format_duration
from dray.views import ProtectionChange, ProtectionDefaults, UpdateProtectionResponse

PROJECTS_MAX: Final = 1_000  # with defaults of their own


def get_revision(snapshot: Snapshot) -> StoreRevision:
    """Return the revision of the defaults; 0: there are none."""
    return snapshot.mod_revisions.get(PROTECTION_KEY, StoreRevision(0))


def draft_change(snapshot: Snapshot, change: ProtectionChange, call: WriteContext) -> Draft:
    """Return the write of a change.

    Raises:
        DrayError: It is refused.
    """
    revision = get_revision(snapshot)
    check_revision("the protection defaults", call.if_revision, revision)
    after = apply_change(snapshot, change)
    record = after.protection and replace(after.protection, changed_unix_s=call.now_unix_s)
    after = replace(after, protection=record)
    write = Put(PROTECTION_KEY, encode(record)) if record else Delete(PROTECTION_KEY)
    unchanged = Compare(PROTECTION_KEY, CompareField.MOD_REVISION, revision)
    return Draft((unchanged,), (write,), after, UpdateProtectionResponse())


def apply_change(snapshot: Snapshot, change: ProtectionChange) -> Snapshot:
    """Return the snapshot after a change; it also replaces defaults that cannot be read.

    Raises:
        DrayError: It is refused.
    """
    _check_values(snapshot, change.values)
    stored = snapshot.protection.defaults if snapshot.protection else ()
    by_project = {defaults.project: defaults for defaults in stored}
    for project in [check_project_name(name) for name in change.projects] or [""]:
        empty = ProtectionDefaults(project)
        old = empty if change.resets else by_project.get(project, empty)
        by_project[project] = overlay_defaults(old, replace(change.values, project=project))
        if by_project[project] == empty:
            del by_project[project]
    if len(by_project.keys() - {""}) > PROJECTS_MAX:
        raise ResourceExhausted(
            f"at most {PROJECTS_MAX:,} projects can have defaults of their own",
            hint="set those of the cluster instead",
        )
    defaults = tuple(by_project[project] for project in sorted(by_project))
    damaged = {key: text for key, text in snapshot.damaged.items() if key != PROTECTION_KEY}
    record = ProtectionRecord(defaults) if defaults else None
    return replace(snapshot, protection=record, damaged=damaged)


def _check_values(snapshot: Snapshot, values: ProtectionDefaults) -> None:
    if values.copies is not None and not 1 <= values.copies <= COPIES_MAX:
        raise _build_error("copies", f"copies must be from 1 to {COPIES_MAX}")
    least_s = find_least_loss_s(VolumeSpec("", ""))
    if values.volume_loss_max_s and not least_s <= values.volume_loss_max_s <= LOSS_MAX_S:
        limits = f"{format_duration(least_s)} to {format_duration(LOSS_MAX_S)}"
        raise _build_error("volume_loss_max_s", f"volume_loss must be `wait`, or from {limits}")
    count = DEFAULT_KEEP_COUNT if values.backup_keep is None else values.backup_keep
    if problem := find_retention_problem(count, values.backup_keep_tiers):
        raise _build_error("backup_keep", f"--backup-keep {problem}")
    if values.backup_target:
        find_target(snapshot, values.backup_target)
    if values.backup_schedule not in (None, ONLY_BY_HAND):
        schedule = expand_shorthand(values.backup_schedule or "")
        if problem := schedule_problem(schedule):
            raise _build_error("backup_schedule", f"the backup schedule is invalid: {problem}")
        Schedule.parse(schedule)


def _build_error(field: str, message: str) -> InvalidRequest:
    return InvalidRequest(message, context={"field": f"change.values.{field}"})
