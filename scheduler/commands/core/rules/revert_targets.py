"""Chooses the revisions that the revert of one service returns to."""

from __future__ import annotations

from dray.cluster.revisions import choose_rollback_revision, has_same_content
from dray.errors import FailedPrecondition
from dray.model import RevisionOutcome, ServiceRecord
from dray.names import pre_start_name
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.state.core.lookup import find_revision, revisions_of, services_of
from dray.scheduler.state.core.outcomes import RevisionOutcomes
from dray.scheduler.store.core.snapshot import Snapshot


def choose_revert_target(
    snapshot: Snapshot, newest: ServiceRecord, wanted: int | None, call: WriteContext
) -> ServiceRecord:
    """Return the revision to go back to.

    Raises:
        NotFound: The revision with that number is not kept.
        FailedPrecondition: No number is given, and no earlier revision served.
    """
    if wanted is not None:
        return find_revision(snapshot, newest, wanted)
    name = f"{newest.project}/{newest.spec.name}"
    kept = RevisionOutcomes(snapshot, call.observed_outcome).revision_history(newest)
    if len(kept) < 2:
        raise FailedPrecondition(
            f"service {newest.spec.name} has only revision {newest.revision}",
            hint="there is nothing to go back to",
        )
    target = choose_rollback_revision(kept)
    if target is None:
        raise FailedPrecondition(
            f"no earlier revision of {name} that differs from the current one has served",
            hint=f"see `dray history {name}`; `dray revert {name} REVISION` deploys one anyway",
        )
    return target


def list_earlier_steps(snapshot: Snapshot, target: ServiceRecord) -> list[ServiceRecord]:
    """Return the revisions that a service's `pre_start` steps had until `target` was replaced."""
    services, name = services_of(snapshot, target.project), target.spec.name
    later_unix_s = [
        record.created_unix_s
        for record in revisions_of(snapshot, services[name])
        if record.revision > target.revision and not has_same_content(record, target)
    ]
    names = (pre_start_name(name, n + 1) for n in range(len(target.spec.depends_on)))
    steps = []
    for newest in filter(None, map(services.get, names)) if later_unix_s else ():
        steps += [
            record
            for record in revisions_of(snapshot, newest)
            if record.created_unix_s < later_unix_s[-1]
            and record.outcome is not RevisionOutcome.FAILED
        ][:1]
    return steps
