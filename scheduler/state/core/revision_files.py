"""Finds the contents of the files that a service's revision mounts.

A revision names its configs, and the copies of local files that are stored as secrets because they
are private. It does not name a declared secret, whose earlier values may be revoked.

Releases up to df158fcf named none. Their contents follow from the project's record, and are stored
with the revision before that record changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final, TypeAlias

from dray.cluster.revisions import list_file_keys
from dray.model import (
    ContentKind,
    ContentRef,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
)
from dray.scheduler.store.core.keys import content_key
from dray.scheduler.store.core.snapshot import Snapshot

FileKey: TypeAlias = tuple[ContentKind, str]
_LATER_REVISIONS_MAX: Final = 1_000  # numbers that are searched for a change of a content


def index_contents(refs: Iterable[ContentRef]) -> dict[FileKey, ContentRef]:
    """Return contents by their kind and key; the last one of each wins."""
    return {(ref.kind, ref.key): ref for ref in refs}


def format_content_path(ref: ContentRef) -> str:
    """Return the path under which a diff shows a changed content."""
    return f"{ref.kind.name.lower()}s.{ref.key}.content"


def with_named_files(snapshot: Snapshot, record: ServiceRecord) -> ServiceRecord:
    """Return a revision that names all its files; a content that is gone has no digest."""
    project = snapshot.projects.get(record.project)
    if project is None or not (record.files or list_file_keys(record.spec)):
        return record
    if not record.files:
        return replace(record, files=tuple(_infer_files(snapshot, record)))
    # A scheduler of an earlier release deletes the contents that only revisions name.
    undone = project.undo.contents if project.undo else ()
    certain = {*project.contents, *undone}
    files = tuple(
        ref
        if ref in certain or build_store_key(record.project, ref) in snapshot.contents
        else _mark_gone(ref)
        for ref in record.files
    )
    return record if files == record.files else replace(record, files=files)


def list_mounted_files(snapshot: Snapshot, record: ServiceRecord) -> tuple[ContentRef, ...]:
    """Return the files of a revision's tasks; the project's content replaces one that is gone."""
    files = with_named_files(snapshot, record).files
    if all(ref.digest for ref in files):
        return files
    project = snapshot.projects.get(record.project)
    current = index_contents(project.contents if project else ())
    found = (ref if ref.digest else current.get((ref.kind, ref.key)) for ref in files)
    return tuple(filter(None, found))


def build_store_key(project: str, ref: ContentRef) -> str:
    """Return the key under which a project's content is stored; empty: the content is gone."""
    return content_key(project, ref.kind, ref.key, ref.digest) if ref.digest else ""


def _infer_files(snapshot: Snapshot, record: ServiceRecord) -> Iterator[ContentRef]:
    """Yield the files of a revision that an earlier release has stored."""
    project, key = snapshot.projects[record.project], ServiceKey(record.project, record.spec.name)
    newest = snapshot.services.get(key, record)
    current, undo = index_contents(project.contents), project.undo
    # The last apply has recorded the configs that it replaced, and the revision that had them.
    entries = (entry for entry in undo.services if entry.service == key.service) if undo else ()
    undone_revision = next((entry.service_revision for entry in entries), 0)
    undone = index_contents(undo.contents if undo and record.revision <= undone_revision else ())
    changed_until_undone = _list_changed_paths(snapshot, record, undone_revision)
    changed_until_now = _list_changed_paths(snapshot, record, newest.revision)
    for file_key in list_file_keys(record.spec):
        ref = undone.get(file_key) or current.get(file_key) or ContentRef(*file_key)
        changed = changed_until_undone if file_key in undone else changed_until_now
        yield _mark_gone(ref) if format_content_path(ref) in changed else ref


def _list_changed_paths(snapshot: Snapshot, record: ServiceRecord, last: int) -> set[str]:
    """Return the contents that the revisions after this one have changed, up to number `last`."""
    key = ServiceKey(record.project, record.spec.name)
    numbers = range(record.revision + 1, last + 1)[-_LATER_REVISIONS_MAX:]
    later = (snapshot.service_revision(key, ServiceRevision(number)) for number in numbers)
    return {path for other in filter(None, later) for path in other.changed_contents}


def _mark_gone(ref: ContentRef) -> ContentRef:
    return replace(ref, digest=b"", size_bytes=0)
