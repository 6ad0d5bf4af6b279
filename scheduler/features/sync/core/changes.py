"""Drafts the writes by which users add, pause, trigger and remove syncs."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray import views
from dray.errors import (
    AlreadyExists,
    FailedPrecondition,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
)
from dray.model import StoreRevision
from dray.names import check_project_name
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.features.sync.core.previews.branches import (
    check_previews,
    expire_branch,
    find_pause,
    mark_removing,
)
from dray.scheduler.features.sync.core.rights import authorize_sync, is_admin
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import build_log_key, preview_key, sync_key, sync_record_key
from dray.scheduler.store.core.records import SyncRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Delete, Operation, Put

SYNCS_MAX: Final = 100
SYNCS_PER_USER_MAX: Final = 20  # except for admins


def set_sync(
    snapshot: Snapshot, sync: SyncRecord, call: WriteContext, *, may_replace: bool
) -> Draft:
    """Add a sync. One that replaces another keeps its pause, and what it deployed.

    Raises:
        DrayError: It is refused; the message says why.
    """
    project, user = sync.project, snapshot.users.get(sync.user)
    if sync.user != call.user:
        if call.user not in snapshot.users or not is_admin(snapshot.users[call.user]):
            raise PermissionDenied("only an admin may add a sync for another user")
        if user is None:
            raise NotFound("there is no such user", hint="`dray user ls` lists them")
    sync = replace(sync, user_created_unix_s=user.created_unix_s if user else 0.0)
    authorize_sync(snapshot, sync)
    check_previews(snapshot, sync)
    old = snapshot.syncs.get(project)
    # A project that has only secrets is waiting for its first deployment.
    record = snapshot.projects.get(project)
    is_deployed = bool(record and (record.spec.volumes or services_of(snapshot, project)))
    if not may_replace and (old is not None or is_deployed):
        raise AlreadyExists(
            f"project {project} {'has a sync' if old else 'exists'} already",
            hint="pass --replace to deploy this branch over it",
        )
    users = [
        other.user for other in snapshot.syncs.values() if other is not old and not other.preview
    ]
    if len(users) >= SYNCS_MAX or (
        not is_admin(user) and users.count(sync.user) >= SYNCS_PER_USER_MAX
    ):
        raise ResourceExhausted(
            f"a cluster has at most {SYNCS_MAX} syncs, and a user {SYNCS_PER_USER_MAX}",
            hint="remove one with `dray sync rm`",
        )
    if old is not None:
        sync = replace(
            sync,
            salt=old.salt,
            is_paused=old.is_paused,
            deployment=old.deployment,
            branches=old.branches,
            build=old.build and replace(old.build, problem=""),  # a failed one is repeated
            images=old.images,
            rolled_back_commits=old.rolled_back_commits,
            reported=old.reported if old.spec.url == sync.spec.url else None,
        )
    return _draft_write(snapshot, project, request_run(sync), call, views.SetSyncResponse())


def refuse_implicit_user_change(snapshot: Snapshot, project: str, call: WriteContext) -> None:
    """Refuse to give another user's sync the caller's rights, which every push would then have.

    Raises:
        FailedPrecondition: The project's sync deploys as another user.
    """
    old = snapshot.syncs.get(project)
    if old is not None and old.user not in ("", call.user):
        raise FailedPrecondition(
            f"the sync of {project} deploys as {old.user}; nothing was changed",
            hint=f"an admin keeps that with `--user {old.user}`; "
            f"`--user {call.user}` gives your rights to everyone who can push",
        )


def pause_sync(snapshot: Snapshot, project: str, call: WriteContext, *, is_paused: bool) -> Draft:
    """Pause a sync, which drops a requested `force`; or resume it with a run."""
    sync = replace(find_sync(snapshot, project), is_paused=is_paused)
    sync = replace(sync, forced_run=0) if is_paused else request_run(sync)
    return _draft_write(snapshot, project, sync, call, views.PauseSyncResponse())


def run_sync(snapshot: Snapshot, project: str, call: WriteContext, *, force: bool) -> Draft:
    """Request a run; it is stored, so it survives a leader change."""
    sync = request_run(find_sync(snapshot, project))
    if paused := find_pause(snapshot, sync):
        raise FailedPrecondition(
            f"the sync of {paused} is paused", hint=f"run `dray sync resume {paused}`"
        )
    if sync.build is not None:  # a webhook, which any branch can cause, repeats no failed build
        sync = replace(sync, build=replace(sync.build, problem=""))
    if force:
        sync = replace(sync, forced_run=sync.requested_run)
    return _draft_write(snapshot, project, sync, call, views.RunSyncResponse())


def remove_sync(snapshot: Snapshot, project: str, call: WriteContext) -> Draft:
    """Remove a sync, even an unreadable one. Its project stays, and its previews are removed."""
    if (sync := snapshot.syncs.get(project)) and sync.preview:
        return _remove_preview(snapshot, sync, call)
    if snapshot.damaged.keys().isdisjoint(
        (sync_key(check_project_name(project)), preview_key(project))
    ):
        find_sync(snapshot, project)
    return _draft_write(snapshot, project, None, call, views.RemoveSyncResponse())


def _remove_preview(snapshot: Snapshot, sync: SyncRecord, call: WriteContext) -> Draft:
    """Remove a preview with its project; its branch's next commit brings it back."""
    assert sync.preview is not None
    reply = views.RemoveSyncResponse()
    draft = _draft_write(snapshot, sync.project, mark_removing(sync), call, reply)
    if (parent := snapshot.syncs.get(sync.preview.parent)) is None:
        return draft
    put = Put(sync_key(parent.project), encode(expire_branch(parent, sync.spec.branch)))
    compares = (*draft.compares, compare_unchanged(snapshot, put.key))
    return replace(draft, compares=compares, operations=(*draft.operations, put))


def request_run(sync: SyncRecord) -> SyncRecord:
    """Return a sync that the leader runs at once."""
    return replace(sync, requested_run=sync.requested_run + 1)


def compare_unchanged(snapshot: Snapshot, key: str) -> Compare:
    """Return the condition that a key was not written since a snapshot."""
    return Compare(
        key, CompareField.MOD_REVISION, snapshot.mod_revisions.get(key, StoreRevision(0))
    )


def find_sync(snapshot: Snapshot, project: str) -> SyncRecord:
    """Return a project's sync, or raise NotFound."""
    sync = snapshot.syncs.get(check_project_name(project))
    if sync is None:
        raise NotFound(f"project {project} has no sync", hint="see `dray sync ls`")
    return sync


def _draft_write(
    snapshot: Snapshot, project: str, sync: SyncRecord | None, call: WriteContext, reply: object
) -> Draft:
    key = sync_record_key(sync) if sync else sync_key(project)
    check_revision(f"the sync of {project}", call.if_revision, snapshot.mod_revisions.get(key, 0))
    syncs = {name: other for name, other in {**snapshot.syncs, project: sync}.items() if other}
    operations: list[Operation] = (
        [Put(key, encode(sync))] if sync else [Delete(key), Delete(build_log_key(project))]
    )
    if not (sync and sync.preview) and preview_key(project) in snapshot.mod_revisions:
        operations.append(
            Delete(preview_key(project))
        )  # unreadable, or replaced under an older leader
    return Draft(
        (compare_unchanged(snapshot, key),),
        tuple(operations),
        replace(snapshot, syncs=syncs),
        reply,
    )
