"""Finds the settings that apply to the tasks of an earlier revision."""

from __future__ import annotations

from typing import Final

from dray.model import ServiceKey, ServiceRecord, ServiceRevision
from dray.scheduler.store.core.snapshot import Snapshot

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
