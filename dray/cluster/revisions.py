"""Compares a service's revisions, and chooses the one that a rollback deploys. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from dray.cluster.route_locks import keep_restrictions
from dray.model import (
    ContentKind,
    ContentRef,
    LocalPlace,
    RevisionOutcome,
    ServiceRecord,
    ServiceSpec,
    VolumeLoss,
)


def build_rollback_spec(older: ServiceSpec, newest: ServiceSpec) -> ServiceSpec:
    """Return an older specification as a revert deploys it.

    The restart counter never decreases, or no task would be replaced. `volume_loss: accept` is not
    restored: the user who removed it no longer accepts data loss. For the same reason, a duration
    is never restored or raised, and `wait` never gives way to the cluster's default. Nor does a
    revert open a closed route.
    """
    is_same_tag = older.task.container.image == newest.task.container.image
    if older.image_pin is None and is_same_tag and older.has_pin_of(newest):
        older = replace(older, image_pin=newest.image_pin)  # it ran that image before it was pinned
    loss_max_s = min(older.dray.volume_loss_max_s, newest.dray.volume_loss_max_s)
    routes = keep_restrictions(older.dray.ingress, newest.dray.ingress, overrides=True)
    extensions = replace(older.dray, volume_loss_max_s=loss_max_s, ingress=routes)
    if newest.dray.volume_loss is not VolumeLoss.ACCEPT:
        extensions = replace(extensions, volume_loss=newest.dray.volume_loss)
    if newest.dray.has_explicit_wait:
        extensions = replace(extensions, has_explicit_wait=True)
    return replace(older, task=replace(older.task, force=newest.task.force), dray=extensions)


def list_file_keys(
    spec: ServiceSpec, named: Iterable[ContentRef] = ()
) -> list[tuple[ContentKind, str]]:
    """Return the contents that a revision with this spec names.

    Args:
        named: What an earlier revision names. Its private files stay such, even if a client has
            dropped `local_paths`.
    """
    container = spec.task.container
    copies = tuple(
        f"{path.target.rstrip('/')}/" for path in spec.local_paths if path.place is LocalPlace.COPY
    )
    private = {ref.key for ref in named if ref.kind is ContentKind.SECRET}
    keys = [(ContentKind.CONFIG, mount.source) for mount in container.configs]
    keys += [
        (ContentKind.SECRET, mount.source)
        for mount in container.secrets
        if mount.source in private or f"{mount.target}/".startswith(copies)
    ]
    return list(dict.fromkeys(keys))


def list_changed_files(
    before: Iterable[ContentRef], after: Iterable[ContentRef]
) -> list[ContentRef]:
    """Return the files of `after` that `before` has with another content."""
    old = {(ref.kind, ref.key): ref for ref in before}
    return [
        ref
        for ref in after
        if (other := old.get((ref.kind, ref.key)))
        if (other.digest, other.template_driver) != (ref.digest, ref.template_driver)
    ]


def has_same_content(one: ServiceRecord, other: ServiceRecord) -> bool:
    """Return whether two revisions differ at most by scaling, restarts and values of secrets."""
    spec, task = one.spec.scaled(other.spec.scale), other.spec.task
    if spec.has_pin_of(other.spec):
        spec = replace(spec, image_pin=other.spec.image_pin)
    is_same_spec = replace(spec, task=replace(spec.task, force=task.force)) == other.spec
    return is_same_spec and not list_changed_files(one.files, other.files)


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
        started = (record for record in kept[1:] if not record.spec.is_stopped)
        return next((record for record in started if may_have_served_traffic(record, kept)), None)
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
    has_other_spec = build_rollback_spec(record.spec, newest.spec) != newest.spec
    has_other_files = bool(list_changed_files(record.files, newest.files))
    return not record.spec.is_stopped and (has_other_spec or has_other_files)
