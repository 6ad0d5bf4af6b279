"""Validates and finds backup targets, and drafts the writes that add and remove them."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Final

from dray.compose.project.extensions.schedule import expand_shorthand
from dray.data.retention import find_retention_problem
from dray.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidRequest,
    NotFound,
    ResourceExhausted,
)
from dray.model import StoreRevision
from dray.restic.location import LocationKind, parse_location
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.features.volumes.core.backups.volumes import list_policy_volumes
from dray.scheduler.planning.jobs.schedule import Schedule
from dray.scheduler.state.core.lookup import find_node
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import backup_target_key
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.volume_records import BackupTargetRecord
from dray.scheduler.store.interface import Compare, CompareField, Delete, Put
from dray.views import (
    BackupCredentials,
    BackupTargetSpec,
    RemoveBackupTargetResponse,
    SetBackupTargetResponse,
)

TARGETS_MAX: Final = 20
PASSPHRASE_CHARS_MIN: Final = 12  # every node can try to guess it from the repository's key file
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,62}")
_NAMES_SHOWN_MAX: Final = 5


def check_target(
    snapshot: Snapshot, name: str, spec: BackupTargetSpec, credentials: BackupCredentials
) -> None:
    """Refuse a target that cannot work, before anything is created.

    Raises:
        DrayError: The message says why.
    """
    if not _NAME.fullmatch(name):
        raise InvalidRequest(
            f"{name[:100]!r} is not a valid name", hint="use a-z, 0-9, - and _, at most 63"
        )
    location = parse_location(spec.url)
    if location.kind is LocationKind.NODE:
        find_node(snapshot, location.node)
    if spec.cluster_schedule:
        Schedule.parse(expand_shorthand(spec.cluster_schedule))
    if problem := find_retention_problem(spec.cluster_keep, spec.cluster_keep_tiers):
        raise InvalidRequest(f"--cluster-keep {problem}")
    passphrase = credentials.passphrase
    if len(passphrase) < PASSPHRASE_CHARS_MIN:
        raise InvalidRequest(f"the passphrase needs at least {PASSPHRASE_CHARS_MIN} characters")
    if passphrase != passphrase.strip() or not passphrase.isprintable():
        raise InvalidRequest(
            "the passphrase has a control character, or a space at its start or end",
            hint="remove it: restic would read such a password file differently",
        )
    for other in snapshot.backup_targets.values():
        if other.name != name and other.spec.url == spec.url:
            raise AlreadyExists(f"backup target {other.name} has this URL already")


def find_target(snapshot: Snapshot, name: str) -> BackupTargetRecord:
    """Return a target by its name; with an empty name, the only one.

    Raises:
        DrayError: There is none, or there are several.
    """
    targets = snapshot.backup_targets
    if name in targets:
        return targets[name]
    if not name and len(targets) == 1:
        return next(iter(targets.values()))
    known = ", ".join(sorted(targets))
    if not name and targets:
        raise InvalidRequest("there are several backup targets", hint=f"name one of: {known}")
    raise NotFound(
        f"there is no backup target {name[:100]}".rstrip(),
        hint="an admin adds it with `dray backup-target add`" + (known and f"; there are: {known}"),
    )


def set_target(
    snapshot: Snapshot, target: BackupTargetRecord, call: WriteContext, *, may_replace: bool
) -> Draft:
    """Add a target. One that replaces another with the same URL keeps its results.

    Raises:
        DrayError: It is refused.
    """
    old = snapshot.backup_targets.get(target.name)
    if old is not None and not may_replace:
        raise AlreadyExists(
            f"backup target {target.name} exists already", hint="pass --replace to change it"
        )
    if old is None and len(snapshot.backup_targets) >= TARGETS_MAX:
        raise ResourceExhausted(f"a cluster has at most {TARGETS_MAX} backup targets")
    if old is not None and old.spec.url == target.spec.url:
        target = replace(
            old, spec=target.spec, credentials=target.credentials, sealed_by=target.sealed_by
        )
    else:
        target = replace(target, created_unix_s=call.now_unix_s)
    put = Put(backup_target_key(target.name), encode(target))
    unchanged = _compare_unchanged(snapshot, target.name, call)
    return Draft((unchanged,), (put,), snapshot, SetBackupTargetResponse())


def remove_target(snapshot: Snapshot, name: str, call: WriteContext, *, force: bool) -> Draft:
    """Remove a target from the cluster.

    Raises:
        DrayError: There is none, or volumes would silently lose their backups.
    """
    if not name:
        raise InvalidRequest("the backup target needs a name")
    if backup_target_key(name) not in snapshot.damaged:
        find_target(snapshot, name)
    defaults = snapshot.protection.defaults if snapshot.protection else ()
    for project in (item.project for item in defaults if item.backup_target == name and not force):
        scope = f"project {project}" if project else "the cluster"
        raise FailedPrecondition(
            f"{name} is the default backup target of {scope}",
            hint="change that with `dray cluster protect`, or pass --force: backups then fail",
        )
    users = [
        item.display_name for item in list_policy_volumes(snapshot) if item.policy.target == name
    ]
    if users and not force:
        more = " and more" if len(users) > _NAMES_SHOWN_MAX else ""
        raise FailedPrecondition(
            f"{name} is the backup target of {', '.join(users[:_NAMES_SHOWN_MAX])}{more}",
            hint="change their `x-dray.backup`, or pass --force: their backups then fail",
        )
    unchanged = _compare_unchanged(snapshot, name, call)
    delete = Delete(backup_target_key(name))
    return Draft((unchanged,), (delete,), snapshot, RemoveBackupTargetResponse())


def _compare_unchanged(snapshot: Snapshot, name: str, call: WriteContext) -> Compare:
    key = backup_target_key(name)
    revision = snapshot.mod_revisions.get(key, StoreRevision(0))
    check_revision(f"backup target {name}", call.if_revision, revision)
    return Compare(key, CompareField.MOD_REVISION, revision)
