"""Reads and judges the releases of a project, and chooses the one that a revert returns to.

Lists of releases have the newest first. A scheduler of 904913595 stores none, and drops the number
from a project's record when it writes that. The releases that it has made are inferred from the
revisions and from its `ApplyUndo`, until the project's next write stores them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from itertools import pairwise
from typing import Final

from dray.cluster.revisions import (
    LATE_FAILURE_S,
    MAY_SERVE,
    group_by_content,
    has_same_content,
    judge_revisions,
)
from dray.model import (
    ContentKind,
    ProjectSource,
    ProjectSpec,
    RevisionOutcome,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    VolumeSpec,
)
from dray.scheduler.store.core.legacy import list_revision_files
from dray.scheduler.store.core.records import ApplyUndo, ProjectRecord
from dray.scheduler.store.core.release_records import ReleasedService, ReleaseRecord
from dray.scheduler.store.core.revisions import index_contents, list_older_revisions
from dray.scheduler.store.core.snapshot import IndexKey, Snapshot
from dray.views import ReleaseState

RELEASES_MAX: Final = 10  # of a project, besides those that a revert undoes and returns to
CHANGES_MAX: Final = 20  # stored with a release
_FAILED_SERVICES_MAX: Final = 100  # named in a release


def get_release_number(snapshot: Snapshot, project: str) -> int:
    """Return the number of a project's newest release; 0: it has never had a service."""
    record = snapshot.projects.get(project)
    if record is None or record.release:
        return record.release if record else 0
    if _list_stored(snapshot, project):
        return list_releases(snapshot, project)[0].number
    return bool(record.counters) + (record.undo is not None)  # as inferred, without the cost


def list_releases(snapshot: Snapshot, project: str) -> list[ReleaseRecord]:
    """Return the kept releases of a project; the newest has not been judged."""
    record, releases = snapshot.projects.get(project), _list_stored(snapshot, project)
    if record is None or record.is_removing or (releases and releases[0].number == record.release):
        return releases
    return _add_inferred(snapshot, record, releases)


def list_earlier_volumes(snapshot: Snapshot, project: str) -> tuple[VolumeSpec, ...]:
    """Return the volumes that old tasks may have: of the releases back to one that served."""
    record = snapshot.projects.get(project)
    if record is None or record.undo is not None:
        return record.undo.parts.volumes if record and record.undo else ()
    volumes: list[VolumeSpec] = []
    for release in _list_stored(snapshot, project)[1:]:
        volumes += (volume for volume in release.parts.volumes if volume not in record.spec.volumes)
        if release.state is ReleaseState.SERVED:
            break
    return tuple(volumes)


def _list_stored(snapshot: Snapshot, project: str) -> list[ReleaseRecord]:
    record = snapshot.projects.get(project)
    stored = _index_releases(IndexKey(snapshot, (snapshot.releases,))).get(project, ())
    return [release for release in stored if is_release_of(record, release)]


@lru_cache(maxsize=2)
def _index_releases(identity: IndexKey) -> dict[str, list[ReleaseRecord]]:
    by_project: dict[str, list[ReleaseRecord]] = {}
    for project, number in sorted(identity.snapshot.releases, reverse=True):
        by_project.setdefault(project, []).append(identity.snapshot.releases[project, number])
    return by_project


def is_release_of(record: ProjectRecord | None, release: ReleaseRecord) -> bool:
    """Return whether a release is a project's; a leader of 904913595 removes a project without."""
    return record is not None and release.project_created_unix_s == record.created_unix_s


def find_released_revision(
    snapshot: Snapshot, project: str, entry: ReleasedService
) -> ServiceRecord | None:
    """Return the revision that a release names; None: a scheduler of 904913595 has deleted it."""
    return snapshot.service_revision(ServiceKey(project, entry.service), entry.service_revision)


# --- states ---


def end_newest(
    snapshot: Snapshot,
    releases: Sequence[ReleaseRecord],
    judge: Callable[[ReleasedService], RevisionOutcome],
) -> list[ReleaseRecord]:
    """Return the releases as they are if the newest ends now.

    A service that fails also counts against earlier releases in which it had only just started.
    """
    if not releases:
        return []
    newest = releases[0]
    outcomes = {entry: judge(entry) for entry in newest.services}
    deployed_unix_s = {
        entry: record.created_unix_s
        for entry, outcome in outcomes.items()
        if outcome is RevisionOutcome.FAILED
        and (record := find_released_revision(snapshot, newest.parts.name, entry))
    }
    is_early = RevisionOutcome.NEVER_SERVED in outcomes.values()
    ended = replace(newest, state=ReleaseState.REPLACED if is_early else ReleaseState.SERVED)
    result = [_add_failures(ended, deployed_unix_s)]
    for later, release in pairwise(releases):
        shared = deployed_unix_s.keys() & release.services if deployed_unix_s else ()
        late = [e for e in shared if later.created_unix_s - deployed_unix_s[e] < LATE_FAILURE_S]
        result.append(_add_failures(release, late))
    return result


