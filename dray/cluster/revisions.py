"""Chooses the service revision that a rollback deploys, and builds its spec. Pure."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from dray.model import RevisionOutcome, ServiceRecord, ServiceSpec, VolumeLoss


def build_rollback_spec(older: ServiceSpec, newest: ServiceSpec) -> ServiceSpec:
    """Return an older specification as a revert deploys it.

    The restart counter never decreases, or no task would be replaced. `volume_loss: accept` is not
    restored: the user who removed it no longer accepts data loss. For the same reason, a duration
    is never restored or raised, and `wait` never gives way to the cluster's default.
    """
    is_same_tag = older.task.container.image == newest.task.container.image
    if older.image_pin is None and is_same_tag and older.has_pin_of(newest):
        older = replace(older, image_pin=newest.image_pin)  # it ran that image before it was pinned
    loss_max_s = min(older.dray.volume_loss_max_s, newest.dray.volume_loss_max_s)
    extensions = replace(older.dray, volume_loss_max_s=loss_max_s)
    if newest.dray.volume_loss is not VolumeLoss.ACCEPT:
        extensions = replace(extensions, volume_loss=newest.dray.volume_loss)
    if newest.dray.has_explicit_wait:
        extensions = replace(extensions, has_explicit_wait=True)
    return replace(older, task=replace(older.task, force=newest.task.force), dray=extensions)


def may_have_served_traffic(record: ServiceRecord, kept: Sequence[ServiceRecord]) -> bool:
    """Return whether a revision served, or may have.

    One that was replaced early, by scaling for example, has if its tasks served under another
    number among `kept`.
    """
    if record.outcome is RevisionOutcome.NEVER_SERVED:
        served = (other for other in kept if other.outcome is RevisionOutcome.SERVED)
        return any(other.spec.keeps_tasks_of(record.spec) for other in served)
    return record.outcome is not RevisionOutcome.FAILED


def last_working_revision(kept: Sequence[ServiceRecord]) -> ServiceRecord | None:
    """Return the last revision that served and differs from the newest, which is `kept[0]`."""
    older = (record for record in kept[1:] if may_have_served_traffic(record, kept))
    return next((record for record in older if _is_rollback_candidate(record, kept[0])), None)


def choose_rollback_revision(kept: Sequence[ServiceRecord]) -> ServiceRecord | None:
    """Return the revision that a revert without a number deploys; None: there is none.

    Args:
        kept: The revisions of a service with their outcomes, newest first.
    """
    if (served := last_working_revision(kept)) is not None:
        return served
    alternatives = [record for record in kept[1:] if _is_rollback_candidate(record, kept[0])]
    if not alternatives:
        return next((record for record in kept[1:] if may_have_served_traffic(record, kept)), None)
    if any(record.outcome is RevisionOutcome.SERVED for record in kept):
        return None
    # Nothing has served yet, so there is nothing to lose.
    untried = (record for record in alternatives if record.outcome is not RevisionOutcome.FAILED)
    return next(untried, None)


def list_protected_revisions(
    kept: Sequence[ServiceRecord], in_use: Collection[int]
) -> list[ServiceRecord]:
    """Return the revisions whose images stay on a full disk: the running and the previous one.

    Scaling makes a revision too, so the previous one is the last with another image. If that has
    failed, the last one that served stays as well.

    Args:
        kept: The revisions of a service, newest first.
        in_use: Older ones that have tasks, or to which an unfinished update may roll back.
    """
    current = [record for record in kept if record is kept[0] or record.revision in in_use]
    images = {record.local_image_names for record in current}
    others = [record for record in kept if record.local_image_names not in images]
    served = (record for record in others if may_have_served_traffic(record, kept))
    previous = (*others[:1], next(served, None), choose_rollback_revision(kept) if kept else None)
    return [*current, *filter(None, previous)]


def _is_rollback_candidate(record: ServiceRecord, newest: ServiceRecord) -> bool:
    """Return whether a revision has other content, and was not just stopped for a while."""
    return (
        not record.spec.is_stopped and build_rollback_spec(record.spec, newest.spec) != newest.spec
    )
