"""Derives the state of a sync from the cluster's; it is never stored, so it cannot be stale."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from dray.cluster.problem_kinds import ProblemKind
from dray.errors import DrayError
from dray.model import ServiceKey, ServiceRevision
from dray.scheduler.commands.core.projects import has_failed_rollout_or_job
from dray.scheduler.features.sync.core.builds import cancel_build, describe_failed_build
from dray.scheduler.features.sync.core.drift import find_drift, find_rollbacks
from dray.scheduler.features.sync.core.previews.branches import (
    describe_previews,
    find_pause,
    is_obsolete,
    list_previews,
    list_urls,
)
from dray.scheduler.features.sync.core.release import describe_migration_wait
from dray.scheduler.features.sync.core.rights import authorize_sync
from dray.scheduler.planning.rollout import is_update_paused
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.ingress.routes import acme_settings
from dray.scheduler.state.core.ingress.webhooks import list_webhook_routes
from dray.scheduler.state.core.symptoms import Symptom
from dray.scheduler.store.core.keys import KeyKind, parse_key, sync_record_key
from dray.scheduler.store.core.records import SyncRecord
from dray.views import (
    BuildState,
    Problem,
    RolloutState,
    SlotState,
    Sync,
    SyncBuild,
    SyncSpec,
    SyncState,
)
lazy from dray.views.text import join_truncated

_LINES_MAX: Final = 20
_REPLICAS_SHOWN_MAX: Final = 5
_TEXT_BYTES_MAX: Final = 1_000
_LINES_BYTES_MAX: Final = 6_000  # so that the list of all syncs fits in one message

ERROR_GRACE_S: Final = 300.0  # a git server or registry may be away for a moment
STUCK_GRACE_S: Final = 600.0  # for pulls, migrations and slow updates
_MESSAGE_BY_STATE: Final = {
    SyncState.ERROR: "it fails",
    SyncState.PENDING: "its newest commit is not deployed",
    SyncState.PROGRESSING: "its deployment does not finish",
    SyncState.FAILED: "its deployment has failed",
}


def describe_syncs(state: ClusterState, project: str = "") -> tuple[Sync, ...]:
    """Return all syncs, or a project's with its previews; also those with unreadable records."""
    records = state.snapshot.syncs
    previews = list_previews(state.snapshot, project)
    syncs = [describe_sync(state, records[name]) for name in records if project in ("", name)]
    syncs += (describe_sync(state, preview) for preview in previews)
    damage = ("its record cannot be read; add it again with `dray sync add --replace`",)
    syncs += (
        Sync(key.parts[0], SyncSpec("", ""), SyncState.ERROR, problems=damage)
        for key in map(parse_key, state.snapshot.damaged)
        if key and key.kind in (KeyKind.SYNC, KeyKind.PREVIEW) and project in ("", key.parts[0])
    )
    return tuple(sorted(syncs, key=lambda sync: sync.project))


def describe_build(sync: SyncRecord) -> SyncBuild | None:
    """Return a sync's latest build. A pause stops the worker, which then stores nothing."""
    return (cancel_build(sync) if sync.is_paused else sync).build


def limit_text(text: str) -> str:
    """Return text from a repository or its server as one short, printable line."""
    line = "".join(c if c.isprintable() else " " for c in text[:_TEXT_BYTES_MAX])
    return " ".join(line.split()).encode()[:_TEXT_BYTES_MAX].decode(errors="ignore")


def limit_lines(lines: Sequence[str]) -> tuple[str, ...]:
    """Return the first lines, and the number of the others."""
    kept = [limit_text(line) for line in lines[: _LINES_MAX - 1]]
    while len("".join(kept).encode()) > _LINES_BYTES_MAX:
        kept.pop()
    more = len(lines) - len(kept)
    return (*kept, f"and {more} more") if more else tuple(kept)


