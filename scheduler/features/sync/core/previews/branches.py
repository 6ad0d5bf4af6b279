"""Decides from a repository's branches which previews to create, update and remove."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Final

from dray.errors import FailedPrecondition, InvalidRequest, PermissionDenied
from dray.model import ProjectSpec
from dray.names import DNS_LABEL_LENGTH_MAX, dns_label
from dray.scheduler.access.core.permissions import may_change
from dray.scheduler.commands.core.rules.kept_secrets import list_kept_secrets
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.keys import preview_key, project_key, sync_key
from dray.scheduler.store.core.preview_records import PreviewBranch, PreviewOrigin
from dray.scheduler.store.core.records import SyncRecord
from dray.scheduler.store.core.snapshot import Snapshot

PREVIEWS_MAX: Final = 100  # of a cluster, with those that are being removed
PREVIEWS_PER_SYNC_MAX: Final = 50
BRANCHES_MAX: Final = 500
IDLE_S_MAX: Final = 14 * 86_400.0
LABEL_LENGTH_MAX: Final = 40  # leaves room in a host's label, as in `api-${DRAY_PREVIEW}`
_LABEL_LENGTH_MIN: Final = 12
_INTERVAL_S_MIN: Final = 300.0  # the parent's listing wakes a preview whose branch has moved
_HOSTS_MAX: Final = 100
_URLS_MAX: Final = 5
_DIGEST_DIGITS: Final = 6
_SEPARATOR: Final = "--"


def check_previews(snapshot: Snapshot, sync: SyncRecord) -> None:
    """Refuse a sync that would replace a preview, or whose previews could not be deployed.

    Raises:
        DrayError: The message says why.
    """
    project, spec, user = sync.project, sync.spec, snapshot.users.get(sync.user)
    if (old := snapshot.syncs.get(project)) and old.preview:
        raise FailedPrecondition(
            f"{project} is a preview", hint=f"change the sync of {old.preview.parent} instead"
        )
    if not spec.previews:
        return
    if not 1 <= spec.previews_max <= PREVIEWS_PER_SYNC_MAX:
        raise InvalidRequest(f"the limit of previews must be from 1 to {PREVIEWS_PER_SYNC_MAX}")
    if (excess := _LABEL_LENGTH_MIN - _count_free_characters(project)) > 0:
        raise InvalidRequest(
            f"a project with previews has a name of at most {len(project) - excess} characters"
        )
    if user is not None and not may_change(user, pattern := _name_project(project, "*")):
        raise PermissionDenied(
            f"{user.name} may not change the projects {pattern}, which previews become",
            hint=f"an admin can add `--project '{pattern}'` with `dray user set {user.name}`",
        )


def list_previews(snapshot: Snapshot, parent: str) -> list[SyncRecord]:
    """Return the previews of a project's sync, also those that are being removed."""
    syncs = snapshot.syncs.values()
    return [sync for sync in syncs if sync.preview and sync.preview.parent == parent]


def count_free_previews(snapshot: Snapshot) -> int:
    """Return how many more previews the cluster may have."""
    return PREVIEWS_MAX - sum(sync.preview is not None for sync in snapshot.syncs.values())


def is_obsolete(snapshot: Snapshot, sync: SyncRecord) -> bool:
    """Return whether a sync is a preview that is to be removed, by itself or with its parent."""
    origin = sync.preview
    return origin is not None and (
        origin.is_removing or sync_key(origin.parent) not in snapshot.mod_revisions
    )


def find_pause(snapshot: Snapshot, sync: SyncRecord) -> str:
    """Return the project whose pause holds a sync: its own or its parent; empty: none."""
    parent = snapshot.syncs.get(sync.preview.parent) if sync.preview else None
    return next((one.project for one in (parent, sync) if one and one.is_paused), "")


def check_deployable(snapshot: Snapshot, sync: SyncRecord) -> None:
    """Raise FailedPrecondition for a preview that is being removed, or has lost its project."""
    if is_obsolete(snapshot, sync):
        raise FailedPrecondition("the preview is being removed")
    if sync.preview and not snapshot.is_preview(sync.project):
        raise FailedPrecondition(
            f"project {sync.project} is no longer this preview's",
            hint=f"`dray sync rm {sync.project}` leaves that project as it is",
        )


