"""Tells users which volumes of a service lack protection, or have left data behind."""

from __future__ import annotations

from collections.abc import Iterator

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
    return [
        *problems,
        *_list_given_up_copies(snapshot, service),
        *list_unused_directory_warnings(snapshot, service.project, records),
    ]


def _list_given_up_copies(snapshot: Snapshot, service: ServiceKey) -> Iterator[str]:
    """Yield how to return to the data that a service had before it started empty."""
    name = f"{service.project}/{service.service}"
    for key, pin in snapshot.volume_pins.items():
        for copy in pin.stale_copies:
            node = copy.node_name
            is_registered = copy.node_id in snapshot.nodes or node in snapshot.node_names
            if copy.is_given_up and is_registered and service in list_services(snapshot, key):
                volume = volume_display_name(snapshot, pin)
                yield (
                    f"it started empty when {volume} was given up, and its earlier data is a stale "
                    f"copy on {node}. To return to that, without what was written since: `dray "
                    f"stop {name}`, `dray volume failover {volume} --from {node}`, `dray start "
                    f"{name}`. To delete it: `dray volume rm {volume} --node {node}`"
                )
