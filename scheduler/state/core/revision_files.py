"""Finds the contents of the files that a service's revision mounts.

A revision names its configs, and the copies of local files that are stored as secrets because they
are private. It does not name a declared secret, whose earlier values may be revoked.
"""

from __future__ import annotations

from dataclasses import replace

from dray.model import ContentRef, ServiceRecord
from dray.scheduler.store.core import legacy
from dray.scheduler.store.core.revisions import index_contents
from dray.scheduler.store.core.snapshot import Snapshot


def with_named_files(snapshot: Snapshot, record: ServiceRecord) -> ServiceRecord:
    """Return a revision that names all its files; a content that is gone has no digest."""
    if record.project not in snapshot.projects:
        return record
    files = legacy.list_revision_files(snapshot, record)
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