def record_hosts(sync: SyncRecord, project: ProjectSpec) -> SyncRecord:
    """Return a sync that, if it is a preview, remembers the host names of a deployment."""
    if sync.preview is None:
        return sync
    routes = (route for service in project.services for route in service.dray.ingress)
    hosts = dict.fromkeys(
        (*(host for route in routes for host in route.hosts), *sync.preview.hosts)
    )
    return replace(sync, preview=replace(sync.preview, hosts=tuple(hosts)[:_HOSTS_MAX]))


def list_urls(snapshot: Snapshot, sync: SyncRecord) -> tuple[str, ...]:
    """Return the addresses of a preview, the shortest first."""
    records = services_of(snapshot, sync.project).values() if sync.preview else ()
    urls = {route.url for record in records for route in record.spec.dray.ingress}
    return tuple(sorted(urls, key=lambda url: ("*" in url, len(url), url))[:_URLS_MAX])


def mark_removing(sync: SyncRecord) -> SyncRecord:
    """Return a preview whose removal has begun."""
    assert sync.preview is not None
    return replace(sync, preview=replace(sync.preview, is_removing=True))


def expire_branch(parent: SyncRecord, name: str) -> SyncRecord:
    """Return a sync that gives a branch no preview until its next commit."""
    branches = (replace(b, changed_unix_s=0.0) if b.name == name else b for b in parent.branches)
    return replace(parent, branches=tuple(branches))


def select_heads(
    snapshot: Snapshot, parent: SyncRecord, heads: Mapping[str, str]
) -> dict[str, str]:
    """Return the commits of the branches that may have a preview; known branches go first."""
    previews = [sync for sync in list_previews(snapshot, parent.project) if _is_live(sync)]
    # An older leader drops the patterns from the record. Only a user's change ends a preview.
    kept = {sync.spec.branch for sync in previews if sync.request_id == parent.request_id}
    live = {sync.spec.branch for sync in previews}
    known = {branch.name for branch in parent.branches}
    names = [
        name
        for name in heads.keys() - {parent.spec.branch}
        if name in kept or any(fnmatchcase(name, pattern) for pattern in parent.spec.previews)
    ]
    names.sort(key=lambda name: (name not in live, name not in known, name))
    return {name: heads[name] for name in names[:BRANCHES_MAX]}


def track_branches(
    parent: SyncRecord, heads: Mapping[str, str], dates: Mapping[str, float], now_unix_s: float
) -> tuple[PreviewBranch, ...]:
    """Return the branches to store; `dates` has the times of commits that nobody saw arrive."""
    known = {(branch.name, branch.commit): branch for branch in parent.branches}
    return tuple(
        known.get((name, commit))
        or PreviewBranch(name, commit, min(dates.get(name, now_unix_s), now_unix_s))
        for name, commit in sorted(heads.items())
    )


def plan_previews(
    snapshot: Snapshot, parent: SyncRecord, now_unix_s: float
) -> Iterator[SyncRecord]:
    """Yield the previews to write, for a parent whose `branches` were just listed.

    A preview has its parent's `request_id` once it has that one's settings. It comes without
    credentials if it needs new ones, and without a salt if it is new.
    """
    wanted = {branch.name: branch for branch in _list_active_branches(parent, now_unix_s)}
    stored = snapshot.syncs[parent.project].branches
    previews, count = list_previews(snapshot, parent.project), 0
    for old in filter(_is_live, previews):
        if (branch := wanted.pop(old.spec.branch, None)) is None:
            yield mark_removing(old)
            continue
        count += 1
        if old.request_id != parent.request_id:
            yield _inherit_settings(old, parent, branch.name)
        elif old.head_commit != branch.commit and (branch not in stored or _is_idle(old)):
            yield replace(old, requested_run=old.requested_run + 1)
    free = min(parent.spec.previews_max - count, count_free_previews(snapshot))
    leaving = {sync.spec.branch: sync for sync in previews}
    taken: set[str] = set()
    for name in wanted if parent.spec.previews else ():
        if len(taken) >= free:
            return
        if (old_preview := leaving.get(name)) is None:
            new = _build_preview(snapshot, parent, name, taken)
        else:
            new = _revive_preview(snapshot, old_preview)
        if new is not None:
            taken.add(new.project)
            yield _inherit_settings(new, parent, name)


def describe_previews(snapshot: Snapshot, sync: SyncRecord, now_unix_s: float) -> list[str]:
    """Return notes about a preview's removal, or about the branches that wait for a preview."""
    if is_obsolete(snapshot, sync):
        return ["it is being removed, which needs every node to be up"]
    return _describe_waiting(snapshot, sync, now_unix_s) if sync.branches else []


