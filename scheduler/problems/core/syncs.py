"""Finds the git syncs that do not get their branch deployed."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dray.scheduler.api.core.state import ClusterState
from dray.scheduler.problems.core.tracking import Symptom
from dray.scheduler.sync.core.status import describe_syncs
from dray.views import Problem, RolloutState, SyncState

__all__ = ["list_sync_symptoms"]

ERROR_GRACE_S: Final = 300.0  # a git server or registry may be away for a moment
STUCK_GRACE_S: Final = 600.0  # for pulls, migrations and slow updates
_MESSAGE_BY_STATE: Final = {
    SyncState.ERROR: "it fails",
    SyncState.PENDING: "its newest commit is not deployed",
    SyncState.PROGRESSING: "its deployment does not finish",
    SyncState.FAILED: "its deployment has failed",
}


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
        message = ": ".join((_MESSAGE_BY_STATE[sync.state], *sync.problems[:1]))
        step = "dray sync ls"
        problem = Problem("sync", f"sync {sync.project}", sync.project, "", "", message, step)
        yield Symptom("sync", STUCK_GRACE_S, problem)  # this timer runs on while its state changes
        if sync.state is SyncState.ERROR:
            yield Symptom("sync", ERROR_GRACE_S, problem)
