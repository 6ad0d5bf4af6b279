"""Generates cluster events for volumes that moved, were recovered, or restarted empty."""

from __future__ import annotations

from collections.abc import Iterator

from dray.model import EventKind, EventLevel
from dray.scheduler.planning.reconcile.data.copies import pinned_node_name, volume_display_name
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, differing_keys

__all__ = ["volume_events"]


def volume_events(before: Snapshot, after: Snapshot) -> Iterator[EventDraft]:
    """Yield events of volumes that start empty, use another copy, or were given up."""
    for key in sorted(differing_keys(before.volume_pins, after.volume_pins)):
        old, new = before.volume_pins.get(key), after.volume_pins.get(key)
        if old is None or new is None or not old.generation:  # 0: a placeholder
            continue
        change = _describe_pin_change(
            old, new, pinned_node_name(before, old), pinned_node_name(after, new)
        )
        if change is not None:
            level, reason, text = change
            label = volume_display_name(after, new)
            yield EventDraft(EventKind.VOLUME, level, label, f"volume {label} {text}", reason)


def _describe_pin_change(
    old: VolumePin, new: VolumePin, old_node: str, new_node: str
) -> tuple[EventLevel, str, str] | None:
    """Return the level, the reason and the text of a change; None: it is not worth an event."""
    if new.generation > old.generation:
        if new.replication and new.replication.promotions:
            return None  # its event was stored with it
        left = "was removed" if old.is_removed else "is stale now"
        previous = f"its copy on {old_node} {left}"
        if not new.is_made:
            text = f"starts empty on {new_node}; {previous}"
            return EventLevel.WARNING, "volume starts empty", text
        if any(copy.node_id == new.node_id for copy in old.stale_copies):
            text = f"goes back to the older copy on {new_node}; {previous}"
            return EventLevel.WARNING, "volume recovered", text
        return EventLevel.INFO, "volume moved", f"is on {new_node} now; {previous}"
    if new.is_given_up and not old.is_given_up:
        return EventLevel.WARNING, "volume given up", f"on {old_node} was given up"
    if old.is_given_up and not new.is_given_up and not new.is_removed:
        return EventLevel.INFO, "volume kept", f"keeps its data on {new_node} after all"
    return None