def _add_failures(release: ReleaseRecord, failed: Iterable[ReleasedService]) -> ReleaseRecord:
    names = {*release.failed_services, *(entry.service for entry in failed)}
    if not names:
        return release
    first = tuple(sorted(names)[:_FAILED_SERVICES_MAX])
    return replace(release, state=ReleaseState.FAILED, failed_services=first)


def mark_reverted(
    snapshot: Snapshot, releases: Iterable[ReleaseRecord], revisions: Iterable[ServiceRecord]
) -> list[ReleaseRecord]:
    """Mark the releases that have a content from which one of the new revisions returns."""
    restored = {
        record.spec.name: snapshot.service_revision(
            ServiceKey(record.project, record.spec.name), ServiceRevision(record.reverted_from)
        )
        for record in revisions
        if record.reverted_from
    }

    def is_undone(entry: ReleasedService) -> bool:
        target = restored.get(entry.service)
        if target is None or entry.service_revision <= target.revision:
            return False
        record = find_released_revision(snapshot, target.project, entry)
        return record is None or not has_same_content(record, target)

    return [
        replace(release, is_reverted=True)
        if restored and any(map(is_undone, release.services))
        else release
        for release in releases
    ]


def find_last_deployment(releases: Sequence[ReleaseRecord]) -> ReleaseRecord:
    """Return the newest release that is not incidental, which is what a revert has to undo."""
    return next((release for release in releases if not release.is_incidental), releases[-1])


def choose_revert_release(releases: Sequence[ReleaseRecord]) -> ReleaseRecord | None:
    """Return the release that a revert without a number returns to; None: there is none.

    That is the last one before the last deployment that served and was not reverted, so a repeated
    revert chooses it again. If none has served, one will do whose failed services the revert would
    not touch.
    """
    undone = find_last_deployment(releases).number if releases else 0
    earlier = (release for release in releases if release.number < undone)
    candidates = [one for one in earlier if one.services and not one.is_reverted]

    def restores_no_failure(release: ReleaseRecord) -> bool:
        kept = {entry.service for entry in {*release.services} & {*releases[0].services}}
        failed = release.failed_services
        return len(failed) < _FAILED_SERVICES_MAX and kept.issuperset(failed)

    served = (release for release in candidates if release.state is ReleaseState.SERVED)
    return next(served, None) or next(filter(restores_no_failure, candidates), None)


# --- contents ---


def build_release(
    record: ProjectRecord, number: int, revisions: Mapping[str, ServiceRevision]
) -> ReleaseRecord:
    """Return the release that a project's record and these revisions of its services make up."""
    return ReleaseRecord(
        number,
        replace(record.spec, secrets=()),
        tuple(ReleasedService(*item) for item in sorted(revisions.items())),
        tuple(ref for ref in record.contents if ref.kind is ContentKind.CONFIG),
        source=record.source,
        created_unix_s=record.updated_unix_s,
        by=record.by,
        project_created_unix_s=record.created_unix_s,
    )


def list_changes(
    before: ReleaseRecord | None, after: ReleaseRecord, details: Mapping[str, str]
) -> list[str]:
    """Return the services and the kinds of parts in which two releases differ.

    Networks and configs stay while old tasks use them, so their departure is no change.

    Args:
        details: What has changed in each service, where that is known.
    """
    old = {entry.service: entry.service_revision for entry in before.services} if before else {}
    new = {entry.service: entry.service_revision for entry in after.services}
    changes = []
    for name in sorted(name for name in {*old, *new} if old.get(name) != new.get(name)):
        detail = "added" if name not in old else "removed" if name not in new else details.get(name)
        changes.append(f"{name} ({detail})" if detail else name)
    if before is not None:
        first, second = before.parts, after.parts
        is_changed = {
            "networks": {*second.networks} - {*first.networks},
            "volumes": {*second.volumes} ^ {*first.volumes},
            "configs": {*second.configs, *after.contents} - {*first.configs, *before.contents},
            "backups": {*second.backups} ^ {*first.backups},
        }
        changes += (kind for kind in is_changed if is_changed[kind])
    return changes


def limit_changes(changes: Sequence[str]) -> tuple[str, ...]:
    """Return the changes that a release stores; the last one counts any others."""
    others = len(changes) - CHANGES_MAX
    return (*changes[:CHANGES_MAX], *([f"{others} more"] if others > 0 else ()))