def describe_sync(state: ClusterState, sync: SyncRecord) -> Sync:
    """Return a sync with its state."""
    snapshot, deployment = state.snapshot, sync.deployment
    commit = deployment.commit if deployment else ""
    errors = [sync.problem] if sync.problem else []
    try:
        authorize_sync(snapshot, sync)
    except DrayError as error:
        errors = [str(error)]
    drift, rollbacks = find_drift(snapshot, sync), find_rollbacks(snapshot, sync)
    is_behind = sync.head_commit != commit
    if is_behind and sync.head_commit in sync.rolled_back_commits:
        rollbacks.append(f"commit {sync.head_commit[:8]} was rolled back earlier")
        is_behind = False
    failures, waits = _check_services(state, sync)
    earlier = _describe_earlier_commits(state, sync) if rollbacks or failures else []
    outcome = [*(rollbacks or failures), *earlier, *(() if rollbacks else waits)]
    held = describe_migration_wait(state, sync, sync.head_commit) if is_behind else ""
    notes = [held] if held and sync.head_commit else []
    webhooks = list_webhook_routes(snapshot, sync)
    preview_notes = describe_previews(snapshot, sync, state.now_unix_s)
    conditions = (  # the first that holds
        (SyncState.PENDING, is_obsolete(snapshot, sync)),
        (SyncState.PAUSED, find_pause(snapshot, sync)),
        (SyncState.UNKNOWN, state.leader_state is None),
        (SyncState.PENDING, sync.finished_run < sync.requested_run),
        (SyncState.ERROR, errors),
        (SyncState.PENDING, is_behind),
        (SyncState.ROLLED_BACK, rollbacks),
        (SyncState.FAILED, failures),
        (SyncState.PROGRESSING, waits),
        (SyncState.DRIFTED, drift),
    )
    return Sync(
        sync.project,
        sync.spec,
        next((name for name, holds in conditions if holds), SyncState.SYNCED),
        sync.user,
        commit,
        sync.head_commit,
        deployment.deployed_unix_s if deployment else 0.0,
        limit_lines([*errors, *notes, *outcome, *preview_notes]),
        limit_lines(drift),
        deployment.warnings if deployment else (),
        snapshot.mod_revisions.get(sync_record_key(sync), 0),
        preview_of=sync.preview.parent if sync.preview else "",
        urls=list_urls(snapshot, sync),
        build=describe_build(sync),
        webhook_url=webhooks[0].url if webhooks and acme_settings(snapshot) else "",
    )


def _check_services(state: ClusterState, sync: SyncRecord) -> tuple[list[str], list[str]]:
    """Describe the services that have failed, and those that have yet to converge."""
    failures, waits = [], []
    for synced in sync.deployment.services if sync.deployment else ():
        key = ServiceKey(sync.project, synced.name)
        if (record := state.snapshot.services.get(key)) is None:
            continue
        service = state.service_view(record)
        reason = f": {service.problems[0]}" if service.problems else ""
        rollout = state.snapshot.rollouts.get(key)
        if rollout and rollout.message and is_update_paused(record, rollout):
            failures.append(
                f"{synced.name} has failed, and its update is paused: {rollout.message}"
            )
        elif service.failed or has_failed_rollout_or_job(state.snapshot, key):
            failures.append(f"{synced.name} has failed{reason}")
        elif service.blocked_reason:
            failures.append(f"{synced.name} is blocked: {service.blocked_reason}")
        elif any(
            task.is_crash_looping and task.service_revision == record.revision
            for task in state.tasks_of(key)
        ):
            failures.append(f"{synced.name} is in a crash loop{reason}")
        elif not service.is_converged:
            waits.append(f"{synced.name} has not converged{reason}")
    return failures, waits


def _describe_earlier_commits(state: ClusterState, sync: SyncRecord) -> list[str]:
    """Name the commits that replicas run instead of the deployed one."""

    def name_commit(key: ServiceKey, revision: int) -> str:
        record = state.snapshot.service_revision(key, ServiceRevision(revision))
        commit = record.source_commit if record else None
        return f"commit {commit.id[:8]}" if commit else "a release without a commit"

    replicas: dict[str, list[str]] = {}
    for synced in sync.deployment.services if sync.deployment else ():
        key = ServiceKey(sync.project, synced.name)
        deployed = name_commit(key, synced.service_revision)
        for task in state.tasks_of(key) if key in state.snapshot.services else ():
            is_up = task.state is SlotState.RUNNING and not task.is_crash_looping
            if is_up and (commit := name_commit(key, task.runs_revision)) != deployed:
                replicas.setdefault(commit, []).append(f"{synced.name}.{task.slot.slot}")
    return [
        f"{commit} still runs in {join_truncated(names, _REPLICAS_SHOWN_MAX)}"
        for commit, names in replicas.items()
    ]


def list_sync_symptoms(state: ClusterState) -> Iterator[Symptom]:
    """Yield the syncs that fail or lag. A rollback is a problem of its service."""
    in_canary = {
        key.project
        for key, rollout in state.snapshot.rollouts.items()
        if rollout.state is RolloutState.RUNNING and rollout.canary is not None
    }
    for sync in describe_syncs(state):
        if sync.state not in _MESSAGE_BY_STATE:
            continue
        if sync.state is SyncState.PROGRESSING and sync.project in in_canary:
            continue  # it may pause for hours, or wait for its promotion
        is_building = sync.build is not None and sync.build.state is BuildState.RUNNING
        if sync.state is SyncState.PENDING and is_building:
            continue  # its node limits the time
        message = ": ".join((_MESSAGE_BY_STATE[sync.state], *sync.problems[:1]))
        step = "dray sync ls"
        problem = Problem(
            ProblemKind.SYNC, f"sync {sync.project}", sync.project, "", "", message, step
        )
        is_busy = sync.state in (SyncState.PENDING, SyncState.PROGRESSING)
        activity = f"{sync.project} is being deployed from git" if is_busy else ""
        # This timer runs on while its state changes.
        yield Symptom("sync", STUCK_GRACE_S, problem, activity=activity)
        if sync.state is SyncState.ERROR:
            is_final = describe_failed_build(sync.build, sync.head_commit)
            yield Symptom("sync", 0.0 if is_final else ERROR_GRACE_S, problem)
