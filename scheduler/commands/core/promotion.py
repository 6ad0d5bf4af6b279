"""Drafts the write of `dray promote`, which advances a canary or blue-green update."""

from __future__ import annotations

import dataclasses

from dray.errors import FailedPrecondition
from dray.model import ServiceKey
from dray.scheduler.commands.core.draft import Draft, WriteContext, check_revision
from dray.scheduler.commands.core.transaction import ServiceEdit, project_draft
from dray.scheduler.state.core.lookup import find_project, find_service, refuse_if_unreadable
from dray.scheduler.store.core.records import Promotion
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ChangeKind, PromoteServiceResponse, RolloutState

__all__ = ["promote_service"]


def promote_service(snapshot: Snapshot, project: str, service: str, call: WriteContext) -> Draft:
    """Ask the leader to promote an update past its current step.

    Raises:
        DrayError: The service does not exist, has another revision than `call.if_revision`, or no
            canary update of it is in progress.
    """
    refuse_if_unreadable(snapshot, project=project)
    record, newest = find_project(snapshot, project), find_service(snapshot, project, service)
    check_revision(f"service {project}/{service}", call.if_revision, newest.revision)
    rollout = snapshot.rollouts.get(ServiceKey(project, service))
    if (
        rollout is None
        or rollout.state is not RolloutState.RUNNING
        or rollout.canary is None
        or not rollout.canary.step
        or rollout.to_revision != newest.revision
    ):
        raise FailedPrecondition(
            f"{project}/{service} has no canary or blue-green update in progress",
            hint=f"`dray history {project}/{service}` shows which revision runs",
        )
    promotion = Promotion(service, rollout.to_revision, rollout.canary.step)
    others = (entry for entry in record.promotions if entry.service != service)
    promotions = tuple(sorted((*others, promotion), key=lambda entry: entry.service))
    return project_draft(
        snapshot,
        dataclasses.replace(call, if_revision=None),
        dataclasses.replace(record, promotions=promotions),
        {service: ServiceEdit(ChangeKind.UPDATED)},
        lambda _, changes: PromoteServiceResponse(service=changes[0]),
    )
