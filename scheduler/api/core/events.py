"""Stores cluster events in a bounded ring buffer, and derives events from users' changes.

The ring has slots in the store with `EVENTS_PER_SLOT` events each, so that a round with a few
events writes one key, and the total stays below the cluster's `events_max`. Only the leader writes
it, in fenced transactions. It learns what users changed by comparing two snapshots
(`desired_state_events`).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final

from dray.model import Availability, Event, EventKind, EventLevel, NodeRecord, StringMap
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import event_key
from dray.scheduler.store.core.records import EventBatch
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Put

__all__ = [
    "EVENTS_PER_SLOT",
    "EVENT_DRAFTS_MAX",
    "EventDraft",
    "desired_state_events",
    "event_puts",
    "events_newest_first",
]

EVENTS_PER_SLOT: Final = 20  # adding an event rewrites its slot, about 5 kB
EVENT_DRAFTS_MAX: Final = 1_000  # per round; the rest are only counted
_MESSAGE_CHARS_MAX: Final = 1_000  # characters of a message


@dataclass(frozen=True, slots=True)
class EventDraft:
    """An event that has no number and time yet; the fields are those of `Event`."""

    kind: EventKind
    level: EventLevel
    subject: str
    message: str
    reason: str = ""
    fields: StringMap = ()
    by: str = ""


def event_puts(
    events: Mapping[int, tuple[Event, ...]],
    drafts: Sequence[EventDraft],
    *,
    now_unix_s: float,
    events_max: int,
) -> tuple[Put, ...]:
    """Return the writes that add events to the ring, overwriting the oldest.

    Args:
        events: The ring, by slot, as `Snapshot.events`.
        drafts: What to add, in order; beyond `EVENT_DRAFTS_MAX` they are only counted.
        now_unix_s: Their time.
        events_max: Events that are kept (`ClusterLimits.events_max`), >= 1.
    """
    slots = max(2, events_max // EVENTS_PER_SLOT)
    first = 1 + max((event.sequence for batch in events.values() for event in batch), default=0)
    added = [
        _event_from_draft(first + offset, draft, now_unix_s)
        for offset, draft in enumerate(_limit_drafts(drafts))
    ]
    puts = []
    for position, group in groupby(added, key=lambda event: _batch_number(event.sequence)):
        slot = position % slots
        kept = [
            stored for stored in events.get(slot, ()) if _batch_number(stored.sequence) == position
        ]
        puts.append(Put(event_key(slot), encode(EventBatch((*kept, *group)))))
    return tuple(puts)


def events_newest_first(events: Mapping[int, tuple[Event, ...]]) -> list[Event]:
    """Return all events of the ring."""
    all_events = [event for batch in events.values() for event in batch]
    return sorted(all_events, key=lambda event: event.sequence, reverse=True)


def desired_state_events(before: Snapshot, after: Snapshot) -> Iterator[EventDraft]:
    """Yield events of the projects, services and nodes that changed between two snapshots."""
    yield from _project_events(before, after)
    yield from _service_events(before, after)
    yield from _node_events(before, after)


def _project_events(before: Snapshot, after: Snapshot) -> Iterator[EventDraft]:
    for name in sorted({*before.projects, *after.projects}):
        old, new = before.projects.get(name), after.projects.get(name)
        if old is new:
            continue
        if new is None:
            yield _info_event(
                EventKind.PROJECT, name, f"project {name} was removed", "project gone"
            )
        elif old is None:
            text = f"project {name} was created"
            yield _info_event(EventKind.PROJECT, name, text, "project created", new.by)
        elif new.is_removing and not old.is_removing:
            text = f"project {name} is being removed"
            yield _info_event(EventKind.PROJECT, name, text, "project removing", new.by)
        else:
            for promotion in set(new.promotions) - set(old.promotions):
                subject = f"{name}/{promotion.service}"
                text = (
                    f"the update of {subject} to revision {promotion.service_revision} was promoted"
                )
                yield _info_event(EventKind.ROLLOUT, subject, text, "update promoted", new.by)


def _service_events(before: Snapshot, after: Snapshot) -> Iterator[EventDraft]:
    for key in sorted({*before.services, *after.services}):
        old, new = before.services.get(key), after.services.get(key)
        if old is new or (old and new and old.revision == new.revision):
            continue
        if any(record and record.spec.dray.run for record in (old, new)):
            continue  # `planning/round/run_events.py` covers job runs
        subject = f"{key.project}/{key.service}"
        if new is None:
            project = after.projects.get(key.project)  # the write that removed it changed that, too
            text, reason = f"service {subject} was removed", "service removed"
            yield _info_event(
                EventKind.SERVICE, subject, text, reason, project.by if project else ""
            )
            continue
        if old is None:
            text, reason = f"was created: revision {new.revision}", "service created"
        elif new.reverted_from:
            text, reason = f"was reverted to revision {new.reverted_from}", "service reverted"
        elif old.spec.mode.replicas != new.spec.mode.replicas and old.spec.task == new.spec.task:
            counts = f"from {old.spec.mode.replicas} to {new.spec.mode.replicas} replicas"
            text, reason = f"was scaled {counts}", "service scaled"
        else:
            text, reason = f"was changed: revision {new.revision}", "service changed"
        yield _info_event(EventKind.SERVICE, subject, f"service {subject} {text}", reason, new.by)


def _node_events(before: Snapshot, after: Snapshot) -> Iterator[EventDraft]:
    for node_id in sorted({*before.nodes, *after.nodes}):
        old, new = before.nodes.get(node_id), after.nodes.get(node_id)
        if old is new:
            continue
        known = new or old
        assert known is not None
        subject = f"node {known.name}"
        if new is None:
            verdict = after.node_verdicts.get(node_id)
            text, by = f"{subject} was removed permanently", verdict.by if verdict else ""
            yield _info_event(EventKind.NODE, subject, text, "node removed", by)
        elif old is None:
            yield _info_event(
                EventKind.NODE, subject, f"{subject} joined the cluster", "node joined"
            )
        elif old.availability is not new.availability:
            word = {
                Availability.ACTIVE: "was activated",
                Availability.PAUSE: "was paused: it gets no new tasks",
                Availability.DRAIN: "is being drained: its tasks move away",
            }[new.availability]
            reason = f"node {new.availability.name.lower()}"
            yield _info_event(EventKind.NODE, subject, f"{subject} {word}", reason, new.by)
        elif changed := _changed_labels_and_taints(old, new):
            text = f"{subject} was changed: {', '.join(changed)}"
            yield _info_event(EventKind.NODE, subject, text, "node changed", new.by)


def _changed_labels_and_taints(old: NodeRecord, new: NodeRecord) -> list[str]:
    """Return which labels and taints of a node differ."""
    labels = {key for key, _ in {*old.labels} ^ {*new.labels}}
    taints = {taint.key for taint in {*old.taints} ^ {*new.taints}}
    return [
        *(f"label {key}" for key in sorted(labels)),
        *(f"taint {key}" for key in sorted(taints)),
    ]


def _info_event(
    kind: EventKind, subject: str, message: str, reason: str, by: str = ""
) -> EventDraft:
    return EventDraft(kind, EventLevel.INFO, subject, message, reason, by=by)


def _batch_number(sequence: int) -> int:
    return (sequence - 1) // EVENTS_PER_SLOT


def _event_from_draft(sequence: int, draft: EventDraft, now_unix_s: float) -> Event:
    return Event(
        sequence,
        now_unix_s,
        draft.kind,
        draft.level,
        draft.subject,
        draft.message[:_MESSAGE_CHARS_MAX],
        draft.reason,
        draft.fields,
        draft.by,
    )


def _limit_drafts(drafts: Sequence[EventDraft]) -> Sequence[EventDraft]:
    if len(drafts) <= EVENT_DRAFTS_MAX:
        return drafts
    more = len(drafts) - EVENT_DRAFTS_MAX + 1
    note = EventDraft(
        EventKind.CLUSTER,
        EventLevel.WARNING,
        "cluster",
        f"{more} more events of the same round were dropped",
        "events left out",
    )
    return [*drafts[: EVENT_DRAFTS_MAX - 1], note]
