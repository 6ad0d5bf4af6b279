"""Decides which status a sync's commit gets next.

A repository may be public, so a description has only fixed words and the names of services. The
messages of a sync can quote its files, its server and its containers.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.scheduler.features.sync.core.drift import has_changed_services
from dray.scheduler.features.sync.core.forges import CommitStatus, Outcome
from dray.scheduler.features.sync.core.status import describe_sync
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.ingress.webhooks import iter_project_routes
from dray.scheduler.store.core.records import SyncRecord
from dray.views import BuildState, Sync, SyncState

_WATCH_S: Final = 60.0  # after a deployment, a crash still turns its success into a failure
_BUSY_INTERVAL_S: Final = 1.0
_FAILED_INTERVAL_S: Final = 30.0


def choose_status(state: ClusterState, sync: SyncRecord) -> CommitStatus | None:
    """Return the status that the server lacks, if any. No commit becomes pending again."""
    reported, head = sync.reported, sync.head_commit
    if sync.preview and sync.preview.is_removing:
        return cancel_status(sync, "the preview was removed")
    if not head:  # its options have changed, and the branch was not read since
        return cancel_status(sync, "the branch cannot be read") if sync.problem else None
    if reported and reported.commit != head and is_open(sync):
        return cancel_status(sync, f"superseded by {head[:8]}")
    last = reported.outcome if reported and reported.commit == head else ""
    if last == Outcome.SUCCESS and not _is_watched(sync, state.now_unix_s):
        return None
    status = _describe_head(state, sync)
    if status is None or status.outcome == last or (last and status.outcome is Outcome.PENDING):
        return None
    return status


def cancel_status(sync: SyncRecord, reason: str) -> CommitStatus | None:
    """Return what ends a pending status, if the sync has one."""
    if sync.reported is None or not is_open(sync):
        return None
    return CommitStatus(sync.reported.commit, Outcome.CANCELLED, reason)


def is_open(sync: SyncRecord) -> bool:
    """Return whether the server may show a pending status."""
    return sync.reported is not None and sync.reported.outcome in ("", Outcome.PENDING)


def choose_interval_s(sync: SyncRecord, now_unix_s: float) -> float | None:
    """Return how soon containers may change the status; None: only a write to the sync can."""
    if sync.reported is None or not _is_deployed(sync):
        return None
    if is_open(sync) or _is_watched(sync, now_unix_s):
        return _BUSY_INTERVAL_S
    return None if sync.reported.outcome == Outcome.SUCCESS else _FAILED_INTERVAL_S


def _is_deployed(sync: SyncRecord) -> bool:
    return sync.deployment is not None and sync.deployment.commit == sync.head_commit


def _is_watched(sync: SyncRecord, now_unix_s: float) -> bool:
    return sync.deployment is not None and now_unix_s < sync.deployment.deployed_unix_s + _WATCH_S


def _describe_head(state: ClusterState, sync: SyncRecord) -> CommitStatus | None:
    # A requested run, a pause or an unreachable server tells nothing about a deployed commit.
    settled = replace(sync, finished_run=sync.requested_run)
    if _is_deployed(sync):
        settled = replace(settled, is_paused=False, problem="")
    view, head = describe_sync(state, settled), sync.head_commit
    match view.state:
        case SyncState.UNKNOWN:
            return None
        case SyncState.PAUSED:
            return cancel_status(sync, "the sync was paused")
        case SyncState.PENDING | SyncState.PROGRESSING:
            return CommitStatus(head, Outcome.PENDING, "deploying")
        case SyncState.DRIFTED if has_changed_services(state.snapshot, sync):
            # What runs now says nothing about the commit, so a result that it has stays.
            has_result = sync.reported and sync.reported.commit == head and not is_open(sync)
            reason = "the project was changed by hand"
            return None if has_result else CommitStatus(head, Outcome.CANCELLED, reason)
        case SyncState.SYNCED | SyncState.DRIFTED:
            urls = (route.url for route in iter_project_routes(state.snapshot, sync.project))
            link = min(urls, key=len, default="")
            text = f"running at {link}" if link else "running"
            return CommitStatus(head, Outcome.SUCCESS, text, link)
        case _:
            return CommitStatus(head, Outcome.FAILURE, _describe_failure(view))


def _describe_failure(sync: Sync) -> str:
    build, step = sync.build, f"dray sync ls {sync.project}"
    if sync.state is SyncState.ROLLED_BACK:
        cause = "the release was rolled back"
    elif sync.state is SyncState.FAILED:
        cause = sync.problems[0].partition(": ")[0]  # a service and its state; its reason follows
    elif build and build.commit == sync.head_commit and build.state is BuildState.FAILED:
        cause = f"the build of {', '.join(build.services)} has failed"
    else:
        cause = "the commit could not be fetched, or its files or images were refused"
    return f"{cause}; see `{step}`"
