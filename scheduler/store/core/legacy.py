"""Reads the forms in which earlier commits have stored their data. Pure.

Nothing is migrated: a record keeps its stored form until it is written for another reason. No rule
may create a revision or change a digest, and 904913595 must read whatever is written back.

The rules of the first part are applied when a record is decoded. Those of the second need further
records, the time, or facts from outside the store, so each has one caller that has them. The
releases of a project that has none stored are inferred in `releases`.

These rules stand elsewhere, because the command line or the nodes need them too:

- `dray.cluster.route_locks`: a route that has its lock, but has lost its restriction.
- `commands.core.image_table`: a tag whose image only its services name.
- `dray.compose.mounts.places.list_local_paths`: a service without `local_paths`.

And these, because they need the nodes' reports or a layer above the store:

- `planning.reconcile.data.anonymous_pins`: a `DatabasePin` of an anonymous volume.
- `features.volumes.core.host_paths`: an adopted path that only its pin records.
- `features.volumes.loop`: a volume's revert that has no operation.
- `state.core.ingress.routes`: a service's route on the dashboard's host name.
- `access.core.task_rights`: a revision without socket users, which gets its author's present role.
- `access.core.deploy_keys`: a deploy key that has outlived its user.
- `commands.core.ownership.claims`: a name that several projects own.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.backup_jobs import StoredSnapshot
from dray.cluster.litter import is_copied_litter
from dray.cluster.replication import WriteLease
from dray.cluster.revisions import list_file_keys
from dray.model import (
    ContainerSpec,
    ContentKind,
    ContentRef,
    FileMount,
    ProjectSpec,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    ServiceSpec,
)
from dray.scheduler.store.core.keys import KeyKind, prefix_of
from dray.scheduler.store.core.planner_time import PlannerTime
from dray.scheduler.store.core.records import CanaryVerdict, ContentRecord, ProjectRecord, VolumePin
from dray.scheduler.store.core.revisions import (
    FileKey,
    build_store_key,
    format_content_path,
    index_contents,
)
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.volume_records import BackupStatus

_MARKER_LEASE: Final = WriteLease(bytes(32))
_BLOCKING_LEASE: Final = WriteLease(b"\x01" * 32)
_LATER_REVISIONS_MAX: Final = 1_000  # numbers that are searched for a change of a content


# ---- applied when a record is decoded


def remove_marker_lease(pin: VolumePin) -> VolumePin:
    """Return a pin without the marker that commits up to 904913595 put before extended leases.

    The marker has no witnesses, so it kept a leader that knew no extensions from failing over. If
    such a leader has rewritten the pin, the extensions are lost while the node still uses them.
    Then another lease without witnesses blocks the failover, until the node confirms a later one.
    The marker itself cannot do that: it would be removed as soon as an extended lease follows.
    """
    state = pin.replication
    if state is None or state.leases[:1] != (_MARKER_LEASE,):
        return pin
    has_extension = any(lease.extension_s for lease in state.leases)
    kept = state.leases[1:] if has_extension else state.leases
    leases = tuple(_BLOCKING_LEASE if lease == _MARKER_LEASE else lease for lease in kept)
    return replace(pin, replication=replace(state, leases=leases))


def normalize_drained_slots(text: str) -> str:
    """Return the value of a drain's key. It used to be the node's id, which names no slot."""
    return text if "/" in text else ""


# ---- applied by the caller that has the other facts


def list_revision_files(snapshot: Snapshot, record: ServiceRecord) -> tuple[ContentRef, ...]:
    """Return all files of a stored project's revision; a content that is gone has no digest.

    Commits up to df158fcf named no files in a revision, and deleted the contents that only
    revisions name. A write must still see that a revision names none, since it stores the inferred
    files before it changes the project's record.
    """
    if not record.files:
        return tuple(_infer_files(snapshot, record)) if list_file_keys(record.spec) else ()
    project = snapshot.projects[record.project]
    undone = project.undo.contents if project.undo else ()
    certain = {*project.contents, *undone}
    return tuple(
        ref
        if ref in certain or build_store_key(record.project, ref) in snapshot.contents
        else _mark_gone(ref)
        for ref in record.files
    )


def _infer_files(snapshot: Snapshot, record: ServiceRecord) -> Iterator[ContentRef]:
    """Yield the files of a revision that names none, from the project's record."""
    project, key = snapshot.projects[record.project], ServiceKey(record.project, record.spec.name)
    newest = snapshot.services.get(key, record)
    current, undo = index_contents(project.contents), project.undo
    # The last apply has recorded the configs that it replaced, and the revision that had them.
    entries = (entry for entry in undo.services if entry.service == key.service) if undo else ()
    undone_revision = next((entry.service_revision for entry in entries), 0)
    undone = index_contents(undo.contents if undo and record.revision <= undone_revision else ())
    changed_until_undone = _list_changed_paths(snapshot, record, undone_revision)
    changed_until_now = _list_changed_paths(snapshot, record, newest.revision)
    for file_key in list_file_keys(record.spec):
        ref = undone.get(file_key) or current.get(file_key) or ContentRef(*file_key)
        changed = changed_until_undone if file_key in undone else changed_until_now
        yield _mark_gone(ref) if format_content_path(ref) in changed else ref


