"""Records what an apply replaces, so that `dray revert -p` can undo it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from dray.model import (
    BackupPolicy,
    ConfigSpec,
    ContentKind,
    ContentRef,
    NetworkSpec,
    ProjectSpec,
    RevisionOutcome,
    ServiceRecord,
    VolumeSpec,
)
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.commands.core.transaction import ServiceEdit
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.state.core.outcomes import RevisionOutcomes
from dray.scheduler.store.core.records import ApplyUndo, ProjectRecord, ServiceUndo
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ChangeKind


def build_undo_record(
    snapshot: Snapshot,
    before: ProjectRecord,
    after: ProjectRecord,
    edits: Mapping[str, ServiceEdit],
    call: WriteContext,
) -> ApplyUndo | None:
    """Return what undoes an apply.

    One that only restarts tasks or starts stopped services leaves the last undo in place. One that
    corrects a failed apply is undone together with it, so that a revert arrives at a release that
    served.

    Args:
        snapshot: The store before the apply.
    """
    records = services_of(snapshot, before.spec.name)
    services = {
        name: ServiceUndo(
            name,
            records[name].revision if name in records else 0,
            edit.spec.mode.replicas if edit.spec else 0,
        )
        for name, edit in edits.items()
        if _is_undoable_edit(records.get(name), edit)
    }
    if not services:
        return before.undo and _without_newer_backups(before.undo, before.spec, after.spec)
    undo, source = _replaced_parts(before, after), before.source
    snapshot_id = call.data_snapshot_id
    last, outcomes = before.undo, RevisionOutcomes(snapshot, call.observed_outcome)
    if last is not None and any(
        outcomes.with_outcome(records[entry.service]).outcome is RevisionOutcome.FAILED
        for entry in last.services
        if entry.service in services and entry.service in records
    ):
        for entry in last.services:
            replicas = services.get(entry.service, entry).replicas
            services[entry.service] = ServiceUndo(entry.service, entry.service_revision, replicas)
        undo, source = _merge_replaced_parts(undo, last), last.source
        snapshot_id = last.snapshot_id
    entries = tuple(services[name] for name in sorted(services))
    return ApplyUndo(undo.parts, entries, undo.contents, source, snapshot_id)


def _without_newer_backups(undo: ApplyUndo, old: ProjectSpec, new: ProjectSpec) -> ApplyUndo:
    """Return an earlier apply's undo without the policies that a later apply has changed."""
    changed = {policy.volume for policy in set(old.backups) ^ set(new.backups)}
    changed |= {volume.key for volume in old.volumes} - {volume.key for volume in new.volumes}
    backups = tuple(policy for policy in undo.parts.backups if policy.volume not in changed)
    return replace(undo, parts=replace(undo.parts, backups=backups))


def _is_undoable_edit(before: ServiceRecord | None, edit: ServiceEdit) -> bool:
    """Return whether an edit does more than restart a service, or start it after a stop."""
    if edit.spec is None or edit.is_restart:
        return edit.kind is ChangeKind.REMOVED
    is_scaling = {change.path for change in edit.changes} == {"deploy.replicas"}
    if before is None or not before.spec.is_stopped:
        return True
    return not (is_scaling or edit.spec == before.spec.scaled(1))  # the start of a global one


def _replaced_parts(before: ProjectRecord, after: ProjectRecord) -> ApplyUndo:
    """Return the networks, volumes, configs and backups that an apply changes or removes."""
    old, new = before.spec, after.spec
    configs = [ref for ref in before.contents if ref.kind is ContentKind.CONFIG]
    keys = {ref.key for ref in _changed_or_removed(configs, after.contents)}
    keys |= {config.key for config in _changed_or_removed(old.configs, new.configs)}
    parts = ProjectSpec(
        old.name,
        networks=_changed_or_removed(old.networks, new.networks),
        volumes=_changed_or_removed(old.volumes, new.volumes),
        configs=tuple(config for config in old.configs if config.key in keys),
        backups=tuple(policy for policy in old.backups if policy not in new.backups),
    )
    return ApplyUndo(parts, contents=tuple(ref for ref in configs if ref.key in keys))


def _changed_or_removed[Entry: (NetworkSpec, VolumeSpec, ConfigSpec, ContentRef)](
    old: Iterable[Entry], new: Iterable[Entry]
) -> tuple[Entry, ...]:
    kept = set(new)
    return tuple(entry for entry in old if entry not in kept)


def _merge_replaced_parts(newer: ApplyUndo, older: ApplyUndo) -> ApplyUndo:
    """Return the parts that two applies replaced; the older form wins."""
    parts = ProjectSpec(
        newer.parts.name,
        networks=_last_by_key(*newer.parts.networks, *older.parts.networks),
        volumes=_last_by_key(*newer.parts.volumes, *older.parts.volumes),
        configs=_last_by_key(*newer.parts.configs, *older.parts.configs),
        backups=_last_by_volume(*newer.parts.backups, *older.parts.backups),
    )
    return ApplyUndo(parts, contents=_last_by_key(*newer.contents, *older.contents))


def _last_by_key[Entry: (NetworkSpec, VolumeSpec, ConfigSpec, ContentRef)](
    *entries: Entry,
) -> tuple[Entry, ...]:
    """Return the last entry of each key, sorted by key."""
    latest = {entry.key: entry for entry in entries}
    return tuple(latest[key] for key in sorted(latest))


def _last_by_volume(*policies: BackupPolicy) -> tuple[BackupPolicy, ...]:
    latest = {policy.volume: policy for policy in policies}
    return tuple(latest[volume] for volume in sorted(latest))
