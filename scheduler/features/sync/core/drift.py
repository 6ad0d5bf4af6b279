"""Compares a project with what its sync last applied, to find drift and rollbacks."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import Final

from dray.model import ContentKind, ProjectSpec, ServiceKey, ServiceRecord
from dray.scheduler.state.core.lookup import revisions_of, services_of
from dray.scheduler.state.core.revision_files import list_mounted_files
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import ProjectRecord, SyncedService, SyncRecord
from dray.scheduler.store.core.revisions import index_contents
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RolloutState

_ROLLED_BACK_COMMITS_MAX: Final = 100
# A fingerprint is the digest of a service, then that of its backup policies if it has any.
_DIGEST_BYTES: Final = 32
_ROLLBACK_STATES: Final = (RolloutState.ROLLING_BACK, RolloutState.ROLLED_BACK)


def record_service(snapshot: Snapshot, key: ServiceKey) -> SyncedService:
    """Return what a sync remembers of a service that it has just applied."""
    record = snapshot.services[key]
    fingerprint = _compute_fingerprint(snapshot, record) + _hash_backups(snapshot, record)
    return SyncedService(key.service, record.revision, record.request_id, fingerprint)


def find_drift(snapshot: Snapshot, sync: SyncRecord) -> list[str]:
    """Return one sentence for each service that differs from the deployed commit."""
    if sync.deployment is None:
        return []
    records = dict(services_of(snapshot, sync.project))
    drift = []
    for synced in sync.deployment.services:
        record = records.pop(synced.name, None)
        if record is None:
            drift.append(f"{synced.name} was removed")
        elif _has_changed(snapshot, synced, record):
            by = f" by {record.by}" if record.by else ""
            drift.append(
                f"{synced.name} was changed{by} (`dray diff {sync.project}/{synced.name} "
                f"{synced.service_revision} {record.revision}`)"
            )
        elif _hash_backups(snapshot, record) != synced.fingerprint[_DIGEST_BYTES:]:
            drift.append(f"x-dray.backup of a volume of {synced.name} was changed")
    return [*drift, *(f"{name} is not in the repository" for name in sorted(records))]


def has_changed_services(snapshot: Snapshot, sync: SyncRecord) -> bool:
    """Return whether a service of the deployed commit was changed or removed since."""
    records = services_of(snapshot, sync.project)
    return any(
        synced.name not in records or _has_changed(snapshot, synced, records[synced.name])
        for synced in (sync.deployment.services if sync.deployment else ())
    )


def find_rollbacks(snapshot: Snapshot, sync: SyncRecord) -> list[str]:
    """Return one sentence for each service that was rolled back from the deployed commit."""
    rollbacks = []
    for synced in sync.deployment.services if sync.deployment else ():
        key = ServiceKey(sync.project, synced.name)
        record, rollout = snapshot.services.get(key), snapshot.rollouts.get(key)
        if record is None:
            continue
        has_changed = _has_changed(snapshot, synced, record)
        revision = synced.service_revision if has_changed else record.revision
        if rollout and rollout.to_revision == revision and rollout.state in _ROLLBACK_STATES:
            reason = f": {rollout.message}" if rollout.message else ""
            rollbacks.append(f"{synced.name} was rolled back{reason}")
        elif has_changed and any(
            0 < later.reverted_from < synced.service_revision < later.revision
            for later in revisions_of(snapshot, record)
        ):
            rollbacks.append(f"{synced.name} was reverted")
    return rollbacks


def record_rollback(snapshot: Snapshot, sync: SyncRecord) -> SyncRecord:
    """Remember the deployed commit if it was rolled back: the branch may return to it later."""
    deployment, commits = sync.deployment, sync.rolled_back_commits
    if deployment is None or deployment.commit in commits or not find_rollbacks(snapshot, sync):
        return sync
    commits = (*commits, deployment.commit)[-_ROLLED_BACK_COMMITS_MAX:]
    return replace(sync, rolled_back_commits=commits)


def _has_changed(snapshot: Snapshot, synced: SyncedService, record: ServiceRecord) -> bool:
    if record.request_id == synced.request_id:
        return False
    return _compute_fingerprint(snapshot, record) != synced.fingerprint[:_DIGEST_BYTES]


def _hash_backups(snapshot: Snapshot, record: ServiceRecord) -> bytes:
    """Hash the policies of what a service mounts; they change without a new revision of it."""
    project = snapshot.projects.get(record.project)
    policies = project.spec.backups if project else ()
    backups = tuple(policy for policy in policies if policy.is_mounted_by(record.spec))
    if not backups:
        return b""
    used = ProjectSpec(record.project, backups=backups)
    return hashlib.sha256(encode(ProjectRecord(used))).digest()


def _compute_fingerprint(snapshot: Snapshot, record: ServiceRecord) -> bytes:
    """Hash a service and what it uses, without restarts, image pins and autoscaled replicas."""
    spec = replace(record.spec, task=replace(record.spec.task, force=0), image_pin=None)
    # Stored fingerprints were computed without these.
    spec = replace(spec, local_paths=(), image_content="")
    if spec.dray.autoscale is not None and not spec.mode.is_off:
        spec = spec.scaled(1)
    project = snapshot.projects.get(record.project)
    if project is None:  # its record is damaged
        return b""
    container = spec.task.container
    networks = {attachment.network for attachment in spec.task.networks}
    volumes = {mount.source for mount in container.mounts}
    contents = {(ContentKind.CONFIG, mount.source) for mount in container.configs}
    contents |= {(ContentKind.SECRET, mount.source) for mount in container.secrets}
    used = ProjectSpec(
        record.project,
        (spec,),
        tuple(network for network in project.spec.networks if network.key in networks),
        tuple(volume for volume in project.spec.volumes if volume.key in volumes),
    )
    known = index_contents((*project.contents, *list_mounted_files(snapshot, record)))
    digests = sorted(ref.digest for key, ref in known.items() if key in contents)
    return hashlib.sha256(b"".join((encode(ProjectRecord(used)), *digests))).digest()
