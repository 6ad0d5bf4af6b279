"""Stores cluster events in a bounded ring buffer, and derives events from users' changes.

The ring has slots in the store with `EVENTS_PER_SLOT` events each, so that a round with a few
events writes one key, and the total stays below the cluster's `events_max`. Only the leader writes
it, in fenced transactions. It learns what users changed by comparing two snapshots
(`desired_state_events`).

Half of the ring is divided equally among the projects and the cluster itself. The newest events
of each, up to that share, stay in their slots when the ring wraps around.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from dray.cluster.revisions import name_state_change
from dray.model import Availability, Event, EventKind, EventLevel, NodeRecord, StringMap
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import event_key
from dray.scheduler.store.core.records import EventBatch
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Put

EVENTS_PER_SLOT: Final = 20  # adding an event rewrites its slot, about 5 kB
EVENT_DRAFTS_MAX: Final = 1_000  # per round; the rest are only counted
CHANGE_FIELD: Final = "change"  # of a service that was "stopped", "started" or "restarted"
_MESSAGE_CHARS_MAX: Final = 1_000  # characters of a message
_PROJECT_EVENT_KINDS: Final = frozenset(
    {
        EventKind.PROJECT,
        EventKind.SERVICE,
        EventKind.TASK,
        EventKind.ROLLOUT,
        EventKind.JOB,
        EventKind.VOLUME,
    }
)


@dataclass(frozen=True, slots=True)
class EventDraft:
    """An event that has no number yet; the fields are those of `Event`.

    `unix_s` is set once a write was attempted. That may have succeeded without a response, and the
    time tells the stored event from a later one with the same text.
    """

    kind: EventKind
    level: EventLevel
    subject: str
    message: str
    reason: str = ""
    fields: StringMap = ()
    by: str = ""
    unix_s: float | None = None


def event_puts(
    events: Mapping[int, tuple[Event, ...]],
    drafts: Sequence[EventDraft],
    *,
    now_unix_s: float,
    events_max: int,
    projects: Container[str] = (),
) -> tuple[Put, ...]:
    """Return the writes that add events to the ring, overwriting the oldest.

    The first key depends on the ring alone, so of two writes from the same state one conflicts.

    Args:
        events: The ring, by slot, as `Snapshot.events`.
        drafts: What to add, in order; beyond `EVENT_DRAFTS_MAX` they are only counted.
        events_max: Events that are kept (`ClusterLimits.events_max`), >= 1.
        projects: The existing projects; removed ones have no share.
    """
    unstored = deque(limit_drafts(_drop_stored_drafts(events, drafts)))
    if not unstored:
        return ()
    slots = max(2, events_max // EVENTS_PER_SLOT)
    sequence, slot = max(
        ((event.sequence, slot) for slot, batch in events.items() for event in batch),
        default=(0, 0),
    )
    slot %= slots
    batch = events.get(slot, ())
    changed: dict[int, tuple[Event, ...]] = {}
    reserved: set[int] = set()
    recount_at = 0  # a sequence; counting the shares takes milliseconds
    while unstored:
        if len(batch) >= EVENTS_PER_SLOT:
            if sequence >= recount_at:
                reserved = _list_reserved_sequences({**events, **changed}, slots, projects)
                recount_at = sequence + slots * EVENTS_PER_SLOT // 4
            slot = (slot + 1) % slots
            old = changed.get(slot) or events.get(slot, ())
            batch = tuple(event for event in old if event.sequence in reserved)
            continue
        sequence += 1
        changed[slot] = batch = (
            *batch,
            _event_from_draft(sequence, unstored.popleft(), now_unix_s),
        )
    return tuple(Put(event_key(slot), encode(EventBatch(kept))) for slot, kept in changed.items())


def _list_reserved_sequences(
    events: Mapping[int, tuple[Event, ...]], slots: int, projects: Container[str]
) -> set[int]:
    """Return the events within their owners' shares, which fill at most half of the ring."""
    by_owner: defaultdict[str, list[int]] = defaultdict(list)
    for event in events_newest_first(events):
        owner = project_of_event(event.kind, event.subject)
        if not owner or owner in projects:
            by_owner[owner].append(event.sequence)
    share = slots * EVENTS_PER_SLOT // 2 // max(1, len(by_owner))
    return {sequence for sequences in by_owner.values() for sequence in sequences[:share]}


