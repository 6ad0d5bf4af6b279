"""Builds the API's view of a project's releases."""

from __future__ import annotations

from functools import partial

from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.state.core.outcomes import RevisionOutcomes, observed_outcome
from dray.scheduler.store.core.release_records import ReleaseRecord
from dray.views import Release, ReleaseState


def describe_releases(state: ClusterState, project: str) -> list[Release]:
    """Return the kept releases, newest first; the reports of the nodes judge the newest."""
    releases = RevisionOutcomes(state.snapshot, partial(observed_outcome, state)).judge_releases(
        project
    )
    return [
        Release(
            release.number,
            _find_state(state, release, is_newest=release is releases[0]),
            release.created_unix_s,
            release.by,
            release.source.commit if release.source else None,
            release.reverted_from,
            release.changes,
            release.failed_services,
        )
        for release in releases
    ]


def _find_state(state: ClusterState, release: ReleaseRecord, *, is_newest: bool) -> ReleaseState:
    if release.state is ReleaseState.FAILED:
        return release.state
    if not is_newest:
        return ReleaseState.REVERTED if release.is_reverted else release.state
    is_serving = release.state is ReleaseState.SERVED and all(
        state.service_view(record).is_converged
        for record in services_of(state.snapshot, release.parts.name).values()
        if record.release == release.number
    )
    return ReleaseState.SERVING if is_serving else ReleaseState.DEPLOYING
