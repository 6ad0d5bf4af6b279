"""Recognizes an apply that restores the configs with which rolled-back tasks still run."""

from __future__ import annotations

from collections.abc import Iterable

from dray.model import ContentRef, ServiceKey, ServiceRecord
from dray.scheduler.state.core.changes import CHANGED_CONTENTS_MAX, list_changed_contents
from dray.scheduler.state.core.lookup import revisions_of
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RolloutState, SpecChange


def find_restored_revision(
    snapshot: Snapshot,
    newest: ServiceRecord,
    changes: Iterable[SpecChange],
    contents: Iterable[ContentRef],
) -> ServiceRecord | None:
    """Return the revision that a service was rolled back to, if `contents` are what it has."""
    key = ServiceKey(newest.project, newest.spec.name)
    rollout, undo = snapshot.rollouts.get(key), snapshot.projects[key.project].undo
    if rollout is None or undo is None or rollout.state is not RolloutState.ROLLED_BACK:
        return None
    undone = {(entry.service, entry.service_revision) for entry in undo.services}
    if rollout.to_revision != newest.revision or (key.service, rollout.from_revision) not in undone:
        return None
    failed = (r for r in revisions_of(snapshot, newest) if r.revision > rollout.from_revision)
    paths = {path for record in failed for path in record.changed_contents}
    restored = {f"configs.{ref.key}.content" for ref in set(undo.contents).intersection(contents)}
    changed = paths.union(list_changed_contents(changes))
    # A full list may have left out a content that the tasks lack.
    if not paths or len(changed) >= CHANGED_CONTENTS_MAX or not restored >= changed:
        return None
    return snapshot.service_revision(key, rollout.from_revision)