def _drop_stored_drafts(
    events: Mapping[int, tuple[Event, ...]], drafts: Sequence[EventDraft]
) -> Sequence[EventDraft]:
    """Drop the drafts that an earlier, unconfirmed write has stored."""
    times = {draft.unix_s for draft in drafts} - {None}
    if not times:
        return drafts
    stored: Counter[tuple[float | None, str, str]] = Counter(
        (event.unix_s, event.subject, event.message)
        for batch in events.values()
        for event in batch
        if event.unix_s in times
    )
    unstored = []
    for draft in drafts:
        identity = (draft.unix_s, draft.subject, draft.message[:_MESSAGE_CHARS_MAX])
        stored[identity] -= 1
        if stored[identity] < 0:
            unstored.append(draft)
    return unstored


def project_of_event(kind: EventKind, subject: str) -> str:
    """Return the project that an event is about; empty: it is about the cluster."""
    return subject.partition("/")[0] if kind in _PROJECT_EVENT_KINDS else ""


def events_newest_first(events: Mapping[int, tuple[Event, ...]]) -> list[Event]:
    """Return all events of the ring."""
    all_events = [event for batch in events.values() for event in batch]
    return sorted(all_events, key=lambda event: event.sequence, reverse=True)


def find_complete_since(newest_first: Sequence[Event]) -> float:
    """Return the time from which the ring still has every event; 0: it has lost none."""
    expected = newest_first[0].sequence if newest_first else 0
    since_unix_s = 0.0
    for event in newest_first:
        if event.sequence != expected:
            break
        expected, since_unix_s = expected - 1, event.unix_s
    return since_unix_s if expected else 0.0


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
            continue  # `planning/round/events.py` covers job runs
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
        fields: StringMap = ()
        if not new.reverted_from and (change := name_state_change(old, new)):
            text, fields = f"was {change}: revision {new.revision}", ((CHANGE_FIELD, change),)
        message = f"service {subject} {text}"
        yield EventDraft(
            EventKind.SERVICE, EventLevel.INFO, subject, message, reason, fields, new.by
        )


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


def _event_from_draft(sequence: int, draft: EventDraft, now_unix_s: float) -> Event:
    return Event(
        sequence,
        now_unix_s if draft.unix_s is None else draft.unix_s,
        draft.kind,
        draft.level,
        draft.subject,
        draft.message[:_MESSAGE_CHARS_MAX],
        draft.reason,
        draft.fields,
        draft.by,
    )


def limit_drafts(drafts: Sequence[EventDraft]) -> Sequence[EventDraft]:
    """Cut a flood to `EVENT_DRAFTS_MAX`, at the cost of the projects that have the most."""
    if len(drafts) <= EVENT_DRAFTS_MAX:
        return drafts
    more = len(drafts) - EVENT_DRAFTS_MAX + 1
    note = EventDraft(
        EventKind.CLUSTER,
        EventLevel.WARNING,
        "cluster",
        f"{more} more events of the same moment were dropped",
        "events left out",
    )
    counts: Counter[str] = Counter()
    ranks = []
    for position, draft in enumerate(drafts):
        owner = project_of_event(draft.kind, draft.subject)
        counts[owner] += 1
        ranks.append((counts[owner], position))
    kept = sorted(position for _, position in sorted(ranks)[: EVENT_DRAFTS_MAX - 1])
    return [*(drafts[position] for position in kept), note]