def _list_changed_paths(snapshot: Snapshot, record: ServiceRecord, last: int) -> set[str]:
    """Return the contents that the revisions after this one have changed, up to number `last`."""
    key = ServiceKey(record.project, record.spec.name)
    numbers = range(record.revision + 1, last + 1)[-_LATER_REVISIONS_MAX:]
    later = (snapshot.service_revision(key, ServiceRevision(number)) for number in numbers)
    return {path for other in filter(None, later) for path in other.changed_contents}


def _mark_gone(ref: ContentRef) -> ContentRef:
    return replace(ref, digest=b"", size_bytes=0)


def keep_deployed_litter(
    record: ProjectRecord,
    before: Mapping[str, ServiceRecord],
    spec: ProjectSpec,
    contents: Sequence[ContentRef],
) -> ProjectSpec:
    """Return a project whose services keep their litter until another of their files changes.

    Clients used to copy the litter of file managers. Its absence alone must replace no task.
    """
    stored = {(ref.kind, ref.key, ref.digest) for ref in record.contents}
    edited = {
        (ref.kind, ref.key) for ref in contents if (ref.kind, ref.key, ref.digest) not in stored
    }
    kept: set[tuple[ContentKind, str]] = set()

    def keep(service: ServiceSpec) -> ServiceSpec:
        if service.name not in before:
            return service
        old, new = before[service.name].spec.task.container, service.task.container
        litter = {target for target in _index_files(old) if is_copied_litter(old, target)}
        if not litter or new.mounts != old.mounts:
            return service
        old_files, new_files = _index_files(old), _index_files(new)
        litter_files = {target: old_files[target] for target in litter}
        if litter_files | new_files != old_files or not edited.isdisjoint(new_files.values()):
            return service
        kept.update(litter_files.values())
        configs, secrets = _merge(old.configs, new.configs), _merge(old.secrets, new.secrets)
        container = replace(new, configs=configs, secrets=secrets)
        return replace(service, task=replace(service.task, container=container))

    services = tuple(map(keep, spec.services))
    if not kept:
        return spec
    configs = {c.key: c for c in record.spec.configs if (ContentKind.CONFIG, c.key) in kept}
    configs |= {config.key: config for config in spec.configs}
    secrets = {s.key: s for s in record.spec.secrets if (ContentKind.SECRET, s.key) in kept}
    secrets |= {secret.key: secret for secret in spec.secrets}
    return replace(
        spec,
        services=services,
        configs=tuple(configs[key] for key in sorted(configs)),
        secrets=tuple(secrets[key] for key in sorted(secrets)),
    )


def _index_files(container: ContainerSpec) -> dict[str, tuple[ContentKind, str]]:
    """Return the kind and the key of each mounted config and secret, by its target."""
    configs = {file.target: (ContentKind.CONFIG, file.source) for file in container.configs}
    return configs | {file.target: (ContentKind.SECRET, file.source) for file in container.secrets}


def _merge(old: Sequence[FileMount], new: Sequence[FileMount]) -> tuple[FileMount, ...]:
    by_target = {file.target: file for file in new}
    return tuple(by_target.get(file.target, file) for file in old)


def list_unrecorded_secret_values(
    snapshot: Snapshot, project: str, known: Mapping[FileKey, ContentRecord]
) -> Iterator[tuple[str, ContentRecord]]:
    """Yield the store key of each other value of a secret without a history, and that secret.

    Commits up to 70e288b2 recorded no history, but a replaced value stays in the store until its
    project's next write.
    """
    prefix = prefix_of(KeyKind.CONTENT, project)
    for key, ref in snapshot.contents.items():
        if key.startswith(prefix) and ref.kind is ContentKind.SECRET:
            current = known.get((ref.kind, ref.key))
            if current is not None and not current.history and current.ref.digest != ref.digest:
                yield key, current


def clamp_canary_times(verdict: CanaryVerdict, now_unix_s: PlannerTime) -> CanaryVerdict:
    """Return a canary's progress without times in the future; they used to be wall times."""
    return replace(
        verdict,
        since_unix_s=min(verdict.since_unix_s, now_unix_s),
        based_unix_s=min(verdict.based_unix_s, now_unix_s),
        closed_since_unix_s=min(verdict.closed_since_unix_s, now_unix_s),
    )


def find_verified_backup_id(status: BackupStatus, backups: Iterable[StoredSnapshot]) -> str:
    """Return the backup that last passed a verification; empty: none.

    Only the time of a verification used to be recorded. It has read the newest backup of that time.

    Args:
        backups: The volume's backups, newest first.
    """
    verified_unix_s = status.verifications.succeeded_unix_s or -math.inf
    earlier = (backup.snapshot_id for backup in backups if backup.unix_s <= verified_unix_s)
    return status.verified_backup_id or next(earlier, "")
