"""Compares a service's revisions, and chooses the one that a rollback deploys. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from itertools import dropwhile
from typing import Final

from dray.cluster.crash_loops import SHORT_RUN_MAX_S
from dray.cluster.route_locks import keep_restrictions
from dray.model import (
    ContentKind,
    ContentRef,
    LocalPlace,
    RevisionOutcome,
    ServiceRecord,
    ServiceRevision,
    ServiceSpec,
    VolumeLoss,
)

DECIDED: Final = frozenset({RevisionOutcome.SERVED, RevisionOutcome.FAILED})
MAY_SERVE: Final = frozenset({RevisionOutcome.SERVED, RevisionOutcome.UNKNOWN})
# Containers that had run for less when the next change came may have been in a crash loop already.
LATE_FAILURE_S: Final = SHORT_RUN_MAX_S


def name_state_change(old: ServiceRecord | None, new: ServiceRecord) -> str:
    """Return "stopped", "started" or "restarted" if a revision does that; otherwise "".

    Args:
        old: The revision before; None: it is not kept.
    """
    if old is not None and old.spec.is_stopped != new.spec.is_stopped:
        return "stopped" if new.spec.is_stopped else "started"
    return "restarted" if new.is_restart and not new.spec.is_stopped else ""


def build_rollback_spec(older: ServiceSpec, newest: ServiceSpec) -> ServiceSpec:
    """Return an older specification as a revert deploys it.

    The replicas stay. The restart counter never decreases, or no task would be replaced.
    `volume_loss: accept` is not restored: the user who removed it no longer accepts data loss. For
    the same reason, a duration is never restored or raised, and `wait` never gives way to the
    cluster's default. Nor does a revert open a closed route.
    """
    if older.mode.kind is newest.mode.kind:
        older = older.scaled(min(newest.scale, 1) if older.dray.singleton else newest.scale)
    is_same_tag = older.task.container.image == newest.task.container.image
    if older.image_pin is None and is_same_tag and older.has_pin_of(newest):
        # It ran that image before the image had this identity.
        older = replace(older, image_pin=newest.image_pin, image_content=newest.image_content)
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
        spec = replace(spec, image_pin=other.spec.image_pin, image_content=other.spec.image_content)
    is_same_spec = replace(spec, task=replace(spec.task, force=task.force)) == other.spec
    return is_same_spec and not list_changed_files(one.files, other.files)


def group_by_content(kept: Iterable[ServiceRecord]) -> list[list[ServiceRecord]]:
    """Group the consecutive revisions of a service that have the same content."""
    groups: list[list[ServiceRecord]] = []
    for record in kept:
        if groups and has_same_content(groups[-1][-1], record):
            groups[-1].append(record)
        else:
            groups.append([record])
    return groups


def judge_revisions(kept: Sequence[ServiceRecord]) -> dict[ServiceRevision, RevisionOutcome]:
    """Return what became of each revision's content; `kept` has the newest first.

    The last verdict about a content counts, so a crash loop that began after scaling is a failure
    of the revision before it too.
    """
    verdicts: dict[ServiceRevision, RevisionOutcome] = {}
    later: ServiceRecord | None = None
    for group in group_by_content(kept):
        outcomes = [record.outcome for record in group if not record.spec.is_stopped]
        if later is not None and later.spec.keeps_tasks_of(group[0].spec):  # changed in place
            is_soon = later.created_unix_s - group[-1].created_unix_s < LATE_FAILURE_S
            if verdicts[later.revision] is RevisionOutcome.FAILED and is_soon:
                outcomes.insert(0, RevisionOutcome.FAILED)
            elif verdicts[later.revision] is RevisionOutcome.SERVED:
                outcomes.append(RevisionOutcome.SERVED)
        is_unknown = RevisionOutcome.UNKNOWN in outcomes
        undecided = RevisionOutcome.UNKNOWN if is_unknown else RevisionOutcome.NEVER_SERVED
        verdict = next((outcome for outcome in outcomes if outcome in DECIDED), undecided)
        verdicts |= {record.revision: verdict for record in group}
        later = group[-1]
    return verdicts


def may_have_served_traffic(record: ServiceRecord, kept: Sequence[ServiceRecord]) -> bool:
    """Return whether the content of one of the `kept` revisions has served, or may have."""
    return judge_revisions(kept)[record.revision] in MAY_SERVE


def choose_rollback_revision(kept: Sequence[ServiceRecord]) -> ServiceRecord | None:
    """Return the revision that a revert without a number returns to; None: there is none.

    That is the last one that served and was not reverted, so a repeated revert chooses it again.

    Args:
        kept: The revisions of a service with their outcomes, newest first.
    """
    verdicts, newest = judge_revisions(kept), kept[0]
    reverts = [(record.reverted_from, record.revision) for record in kept if record.reverted_from]
    candidates = [
        record
        for record in dropwhile(lambda record: not _differs_after_rollback(record, newest), kept)
        if (not record.spec.is_stopped or record.revision in dict(reverts))
        and not any(target < record.revision < revert for target, revert in reverts)
    ]
    if served := [record for record in candidates if verdicts[record.revision] in MAY_SERVE]:
        return served[0]
    if RevisionOutcome.SERVED in verdicts.values() and not reverts:
        return None
    # Nothing has served yet, so there is nothing to lose.
    return next((r for r in candidates if verdicts[r.revision] is not RevisionOutcome.FAILED), None)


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
    verdicts = judge_revisions(kept)
    served = (record for record in others if verdicts[record.revision] in MAY_SERVE)
    previous = (*others[:1], next(served, None), choose_rollback_revision(kept) if kept else None)
    return [*current, *filter(None, previous)]


def _differs_after_rollback(record: ServiceRecord, newest: ServiceRecord) -> bool:
    restored = replace(record, spec=build_rollback_spec(record.spec, newest.spec))
    return not has_same_content(restored, newest)
