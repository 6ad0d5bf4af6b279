"""Decides whether a commit is applied, and drafts its apply together with the sync's record."""

from __future__ import annotations

import hmac
import posixpath
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from dray.cluster.docker_sockets import access_of
from dray.cluster.migrations import list_migrations, may_be_working
from dray.errors import FailedPrecondition, PermissionDenied, ResourceExhausted
from dray.model import ProjectSource, ProjectSpec, ServiceKey
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.ownership.names import NameOwnership
from dray.scheduler.commands.core.projects import ApplyRequest, apply_project
from dray.scheduler.features.sync.core.changes import compare_unchanged
from dray.scheduler.features.sync.core.drift import record_rollback, record_service
from dray.scheduler.features.sync.core.previews.branches import check_deployable, record_hosts
from dray.scheduler.features.sync.core.rights import authorize_sync, restrict_to_project
from dray.scheduler.features.sync.core.tree import CommitFiles
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import sync_record_key, user_key
from dray.scheduler.store.core.records import ProjectRecord, SyncDeployment, SyncRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, Put
from dray.views import LocalBuild, SyncCredentials, User

_VALUE_WARNINGS_MAX: Final = 10
_SERVICES_MAX: Final = 1_000  # each takes about 100 bytes of the sync's record


@dataclass(frozen=True, slots=True)
class Release:
    """A loaded commit that is to be applied.

    Attributes:
        sync: The sync as it was when the run began.
        deployment: What it records, still without time and services.
        is_fast_forward: The commit is known to descend from the deployed one.
    """

    sync: SyncRecord
    deployment: SyncDeployment
    is_fast_forward: bool
    fence: Compare


def is_forced(sync: SyncRecord) -> bool:
    """Return whether the next run applies its commit in any case."""
    return sync.forced_run > sync.finished_run


def needs_fetch(sync: SyncRecord, head: str) -> bool:
    """Return whether the branch's commit must be loaded."""
    if is_forced(sync) or sync.deployment is None:
        return True
    if head == sync.deployment.commit:
        return sync.request_id != sync.deployment.request_id  # the sync was replaced
    return head not in sync.rolled_back_commits


def refuse_deleted_files(sync: SyncRecord, tree: CommitFiles) -> None:
    """Refuse a commit without a file that was in use; the loader would not miss an optional one."""
    deployment = sync.deployment
    if deployment is None or deployment.request_id != sync.request_id or is_forced(sync):
        return
    if missing := set(deployment.files) - _list_nonempty_paths(tree) - tree.omitted.keys():
        raise FailedPrecondition(
            f"{min(missing)} was deleted or emptied",
            hint=f"restore it, or deploy without it: `dray sync run --force {sync.project}`",
        )


def list_input_files(source: ProjectSource, tree: CommitFiles) -> tuple[str, ...]:
    """Return the repository's paths of the Compose files, and of the variables for them."""
    names = (*source.files, *(source.env_files or (".env",)))
    paths = {posixpath.normpath(f"{source.directory}/{name}") for name in names}
    return tuple(sorted(paths & _list_nonempty_paths(tree)))


def _list_nonempty_paths(tree: CommitFiles) -> set[str]:
    return {file.path for file in tree.files if file.content.strip()}


def check_project_size(project: ProjectSpec) -> None:
    """Refuse a project without services, or with more than a sync can track."""
    if not project.services:
        raise FailedPrecondition(
            "the files define no services", hint="only `dray down` removes a whole project"
        )
    if len(project.services) > _SERVICES_MAX:
        raise ResourceExhausted(f"a sync deploys at most {_SERVICES_MAX:,} services")


def compute_digest(
    sync: SyncRecord,
    credentials: SyncCredentials,
    project: ProjectSpec,
    source: ProjectSource,
    builds: Sequence[LocalBuild] = (),
) -> bytes:
    """Hash all that an apply would store, so that an unrelated commit needs none."""
    logins = repr(credentials.registry_logins).encode()
    images = " ".join(build.reference for build in builds).encode()
    record = encode(ProjectRecord(project, source=source))
    return hmac.digest(sync.salt, record + logins + images, "sha256")


def finish_run(
    current: SyncRecord, began_as: SyncRecord, head: str, problem: str = ""
) -> SyncRecord:
    """Record a run's result; requests that arrived during it stay open."""
    return replace(current, finished_run=began_as.requested_run, head_commit=head, problem=problem)


def accept_unchanged(current: SyncRecord, release: Release) -> SyncRecord:
    """Record a commit that has the deployed content: drift and rollbacks stay as they are."""
    old = current.deployment
    if old is None or old.digest != release.deployment.digest:
        return current  # a write with an unknown outcome took effect after all
    new = replace(release.deployment, deployed_unix_s=old.deployed_unix_s, services=old.services)
    return finish_run(replace(current, deployment=new), release.sync, new.commit)


