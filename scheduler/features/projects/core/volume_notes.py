"""Tells users which volumes of a service lack protection, or have left data behind."""

from __future__ import annotations

from dray.model import ServiceKey
from dray.scheduler.commands.core.rules.directories import list_unused_directory_warnings
from dray.scheduler.planning.reconcile.data.copies import volume_display_name
from dray.scheduler.planning.reconcile.data.users import list_services
from dray.scheduler.store.core.snapshot import Snapshot


def list_volume_problems(snapshot: Snapshot, service: ServiceKey) -> list[str]:
    """Return a line for each volume of a service that has a problem, or unused earlier data."""
    problems = sorted(
        f"volume {volume_display_name(snapshot, pin)}: {pin.replication.problem}"
        for key, pin in snapshot.volume_pins.items()
        if pin.replication and pin.replication.problem and service in list_services(snapshot, key)
    )
    records = filter(None, [snapshot.services.get(service)])
    return [*problems, *list_unused_directory_warnings(snapshot, service.project, records)]
