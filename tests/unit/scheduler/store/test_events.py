"""The ring of events is bounded and in order, and contains what users changed."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from itertools import pairwise

from dray.model import Availability, Event, EventKind, EventLevel
from dray.scheduler.store.core.codec import decode_as
from dray.scheduler.store.core.events import (
    EVENT_DRAFTS_MAX,
    EVENTS_PER_SLOT,
    EventDraft,
    desired_state_events,
    event_puts,
    events_newest_first,
    find_complete_since,
    limit_drafts,
)
from dray.scheduler.store.core.keys import parse_key
from dray.scheduler.store.core.records import EventBatch
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Item
from tests.support.builders import a_node, a_record, a_service, a_snapshot, node_id

Ring = dict[int, tuple[Event, ...]]
LIMIT = 100


def add(ring: Ring, count: int, *, now: float = 5.0, project: str = "a") -> int:
    """Add so many events; return how many keys were written."""
    drafts = [EventDraft(EventKind.TASK, EventLevel.INFO, project, f"{n}") for n in range(count)]
    return store(ring, drafts, now)


def store(ring: Ring, drafts: list[EventDraft], now: float = 5.0) -> int:
    """Add events in a cluster with the projects a and b; return how many keys were written."""
    puts = event_puts(ring, drafts, now_unix_s=now, events_max=LIMIT, projects=("a", "b"))
    for put in puts:
        key = parse_key(put.key)
        assert key is not None
        item = Item(put.key, put.value, 1, 1)  # type: ignore[arg-type]
        ring[int(key.parts[0])] = decode_as(item, EventBatch).events
    return len(puts)


def test_events_are_numbered_and_the_oldest_are_evicted() -> None:
    """Sequences grow by one, never more than the limit is kept, and the newest stay."""
    ring: Ring = {}
    for count in (1, 3, 30, 1, 90, 7):
        add(ring, count)
        sequences = [event.sequence for event in events_newest_first(ring)]
        assert len(sequences) <= LIMIT
        assert sequences == list(range(sequences[0], sequences[0] - len(sequences), -1))
    assert events_newest_first(ring)[0].sequence == 132
    assert len(events_newest_first(ring)) > LIMIT - EVENTS_PER_SLOT


def test_appending_events_writes_one_key_per_filled_ring_slot() -> None:
    """A round writes as many keys as it fills slots."""
    ring: Ring = {}
    assert add(ring, 1) == 1
    assert add(ring, EVENTS_PER_SLOT - 1) == 1
    assert add(ring, EVENTS_PER_SLOT + 1) == 2
    assert add(ring, 0) == 0


def test_excess_events_are_summarized_as_a_count() -> None:
    """Of more events than a round may tell, the rest is one sentence."""
    drafts = [EventDraft(EventKind.TASK, EventLevel.INFO, "a", "b")] * (EVENT_DRAFTS_MAX + 5)
    puts = event_puts({}, drafts, now_unix_s=1.0, events_max=10_000)
    item = Item(puts[-1].key, puts[-1].value, 1, 1)  # type: ignore[arg-type]
    last = decode_as(item, EventBatch).events[-1]
    assert last.sequence == EVENT_DRAFTS_MAX
    assert last.message.startswith("6 more")


def test_a_noisy_project_does_not_evict_the_others_share_of_events() -> None:
    """So does it leave the cluster's own events; those of a removed project go."""
    ring: Ring = {}
    store(ring, [EventDraft(EventKind.NODE, EventLevel.INFO, "node n1", "down")])
    add(ring, 40, project="b")
    add(ring, 5, project="gone")
    for count in (7, 300, 1, 20, 150):
        add(ring, count)
        events = events_newest_first(ring)
        assert len({event.sequence for event in events}) == len(events) <= LIMIT
    counts = Counter(event.subject for event in events)
    assert (counts["node n1"], counts["b"], counts["gone"]) == (1, LIMIT // 2 // 3, 0)
    assert next(event.message for event in events if event.subject == "b") == "39"
    assert events[0].sequence == 524


def test_only_the_flooding_projects_events_are_dropped() -> None:
    """Another project's event of the same round stays, in its place."""
    flood = [EventDraft(EventKind.TASK, EventLevel.INFO, "a/web", "b")] * EVENT_DRAFTS_MAX
    other = EventDraft(EventKind.TASK, EventLevel.INFO, "b/web", "failed")
    assert limit_drafts([*flood, other, *flood])[-2] == other


def test_retried_events_that_are_already_stored_are_not_duplicated() -> None:
    """Of three equal events two were stored. A new one with the same text counts again."""
    ring: Ring = {}
    draft = EventDraft(EventKind.TASK, EventLevel.INFO, "a", "failed")
    store(ring, [draft] * 2, now=5.0)
    store(ring, [*[replace(draft, unix_s=5.0)] * 3, draft], now=6.0)
    assert [event.unix_s for event in events_newest_first(ring)] == [6.0, 5.0, 5.0, 5.0]


def reasons(before: Snapshot, after: Snapshot) -> list[str]:
    """Return the reasons of what was asked between two snapshots."""
    return [draft.reason for draft in desired_state_events(before, after)]


def test_user_changes_become_events() -> None:
    """A new, changed, scaled, reverted and removed service, and what befalls a node, are told."""
    empty = a_snapshot()
    one = a_snapshot([a_record(a_service(replicas=1))], nodes=[a_node(1)])
    assert reasons(empty, one) == ["service created", "node joined"]
    assert reasons(one, one) == []
    scaled = a_snapshot([a_record(a_service(replicas=3), revision=2)])
    assert reasons(replace(one, nodes={}), scaled) == ["service scaled"]
    image = a_snapshot([a_record(a_service(image="web:2"), revision=3)])
    assert reasons(scaled, image) == ["service changed"]
    back = a_snapshot([replace(a_record(revision=4), reverted_from=1)])
    assert reasons(image, back) == ["service reverted"]
    assert reasons(back, empty) == ["service removed"]
    drained = replace(one, nodes={node_id(1): a_node(1, availability=Availability.DRAIN)})
    assert reasons(one, drained) == ["node drain"]


def test_events_say_that_a_change_was_a_stop_a_start_or_a_restart() -> None:
    """Their reasons, which programs match, are those of any other change."""
    records = (
        a_record(a_service(replicas=2)),
        a_record(a_service(replicas=0), revision=2),
        a_record(a_service(replicas=2), revision=3),
        replace(a_record(a_service(replicas=2), revision=4), is_restart=True),
    )
    snapshots = [a_snapshot([record]) for record in records]
    drafts = [draft for pair in pairwise(snapshots) for draft in desired_state_events(*pair)]
    assert [(draft.message, draft.reason) for draft in drafts] == [
        ("service shop/web was stopped: revision 2", "service scaled"),
        ("service shop/web was started: revision 3", "service scaled"),
        ("service shop/web was restarted: revision 4", "service changed"),
    ]


def test_the_ring_knows_from_when_it_is_complete() -> None:
    """Events that a project's share has kept do not count."""
    events = [
        Event(n, n * 10.0, EventKind.CLUSTER, EventLevel.INFO, "", "") for n in (5, 4, 3, 2, 1)
    ]
    assert find_complete_since(events) == find_complete_since([]) == 0
    assert find_complete_since([*events[:2], *events[3:]]) == 40
    assert find_complete_since(events[:3]) == 30


def test_events_name_their_user() -> None:
    """The user is that of the newest revision, of the project or of the node's entry."""
    node, marked = a_node(1), replace(a_node(1), labels=(("zone", "a"),), by="eve")
    one = a_snapshot([a_record(a_service())], nodes=[node])
    two = a_snapshot([replace(a_record(a_service(image="web:2"), revision=2), by="dan")])
    told = list(desired_state_events(one, replace(two, nodes={node_id(1): marked})))
    assert [(each.reason, each.by) for each in told] == [
        ("service changed", "dan"),
        ("node changed", "eve"),
    ]
    assert told[-1].message == "node n1 was changed: label zone"
    ring: Ring = {}
    (put,) = event_puts(ring, told, now_unix_s=1.0, events_max=LIMIT)
    kept = decode_as(Item(put.key, put.value, 1, 1), EventBatch).events  # type: ignore[arg-type]
    assert [each.by for each in kept] == ["dan", "eve"]
