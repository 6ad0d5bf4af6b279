"""Finds the settings that apply to the tasks of an earlier revision, and names its contents."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Final, TypeAlias

from dray.model import ContentKind, ContentRef, ServiceKey, ServiceRecord, ServiceRevision
from dray.scheduler.store.core.keys import content_key
from dray.scheduler.store.core.snapshot import IndexKey, Snapshot

FileKey: TypeAlias = tuple[ContentKind, str]
_REVISIONS_SEARCHED_MAX: Final = 100  # more than a service keeps


def find_last_equivalent(
    snapshot: Snapshot, key: ServiceKey, revision: ServiceRevision
) -> ServiceRecord | None:
    """Return the last revision that has kept the tasks of this one; None: it is not stored.

    Tasks go on naming the revision that created them, whose routes may have been changed in place.
    """
    own, newest = snapshot.service_revision(key, revision), snapshot.services.get(key)
    if own is None or newest is None:
        return own
    for number in range(newest.revision, revision, -1)[:_REVISIONS_SEARCHED_MAX]:
        record = snapshot.service_revision(key, ServiceRevision(number))
        if record is not None and record.spec.keeps_tasks_of(own.spec):
            return record
    return own


def list_older_revisions(snapshot: Snapshot, key: ServiceKey) -> tuple[ServiceRecord, ...]:
    """Return the revisions of a service that another one has followed, newest first."""
    records = _index_revisions(IndexKey(snapshot, (snapshot.revisions,))).get(key, ())
    return tuple(sorted(records, key=lambda record: record.revision, reverse=True))


@lru_cache(maxsize=2)
def _index_revisions(identity: IndexKey) -> dict[ServiceKey, list[ServiceRecord]]:
    by_service: dict[ServiceKey, list[ServiceRecord]] = {}
    for (key, _), record in identity.snapshot.revisions.items():
        by_service.setdefault(key, []).append(record)
    return by_service


def index_contents(refs: Iterable[ContentRef]) -> dict[FileKey, ContentRef]:
    """Return contents by their kind and key; the last one of each wins."""
    return {(ref.kind, ref.key): ref for ref in refs}


def format_content_path(ref: ContentRef) -> str:
    """Return the path under which a diff shows a changed content."""
    return f"{ref.kind.name.lower()}s.{ref.key}.content"


def build_store_key(project: str, ref: ContentRef) -> str:
    """Return the key under which a project's content is stored; empty: the content is gone."""
    return content_key(project, ref.kind, ref.key, ref.digest) if ref.digest else ""
