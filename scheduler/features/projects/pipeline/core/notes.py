"""Reports on a deployment's backups, replication and restarts. Pure.

Values that may come from an encrypted env file are hidden.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from dray.cluster.directories import is_directory_key
from dray.cluster.notices import Notice, NoticeKind
from dray.compose.changes.diff import Change, diff_backups, diff_replication
from dray.data.backups import find_source_problem, merge_backups, normalize_volume
from dray.data.databases import find_database_mounts
from dray.model import (
    GLOBAL_KINDS,
    JOB_KINDS,
    BackupPolicy,
    MountKind,
    ProjectSpec,
    RestartCondition,
    ServiceSpec,
)
from dray.templates.swarm import could_expand_to
from dray.utils.secret_text import HIDDEN, PUBLIC_PATHS
from dray.views import FileFacts, ReplicatedVolume, ServiceChange, SpecChange

_BACKUP_HINT: Final = "run `dray cluster protect`, or add x-dray.backup"


@dataclass(frozen=True, slots=True)
class ProtectedSources:
    """What a cluster knows about the backups of a project.

    Attributes:
        sources: The volumes and paths that it backs up, also by default.
        other_databases: Docker's names of the other volumes in which a node has seen a database.
    """

    sources: tuple[str, ...] = ()
    other_databases: frozenset[str] = frozenset()


_NOTHING_PROTECTED: Final = ProtectedSources()


def list_backup_notes(
    deployed: ProjectSpec | None,
    project: ProjectSpec,
    kept_names: Collection[str],
    *,
    is_confidential: bool = False,
) -> list[str]:
    """Return a line for each backup policy that a deployment changes.

    Args:
        deployed: The project before it; None: it is new.
        kept_names: The deployed services that it leaves alone.
        is_confidential: Values may come from an encrypted env file, so none is shown.
    """
    old = deployed or ProjectSpec(project.name)
    changes = diff_backups(old.backups, _merge_policies(old, project, kept_names))
    if is_confidential:
        changes = [
            Change(change.path, change.before and HIDDEN, change.after and HIDDEN)
            for change in changes
        ]
    return [f"note: {change}" for change in changes]


def _merge_policies(
    old: ProjectSpec, project: ProjectSpec, kept_names: Collection[str]
) -> Sequence[BackupPolicy]:
    kept = [service for service in old.services if service.name in kept_names]
    volumes = (*project.volumes, *(old.volumes if kept else ()))
    return merge_backups(old.backups, project, kept, {volume.key for volume in volumes})


def list_unprotected_databases(
    deployed: ProjectSpec | None,
    project: ProjectSpec,
    kept_names: Collection[str],
    protected: ProtectedSources = _NOTHING_PROTECTED,
) -> Iterator[Notice]:
    """Yield the volumes and paths of databases that could have a backup, and have none."""
    old = deployed or ProjectSpec(project.name)
    known = {
        (service.name, mount.source)
        for service in old.services
        for mount in service.task.container.mounts
    }
    volumes = {volume.key: volume for volume in project.volumes}
    seen = {
        volume.key
        for volume in project.volumes
        if any(could_expand_to(volume.name, name) for name in protected.other_databases)
    }
    policies = _merge_policies(old, project, kept_names)
    sources = (*(policy.volume for policy in policies), *protected.sources)
    # The policy of a directory covers what is below it.
    covered = tuple(f"{normalize_volume(source)}/" for source in sources)
    for service in project.services:
        if service.mode.kind in GLOBAL_KINDS | JOB_KINDS:
            continue
        configured = find_database_mounts(service.task.container)
        for mount in service.task.container.mounts:
            source = mount.source
            if mount not in configured and (source not in seen or mount.read_only):
                continue
            if (
                not f"{normalize_volume(source)}/".startswith(covered)
                and find_source_problem(source, volumes.get(source)) is None
            ):
                is_path = mount.kind is MountKind.BIND or is_directory_key(source)
                name = source if is_path else f"{project.name}/{source}"
                text = f"{name} holds a database and has no backup; {_BACKUP_HINT}"
                # An earlier deployment may not have known what a node has seen since.
                is_deployed = (service.name, source) in known if mount in configured else None
                yield Notice(NoticeKind.NO_BACKUP, name, text, _BACKUP_HINT, is_deployed)


def list_replication_notes(
    deployed: ProjectSpec | None,
    project: ProjectSpec,
    *,
    is_confidential: bool = False,
    replicated: Sequence[ReplicatedVolume] = (),
) -> list[str]:
    """Return the lines about `copies` and `every`; no service changes, so nothing else shows them.

    Args:
        deployed: The project before the deployment; None: it is new.
        is_confidential: Values may come from an encrypted env file, so none is shown.
        replicated: The volumes as the cluster lists them afterwards, with its default `copies`.
    """
    listed = {volume.volume: volume for volume in replicated}
    existing = {volume.key: volume for volume in deployed.volumes} if deployed else {}
    notes: list[str] = []
    for volume in project.volumes:
        old = existing.get(volume.key)
        if old is None or old.name != volume.name:
            continue
        changes = diff_replication(old, volume)
        notes += [
            f"note: {change.path} changes" if is_confidential else f"note: {change}"
            for change in changes
        ]
        was_replicated, will_be_replicated = old.copies > 1, volume.copies > 1
        if changes and (current := listed.get(volume.key)):
            was_replicated |= bool(current.replicas)
            will_be_replicated = current.copies > 1
        if was_replicated != will_be_replicated:
            kind = "a replicated" if will_be_replicated else "a plain"
            notes.append(
                f"note: {project.name}/{volume.key} becomes {kind} volume shortly after the "
                "deployment; its services are stopped while the data is copied on its node, and "
                "`dray volume ls` shows the progress"
            )
    return notes


def list_lifecycle_notices(
    deployed: ProjectSpec | None, project: ProjectSpec, files: FileFacts
) -> list[Notice]:
    """Return the notices about jobs, hooks, and restart policies that are implied or dropped."""
    known = {service.name: service for service in deployed.services} if deployed else {}
    without_restart, implied_jobs = set(files.without_restart), set(files.implied_jobs)
    notices = []
    for service in project.services:
        old, is_job = known.get(service.name), service.mode.kind in JOB_KINDS
        kinds = [NoticeKind.JOB] if service.name in implied_jobs else []
        if service.name in without_restart:
            if old and _is_restarted(old) and not _is_restarted(service):
                kinds.append(
                    NoticeKind.NO_LONGER_RETRIED if is_job else NoticeKind.NO_LONGER_RESTARTED
                )
            if service.task.restart.condition is RestartCondition.ANY:
                kinds.append(NoticeKind.IMPLIED_RESTART)
        if service.task.container.pre_stop:
            kinds.append(NoticeKind.PRE_STOP)
        notices += [Notice(kind, service.name, is_deployed=old is not None) for kind in kinds]
    return notices


def _is_restarted(service: ServiceSpec) -> bool:
    return service.task.restart.condition is not RestartCondition.NONE


def hide_values(change: ServiceChange) -> ServiceChange:
    """Return a change that still names what differs."""
    return replace(change, changes=tuple(map(_hide_value, change.changes)))


def _hide_value(change: SpecChange) -> SpecChange:
    if change.path.startswith(PUBLIC_PATHS):
        return change
    return SpecChange(
        change.path, change.before and HIDDEN, change.after and HIDDEN, change.replaces_tasks
    )