def draft_release(
    release: Release, snapshot: Snapshot, wanted: ApplyRequest, call: WriteContext
) -> Draft:
    """Draft an ordinary apply, which commits only if the leader, sync and user are unchanged.

    Raises:
        DrayError: It is refused; the message says why.
    """
    began_as, commit = release.sync, release.deployment.commit
    sync = snapshot.syncs.get(began_as.project)
    if (
        sync is None
        or sync.is_paused
        or (sync.request_id, sync.deployment) != (began_as.request_id, began_as.deployment)
    ):
        raise FailedPrecondition("the sync was changed during the deployment", retryable=True)
    check_deployable(snapshot, sync)
    keys = [sync_record_key(sync)]
    wanted = _add_removals(release, wanted)
    if (user := authorize_sync(snapshot, sync)) is not None:
        keys.append(user_key(user.name))
        _check_as_deployer(snapshot, user, wanted, call)
    rolled_back = record_rollback(snapshot, sync).rolled_back_commits

    def record_deployment(after: Snapshot) -> Put:
        names = (service.name for service in wanted.spec.services)
        services = tuple(record_service(after, ServiceKey(sync.project, name)) for name in names)
        record = replace(
            finish_run(record_hosts(sync, wanted.spec), began_as, commit),
            deployment=replace(
                release.deployment,
                deployed_unix_s=call.now_unix_s,
                services=services,
                warnings=(*wanted.warnings[:_VALUE_WARNINGS_MAX], *release.deployment.warnings),
            ),
            rolled_back_commits=tuple(other for other in rolled_back if other != commit),
        )
        return Put(sync_record_key(sync), encode(record))

    draft = apply_project(
        snapshot, wanted, replace(call, git_commit=commit, extra_put=record_deployment)
    )
    guards = (compare_unchanged(snapshot, key) for key in keys)
    return replace(draft, compares=tuple(dict.fromkeys((*draft.compares, release.fence, *guards))))


def _add_removals(release: Release, wanted: ApplyRequest) -> ApplyRequest:
    """Remove only services that the sync deployed and a descendant commit deletes."""
    sync = release.sync
    if not sync.spec.remove_orphans:
        return wanted
    if is_forced(sync) or sync.preview:  # a branch is often rebased
        return replace(wanted, remove_absent_services=True)
    deployed = sync.deployment.services if sync.deployment and release.is_fast_forward else ()
    names = {service.name for service in deployed}
    names -= {service.name for service in wanted.spec.services}
    return replace(wanted, removed_paths=frozenset(f"services.{name}" for name in names))


def _check_as_deployer(
    snapshot: Snapshot, user: User, wanted: ApplyRequest, call: WriteContext
) -> None:
    """Refuse what the user could not apply with rights to this project alone.

    This draft is discarded: the real one needs the whole user, whose quota spans its projects.
    """
    project = wanted.spec.name
    deployer = restrict_to_project(user, project)
    if deployer == user:
        return
    for service in wanted.spec.services:
        if (access := access_of(service.task.container)) and not access.is_read_only:
            raise PermissionDenied(
                f"Docker's socket would give {service.name} all rights of {user.name}",
                hint=f"mount it with `:ro`, or add the sync as a user who has only {project}",
            )
    restricted = replace(snapshot, users={**snapshot.users, user.name: deployer})
    apply_project(restricted, wanted, call)
    # External configs and secrets were read before the draft, with the whole user's rights.
    copied, allowed = (
        NameOwnership(view, project, user.name).find_content_sources(wanted.spec)
        for view in (snapshot, restricted)
    )
    if refused := [ref.name for owner, ref in copied if (owner, ref) not in allowed]:
        raise PermissionDenied(
            f"{refused[0]} belongs to another project, and a sync has rights only to {project}",
            hint="its owner can allow this with x-dray.shared_with",
        )


class MigrationRunning(FailedPrecondition):
    """A commit has to wait; the sync has not failed."""


def describe_migration_wait(state: ClusterState, sync: SyncRecord, commit: str) -> str:
    """Return why a new commit must wait, or ""."""
    if is_forced(sync) or (sync.deployment and sync.deployment.commit == commit):
        return ""
    migrations = list_migrations(r.spec for r in services_of(state.snapshot, sync.project).values())
    for name in sorted(migrations):
        key = ServiceKey(sync.project, name)
        if key in state.snapshot.services and any(map(may_be_working, state.tasks_of(key))):
            return (
                f"commit {commit[:8]} waits for {name} to finish "
                f"(`dray sync run --force {sync.project}` does not wait)"
            )
    return ""
