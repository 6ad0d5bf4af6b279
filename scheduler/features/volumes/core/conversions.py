"""Decides when a volume may be converted again after a failure.

A conversion stops the volume's services. So a failed one is repeated only when a user asks for it,
by applying the project, or while nothing uses the volume.
"""

from __future__ import annotations

from dray.scheduler.planning.replication.groups import VolumeGroup, list_group_tasks
from dray.scheduler.store.core.snapshot import Snapshot


def explain_failed_conversion(group: VolumeGroup) -> str:
    """Return a group's problem after a failed conversion; empty: none has failed."""
    errors = (v.state.conversion_error for v in group.volumes if v.needs_conversion)
    error = next(filter(None, errors), "")
    return error and f"it was not converted, and the next `dray up` tries again: {error}"


def may_convert(snapshot: Snapshot, group: VolumeGroup) -> bool:
    """Return whether a conversion stops no services unasked."""
    return not explain_failed_conversion(group) or not list_group_tasks(snapshot, group)
