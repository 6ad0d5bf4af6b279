"""Decides when a volume may be converted again after a failure.

A conversion stops the volume's services. So a failed one is repeated only when a user asks for it,
by applying the project, or while nothing uses the volume.
"""

from __future__ import annotations

from dataclasses import replace

from dray.scheduler.api.writes.core.draft import Draft
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.volumes.core.groups import VolumeGroup, list_group_tasks
from dray.scheduler.volumes.core.moves import add_pins

__all__ = ["allow_conversions", "explain_failed_conversion", "may_convert"]


def explain_failed_conversion(group: VolumeGroup) -> str:
    """Return a group's problem after a failed conversion; empty: none has failed."""
    errors = (v.state.conversion_error for v in group.volumes if v.needs_conversion)
    error = next(filter(None, errors), "")
    return error and f"it was not converted, and the next `dray up` tries again: {error}"


def may_convert(snapshot: Snapshot, group: VolumeGroup) -> bool:
    """Return whether a conversion stops no services unasked."""
    return not explain_failed_conversion(group) or not list_group_tasks(snapshot, group)


def allow_conversions(snapshot: Snapshot, draft: Draft) -> Draft:
    """Add to the draft of an apply that its project's failed conversions are tried again."""
    pins = [
        replace(pin, replication=replace(state, conversion_error="", problem=""))
        for pin in snapshot.volume_pins.values()
        if pin.project == draft.project and (state := pin.replication) and state.conversion_error
    ]
    return add_pins(snapshot, draft, pins)
