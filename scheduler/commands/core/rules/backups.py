"""Validates a project's backup policies on the server, and merges them with the stored ones."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import chain

from dray.compose.project.extensions.schedule import expand_shorthand
from dray.data.backups import (
    BackupProblem,
    find_policy_problems,
    find_service_problems,
    merge_backups,
)
from dray.data.retention import combine_retentions
from dray.errors import InvalidRequest
from dray.model import ONLY_BY_HAND, BackupPolicy, ProjectSpec, ServiceSpec
from dray.model.retention import split_retention
from dray.scheduler.planning.jobs.schedule import Schedule


def check_backups(spec: ProjectSpec) -> None:
    """Refuse a policy that is invalid whatever services the project has.

    Raises:
        InvalidRequest: With the path of the field in `context["field"]`.
    """
    _refuse(chain(find_policy_problems(spec), *map(_find_schedule_problems, spec.backups)))


def with_merged_backups(
    merged: ProjectSpec,
    stored: Sequence[BackupPolicy],
    request: ProjectSpec,
    kept_services: Sequence[ServiceSpec],
    *,
    is_partial: bool,
    is_revert: bool,
) -> ProjectSpec:
    """Return a project's record with the policies that it has after an apply.

    Args:
        merged: The record's spec after the apply.
        stored: The policies before it.
        kept_services: The services that stay although the request does not have them.
        is_partial: The request removes no policy by omission.
        is_revert: A conflict with a service does not refuse it: a rollback is more urgent.

    Raises:
        InvalidRequest: A policy conflicts with a service or a volume, and the apply has either.
    """
    keys = {volume.key for volume in merged.volumes}
    backups = merge_backups(stored, request, kept_services, keys, is_partial=is_partial)
    if is_revert:  # a lower `keep` would delete backups
        present = {policy.volume: policy for policy in stored if not policy.is_opt_out}
        backups = tuple(_raise_retention(policy, present.get(policy.volume)) for policy in backups)
    merged = replace(merged, backups=backups)
    _refuse(find_policy_problems(merged))
    if not is_revert:
        _refuse(_find_conflicts(backups, stored, request, kept_services))
    return merged


def _raise_retention(policy: BackupPolicy, present: BackupPolicy | None) -> BackupPolicy:
    """Return a policy that also keeps what the present one keeps."""
    if present is None or policy.is_opt_out:
        return policy
    keep, keep_tiers = split_retention(combine_retentions(policy.retention, present.retention))
    return replace(policy, keep=keep, keep_tiers=keep_tiers)


def _find_conflicts(
    backups: Sequence[BackupPolicy],
    stored: Sequence[BackupPolicy],
    request: ProjectSpec,
    kept_services: Sequence[ServiceSpec],
) -> Iterator[BackupProblem]:
    """Yield conflicts with services, except old ones that the request has no part in."""
    unchanged, services = set(stored), (*request.services, *kept_services)
    for policy in request.backups:
        is_unmounted = policy.is_bind and not any(map(policy.is_mounted_by, services))
        if is_unmounted and policy not in unchanged:
            yield BackupProblem(policy, "", "names a path that no service mounts")
    for policy in backups:
        if policy not in unchanged or any(
            service.name == policy.service or policy.is_mounted_by(service)
            for service in request.services
        ):
            # After `dray up SERVICE` or `dray down SERVICE`, any other service may be absent.
            yield from find_service_problems(policy, services, None)


def _find_schedule_problems(policy: BackupPolicy) -> Iterator[BackupProblem]:
    schedules = {} if policy.schedule == ONLY_BY_HAND else {"schedule": policy.schedule}
    schedules |= {"verify": policy.verify} if policy.has_verify_schedule else {}
    for key, text in schedules.items():
        try:
            Schedule.parse(expand_shorthand(text), policy.timezone)
        except InvalidRequest as error:
            yield BackupProblem(policy, key, f"has no time: {error.message}", error.hint)


def _refuse(problems: Iterable[BackupProblem]) -> None:
    for policy, key, message, hint in problems:
        field = f"{policy.compose_path[:300]}.{key}".removesuffix(".")
        raise InvalidRequest(f"{field} {message}", hint=hint, context={"field": field})
