"""Validates replicated volumes and automatic failover on the server."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from dray.data.replication import (
    ReplicationProblem,
    find_replication_obstacle,
    find_replication_problems,
    find_value_problems,
)
from dray.errors import InvalidRequest
from dray.model import ProjectSpec, ServiceRecord, ServiceSpec, VolumeSpec
from dray.scheduler.store.core.records import ProjectRecord


def check_replication_values(spec: ProjectSpec) -> None:
    """Refuse a volume or service that is invalid whatever else the project has.

    Raises:
        InvalidRequest: With the path of the field in `context["field"]`.
    """
    _refuse(find_value_problems(spec))


def check_replication_conflicts(
    record: ProjectRecord | None,
    before: Mapping[str, ServiceRecord],
    volumes: Sequence[VolumeSpec],
    requested: Sequence[ServiceSpec],
    kept: Sequence[ServiceSpec],
) -> None:
    """Refuse conflicts between volumes and services, except old ones that an apply has no part in.

    A revert is never refused for them, so it can leave some behind.

    Args:
        record: The project before the apply; None: it is new.
        volumes: Its volumes after the apply.
        requested: The services that the apply carries.
        kept: The services that it leaves alone.

    Raises:
        InvalidRequest: With the path of the field in `context["field"]`.
    """
    stored = [service.spec for service in before.values()]
    old = set(find_replication_problems(record.spec.volumes if record else (), stored))
    applied = {("services", service.name) for service in requested}
    _refuse(
        problem
        for problem in find_replication_problems(volumes, (*requested, *kept))
        if problem not in old or problem.path[:2] in applied
    )


def with_current_replication(
    older: Sequence[VolumeSpec], current: Sequence[VolumeSpec]
) -> tuple[VolumeSpec, ...]:
    """Return the volumes that a revert restores; a change of `copies` would stop their services."""
    by_key = {volume.key: volume for volume in current}
    return tuple(_keep_replication(volume, by_key.get(volume.key)) for volume in older)


def _keep_replication(older: VolumeSpec, current: VolumeSpec | None) -> VolumeSpec:
    if current is None or current.name != older.name:  # another volume, which is as it was left
        return older
    if current.copies > 1 and find_replication_obstacle(older):
        return current
    return replace(
        older,
        copies=current.copies,
        replication_interval_s=current.replication_interval_s,
        has_explicit_interval=current.has_explicit_interval,
        has_explicit_single_copy=current.has_explicit_single_copy,
    )


def _refuse(problems: Iterable[ReplicationProblem]) -> None:
    for path, message, hint in problems:
        field = ".".join(path)
        raise InvalidRequest(f"{field} {message}", hint=hint, context={"field": field})
