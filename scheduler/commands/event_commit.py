"""Commits the writes of the leader's auxiliary loops together with their cluster events."""

from __future__ import annotations

from collections.abc import Sequence

from dray.model import StoreRevision
from dray.scheduler.planning.round.transactions import fences_of, operation_batches
from dray.scheduler.store.core.events import EventDraft, event_puts
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Committed, Compare, CompareField, Operation, Store


async def commit_with_events(
    store: Store,
    snapshot: Snapshot,
    fence: Compare,
    now_unix_s: float,
    operations: Sequence[Operation],
    drafts: Sequence[EventDraft],
    read_keys: Sequence[str] = (),
) -> StoreRevision | None:
    """Commit writes and events in batches; a batch that conflicts is dropped.

    Args:
        snapshot: The state that they were derived from.
        fence: A comparison that holds while this scheduler leads.
        read_keys: Other keys that must not have changed since the snapshot.

    Returns:
        The revision of the last batch; None: it was dropped, or there was none.
    """
    events = event_puts(
        snapshot.events,
        drafts,
        now_unix_s=now_unix_s,
        events_max=snapshot.cluster.limits.events_max,
        projects=snapshot.projects,
    )
    revisions, revision = snapshot.mod_revisions, None
    unchanged = (
        Compare(key, CompareField.MOD_REVISION, revisions.get(key, StoreRevision(0)))
        for key in read_keys
    )
    fences = (*fences_of(snapshot, fence), *unchanged)
    for batch in operation_batches((*operations, *events)):
        outcome = await store.commit(batch.build_txn(fences, revisions))
        revision = outcome.revision if isinstance(outcome, Committed) else None
    return revision
