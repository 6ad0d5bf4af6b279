"""Tells users which volumes of a service lack protection, or have left data behind."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dray.cluster.problem_kinds import ProblemKind
from dray.model import ServiceKey
from dray.scheduler.commands.core.rules.directories import list_unused_directory_warnings
from dray.scheduler.planning.reconcile.data.copies import volume_display_name
from dray.scheduler.planning.reconcile.data.users import list_services
from dray.scheduler.state.core.symptoms import Symptom, suggest_for_service
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.views import NextAction, Problem

GIVEN_UP_PATH_TTL_S: Final = 7 * 86_400.0  # nodes do not report that a host path was deleted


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


def list_given_up_symptoms(snapshot: Snapshot, now_unix_s: float) -> Iterator[Symptom]:
    """Yield the volumes that have started empty, until their earlier data is used or deleted."""
    for key, pin, node in _list_given_up(snapshot):
        is_path = pin.volume.startswith("/")
        is_expired = is_path and now_unix_s - pin.since_unix_s > GIVEN_UP_PATH_TTL_S
        if is_expired or not (services := sorted(list_services(snapshot, key))):
            continue
        volume = volume_display_name(snapshot, pin)
        cause = f"its earlier data was given up, and is a stale copy on {node}"
        explain = suggest_for_service("explain", services[0], "see how to return to that data")
        # Deleting data is never a line to paste or a button.
        delete = NextAction(purpose=f"`dray volume rm {volume} --node {node}` deletes that data")
        problem = Problem(
            *(ProblemKind.VOLUME, volume, pin.project, "", "", f"it started empty: {cause}"),
            next_step=explain.command,
            headline=f"volume {volume} started empty",
            cause=cause,
            actions=(explain,) if is_path else (explain, delete),
        )
        yield Symptom("given up", 0.0, problem)


def _list_given_up(snapshot: Snapshot) -> Iterator[tuple[VolumeKey, VolumePin, str]]:
    """Yield each copy that a user has given up, with its node, if that is still registered."""
    for key, pin in snapshot.volume_pins.items():
        for copy in pin.stale_copies:
            is_registered = copy.node_id in snapshot.nodes or copy.node_name in snapshot.node_names
            if copy.is_given_up and is_registered:
                yield key, pin, copy.node_name


def _list_given_up_copies(snapshot: Snapshot, service: ServiceKey) -> Iterator[str]:
    """Yield how to return to the data that a service had before it started empty."""
    name = f"{service.project}/{service.service}"
    for key, pin, node in _list_given_up(snapshot):
        if service in list_services(snapshot, key):
            volume = volume_display_name(snapshot, pin)
            yield (
                f"it started empty when {volume} was given up, and its earlier data is a stale "
                f"copy on {node}. To return to that, without what was written since: `dray "
                f"stop {name}`, `dray volume failover {volume} --from {node}`, `dray start "
                f"{name}`. To delete it: `dray volume rm {volume} --node {node}`"
            )
