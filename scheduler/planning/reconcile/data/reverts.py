"""Finds the services that must wait while a project's data is reverted.

A service that does not mount a volume may still reach its database over the network. So no task of
an undone revision may outlast the revert of the data.
"""

from __future__ import annotations

from dray.model import ServiceRecord, TaskAssignment
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey

__all__ = ["is_task_undone", "waits_for_reverted_data"]


def waits_for_reverted_data(snapshot: Snapshot, record: ServiceRecord) -> bool:
    """Return whether a service's newest revision is meant for data that is not in place yet."""
    project = snapshot.projects.get(record.project)
    volumes = project.spec.volumes if project else ()
    pins = (snapshot.volume_pins.get(VolumeKey(record.project, spec.name)) for spec in volumes)
    return any(
        pin is not None and pin.is_reverting and record.created_unix_s >= pin.since_unix_s
        for pin in pins
    )


def is_task_undone(snapshot: Snapshot, task: TaskAssignment) -> bool:
    """Return whether a task must be gone before its project's reverted data is used."""
    key = task.slot.service_key
    newest = snapshot.services.get(key)
    if newest is None:
        return True
    own = snapshot.service_revision(key, task.service_revision)
    is_current = own is not None and (own is newest or newest.spec.keeps_tasks_of(own.spec))
    return not is_current and waits_for_reverted_data(snapshot, newest)