# --- the releases of a scheduler that stores none ---


def _add_inferred(
    snapshot: Snapshot, record: ProjectRecord, stored: list[ReleaseRecord]
) -> list[ReleaseRecord]:
    newest = {
        key.service: service.revision
        for key, service in snapshot.services.items()
        if key.project == record.spec.name and service.spec.dray.run is None
    }
    if not (newest or stored or record.counters):
        return []
    last = stored[0] if stored else None
    current = _infer_release(snapshot, record, newest, last)
    if last is not None and not list_changes(last, current, {}):
        return stored
    if record.undo is None:
        return _append(snapshot, record, stored, current)
    before = _infer_release(snapshot, *_apply_undo(snapshot, record, record.undo, newest), last)
    if last is None or list_changes(last, before, {}):
        stored = _append(snapshot, record, stored, before)
    ended = replace(stored[0], snapshot_id=record.undo.snapshot_id)
    return _append(snapshot, record, [ended, *stored[1:]], current)


def _append(
    snapshot: Snapshot, record: ProjectRecord, releases: list[ReleaseRecord], new: ReleaseRecord
) -> list[ReleaseRecord]:
    if not releases:
        return [replace(new, number=record.release or 1)]
    last, project = releases[0], record.spec.name
    ended = end_newest(snapshot, releases, partial(_judge_stored, snapshot, project))
    entries = {*new.services} - {*last.services}
    revisions = filter(None, (find_released_revision(snapshot, project, e) for e in entries))
    number, changes = max(record.release, last.number + 1), list_changes(last, new, {})
    new = replace(new, number=number, changes=limit_changes(changes))
    return [new, *mark_reverted(snapshot, ended, revisions)]


def _infer_release(
    snapshot: Snapshot,
    record: ProjectRecord,
    revisions: Mapping[str, ServiceRevision],
    last: ReleaseRecord | None,
) -> ReleaseRecord:
    """Return a release that names the first revision of each content, as a stored one does."""
    project, numbers, firsts = record.spec.name, dict(revisions), []
    known = {entry.service: entry.service_revision for entry in last.services} if last else {}
    for name, number in revisions.items():
        for group in group_by_content(_list_history(snapshot, ServiceKey(project, name))):
            if number in (members := [member.revision for member in group]):
                numbers[name] = known[name] if known.get(name) in members else members[-1]
                firsts.append(group[-1])
    release = build_release(record, 0, numbers)
    if (latest := max(firsts, key=lambda first: first.created_unix_s, default=None)) is None:
        return release
    commit = latest.source_commit
    source = replace(record.source or ProjectSource(), commit=commit) if commit else record.source
    return replace(release, source=source, created_unix_s=latest.created_unix_s, by=latest.by)


def _apply_undo(
    snapshot: Snapshot,
    record: ProjectRecord,
    undo: ApplyUndo,
    newest: Mapping[str, ServiceRevision],
) -> tuple[ProjectRecord, dict[str, ServiceRevision]]:
    """Return a project's record and revisions from before its last apply, if those have served."""
    revisions = dict(newest)
    for entry in undo.services:
        revisions.pop(entry.service, None)
        if number := ServiceRevision(entry.service_revision):
            history = _list_history(snapshot, ServiceKey(record.spec.name, entry.service))
            served = (n for n, outcome in judge_revisions(history).items() if outcome in MAY_SERVE)
            revisions[entry.service] = next((n for n in served if n <= number), number)
    now, old = record.spec, undo.parts
    spec = ProjectSpec(
        now.name,
        networks=tuple({one.key: one for one in (*now.networks, *old.networks)}.values()),
        volumes=tuple({one.key: one for one in (*now.volumes, *old.volumes)}.values()),
        configs=tuple({one.key: one for one in (*now.configs, *old.configs)}.values()),
        backups=tuple({one.volume: one for one in (*now.backups, *old.backups)}.values()),
    )
    contents = tuple(index_contents((*record.contents, *undo.contents)).values())
    return replace(record, spec=spec, contents=contents, source=undo.source), revisions


def _judge_stored(snapshot: Snapshot, project: str, entry: ReleasedService) -> RevisionOutcome:
    outcomes = judge_revisions(_list_history(snapshot, ServiceKey(project, entry.service)))
    return outcomes.get(entry.service_revision, RevisionOutcome.NEVER_SERVED)


def _list_history(snapshot: Snapshot, key: ServiceKey) -> list[ServiceRecord]:
    """Return the kept revisions of a service, also of a removed one, with their files."""
    newest = snapshot.services.get(key)
    records = (*([newest] if newest else ()), *list_older_revisions(snapshot, key))
    return [replace(one, files=list_revision_files(snapshot, one)) for one in records]
