"""Generates cluster events for services whose replica count the autoscaler changed."""

from __future__ import annotations

from collections.abc import Iterator

from dray.model import EventKind, EventLevel
from dray.scheduler.planning.reconcile import service_display_name
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.snapshot import Snapshot, differing_keys

__all__ = ["scaling_events"]


def scaling_events(before: Snapshot, after: Snapshot) -> Iterator[EventDraft]:
    """Yield an event for each service that was scaled automatically between two snapshots."""
    for key in sorted(differing_keys(before.scalings, after.scalings)):
        verdict, old = after.scalings.get(key), before.services.get(key)
        if verdict is None or old is None or old.spec.mode.replicas == verdict.replicas:
            continue
        subject = service_display_name(key)
        counts = f"from {old.spec.mode.replicas} to {verdict.replicas} replicas"
        message = f"service {subject} was scaled {counts}: {verdict.reason}"
        yield EventDraft(
            EventKind.SERVICE, EventLevel.INFO, subject, message, "service scaled automatically"
        )