def _describe_waiting(snapshot: Snapshot, parent: SyncRecord, now_unix_s: float) -> list[str]:
    previews = list_previews(snapshot, parent.project)
    live = {sync.spec.branch for sync in previews if _is_live(sync)}
    waiting = [b.name for b in _list_active_branches(parent, now_unix_s) if b.name not in live]
    if len(live) >= parent.spec.previews_max:
        reason = f"the limit of {parent.spec.previews_max} is reached (--max-previews)"
    elif count_free_previews(snapshot) <= 0:
        reason = f"the cluster has {PREVIEWS_MAX} previews"
    else:
        reason = "another project, or an earlier preview, still has the name"
    notes = [f"{reason}; no preview for {', '.join(waiting)}"] if waiting else []
    if len(parent.branches) >= BRANCHES_MAX:
        notes.append(
            f"only {BRANCHES_MAX} branches are followed; delete some, or narrow --previews"
        )
    return notes


def _is_live(sync: SyncRecord) -> bool:
    return sync.preview is not None and not sync.preview.is_removing


def _is_idle(sync: SyncRecord) -> bool:
    """Return whether a preview would not notice a commit by itself."""
    return sync.finished_run >= sync.requested_run and not sync.problem


def _list_active_branches(parent: SyncRecord, now_unix_s: float) -> list[PreviewBranch]:
    """Return the branches with a recent commit, the latest first."""
    active = (b for b in parent.branches if now_unix_s - b.changed_unix_s < IDLE_S_MAX)
    return sorted(active, key=lambda branch: -branch.changed_unix_s)


def _inherit_settings(sync: SyncRecord, parent: SyncRecord, branch: str) -> SyncRecord:
    spec = replace(
        parent.spec,
        branch=branch,
        env_files=parent.spec.preview_env_files,
        interval_s=max(parent.spec.interval_s, _INTERVAL_S_MIN),
        remove_orphans=True,
        previews=(),
        preview_env_files=(),
    )
    return replace(
        sync,
        spec=spec,
        request_id=parent.request_id,
        user=parent.user,
        user_created_unix_s=parent.user_created_unix_s,
        credentials_user=parent.credentials_user,
        reported=sync.reported if sync.spec.url == spec.url else None,
        credentials=b"",
        sealed_by=0,
        requested_run=sync.requested_run + 1,
    )


def _build_preview(
    snapshot: Snapshot, parent: SyncRecord, branch: str, taken: Collection[str]
) -> SyncRecord | None:
    """Return a preview under a name of which the cluster has no trace; None: there is none."""
    length_max = min(LABEL_LENGTH_MAX, _count_free_characters(parent.project))
    plain, digest = dns_label(branch), hashlib.sha256(branch.encode()).hexdigest()
    stem = plain[: length_max - _DIGEST_DIGITS - 1].rstrip("-") or "branch"
    labels = [plain] * (0 < len(plain) <= length_max) + [f"{stem}-{digest[:_DIGEST_DIGITS]}"]
    for label in labels:
        project = _name_project(parent.project, label)
        has_record = {sync_key(project), preview_key(project)} & snapshot.mod_revisions.keys()
        if not (
            project in taken
            or has_record
            or _has_data(snapshot, project)
            or list_kept_secrets(snapshot, project, "")
        ):
            origin = PreviewOrigin(parent.project, label)
            return SyncRecord(project, parent.spec, parent.request_id, preview=origin)
    return None


def _revive_preview(snapshot: Snapshot, old: SyncRecord) -> SyncRecord | None:
    """Return a new preview in place of one whose removal waits only for images on some node."""
    assert old.preview is not None
    if _has_data(snapshot, old.project):
        return None
    origin = replace(old.preview, is_removing=False)
    return SyncRecord(old.project, old.spec, old.request_id, preview=origin)


def _has_data(snapshot: Snapshot, project: str) -> bool:
    return (
        project_key(project) in snapshot.mod_revisions
        or project in snapshot.takeovers
        or any(
            pin.project == project for pin in snapshot.volume_pins.values() if not pin.is_removed
        )
    )


def _name_project(parent: str, label: str) -> str:
    return f"{parent}{_SEPARATOR}{label}"


def _count_free_characters(parent: str) -> int:
    return DNS_LABEL_LENGTH_MAX - len(_name_project(parent, ""))
