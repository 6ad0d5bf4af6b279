"""Keeps an automatic rollback from returning to a revision that never served."""

from __future__ import annotations

from dataclasses import replace

from dray.model import RevisionOutcome, ServiceRevision
from dray.scheduler.store.core.records import RolloutVerdict
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RolloutState

__all__ = ["with_safe_rollback_target"]

_REVISIONS_SEARCHED_MAX = 1_000  # revision numbers, back from the one that is replaced


def with_safe_rollback_target(snapshot: Snapshot, rollout: RolloutVerdict) -> RolloutVerdict:
    """Return a rollout that goes back to the last revision that served, if its origin has failed.

    A canary keeps its origin: those tasks get the rest of the traffic.
    """
    if rollout.state is not RolloutState.RUNNING or rollout.canary is not None:
        return rollout
    origin = snapshot.service_revision(rollout.service, rollout.from_revision)
    if origin is None or origin.outcome is not RevisionOutcome.FAILED:
        return rollout
    for number in range(
        rollout.to_revision - 1, max(0, origin.revision - _REVISIONS_SEARCHED_MAX), -1
    ):
        record = snapshot.service_revision(rollout.service, ServiceRevision(number))
        if record is not None and record.outcome is RevisionOutcome.SERVED:
            is_same_kind = record.spec.mode.kind is origin.spec.mode.kind
            return replace(rollout, from_revision=record.revision) if is_same_kind else rollout
    return rollout
