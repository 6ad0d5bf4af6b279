"""Reports the progress of a canary update in API responses."""

from __future__ import annotations

from dray.model import RequestCounts, ServiceKey, ServiceRevision
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.rollout.canary import canary_stages
from dray.scheduler.planning.rollout.error_rates import (
    requests_since,
    split_request_counts,
)
from dray.scheduler.planning.wall_clock import WallClock
from dray.scheduler.store.core.records import RolloutVerdict
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import CanaryStatus, RolloutState


def canary_status(
    snapshot: Snapshot, rollout: RolloutVerdict, observed: ObservedState | None
) -> CanaryStatus | None:
    """Return a canary update's progress; None if it is not one, or its steps are over.

    Args:
        observed: What nodes have reported; None: nobody knows.
    """
    record, verdict = snapshot.services.get(rollout.service), rollout.canary
    canary = record.spec.dray.canary if record is not None else None
    if rollout.state is not RolloutState.RUNNING or verdict is None or canary is None:
        return None
    steps = canary_stages(canary)
    if not 0 < verdict.step <= len(steps):
        return None
    pause_s = steps[verdict.step - 1].pause_s
    old, new = split_request_counts(
        observed.request_counts.get(rollout.service, {}) if observed else {},
        lambda revision: _is_target_revision(snapshot, rollout, revision),
    )
    old = requests_since(verdict.old_baseline_counts, old) or RequestCounts()
    new = requests_since(verdict.new_baseline_counts, new) or RequestCounts()
    wall_clock = observed.wall_clock if observed else WallClock(snapshot.clock_ahead_ms / 1000)
    return CanaryStatus(
        verdict.step,
        len(steps),
        verdict.percent,
        wall_clock.to_date(verdict.since_unix_s) + pause_s
        if verdict.since_unix_s and pause_s
        else 0.0,
        is_held=bool(verdict.since_unix_s) and pause_s is None,
        old_requests=old.requests,
        old_errors=old.errors,
        new_requests=new.requests,
        new_errors=new.errors,
    )


def canary_message(rollout: RolloutVerdict, status: CanaryStatus) -> str:
    """Describe an update's progress in one sentence that changes only with its steps."""
    name = f"{rollout.service.project}/{rollout.service.service}"
    if status.is_held:
        return (
            f"revision {rollout.to_revision} is ready and has no traffic yet: "
            f"`dray promote {name}` switches to it, `dray revert {name}` stops it"
        )
    share = f"revision {rollout.to_revision} gets {status.percent} % of the traffic"
    if not status.until_unix_s:
        return f"{share}; replicas for step {status.step} of {status.steps} are starting"
    return f"{share}, step {status.step} of {status.steps}"


def traffic_percent(
    snapshot: Snapshot, service: ServiceKey, revision: ServiceRevision
) -> int | None:
    """Return the share of the traffic that a revision gets; None: there is no canary update."""
    rollout = snapshot.rollouts.get(service)
    if rollout is None or rollout.state is not RolloutState.RUNNING:
        return None
    share = rollout.canary.traffic_percent if rollout.canary is not None else None
    if share is None:
        return None
    return share if _is_target_revision(snapshot, rollout, revision) else 100 - share


def _is_target_revision(
    snapshot: Snapshot, rollout: RolloutVerdict, revision: ServiceRevision
) -> bool:
    """Return whether a revision is equivalent to the update's target revision."""
    target = snapshot.service_revision(rollout.service, rollout.to_revision)
    record = snapshot.service_revision(rollout.service, revision)
    return target is not None and record is not None and target.spec.keeps_tasks_of(record.spec)
