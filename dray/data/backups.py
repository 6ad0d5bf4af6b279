"""Validates backup policies, and merges those of an apply with the stored ones.

An apply may carry only some of a project's services, so the rules that depend on services are
separate: the scheduler checks them against the services that the project has afterwards.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from dray.compose.project.extensions.schedule import expand_shorthand
from dray.compose.schema.xdray_keys import suggest_alternative
from dray.data.kinds import DataKind, classify_path, classify_volume, find_bound_path
from dray.data.retention import find_retention_problem
from dray.model import (
    GLOBAL_KINDS,
    JOB_KINDS,
    BackupPolicy,
    HealthcheckKind,
    ProjectSpec,
    ServiceSpec,
    VolumeSpec,
)
from dray.templates.swarm import ValueScope, has_placeholders, value_scope

_TARGET_PATTERN: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,62}")
_PAUSE_MIN_S: Final = 0.1
_PAUSE_MAX_S: Final = 300.0
_HOOK_TIMEOUT_MAX_S: Final = 86_400.0
_PLACEHOLDER_PROBLEM: Final = (
    "cannot back up data whose name depends on the node or the task",
    "use a fixed name, or {{.Task.Slot}}",
)


class BackupProblem(NamedTuple):
    """Why a policy is refused; `key` is its key below `x-dray.backup`, or empty for all of it."""

    policy: BackupPolicy
    key: str
    message: str
    hint: str = ""


def normalize_volume(volume: str) -> str:
    """Return one spelling of a bind mount's path; the key of a named volume is unchanged."""
    return posixpath.normpath("/" + volume.lstrip("/")) if volume.startswith("/") else volume


def find_policy_problems(project: ProjectSpec) -> Iterator[BackupProblem]:
    """Yield the problems that do not depend on the project's services."""
    volumes = {volume.key: volume for volume in project.volumes}
    seen: set[str] = set()
    for policy in project.backups:
        if (name := normalize_volume(policy.volume)) in seen:
            yield BackupProblem(policy, "", "occurs twice", "keep one policy")
        seen.add(name)
        if policy.is_opt_out:
            if policy != BackupPolicy(policy.volume, "", policy.schedule):
                yield BackupProblem(policy, "to", "is missing", "name a backup target")
            continue
        if problem := find_source_problem(policy.volume, volumes.get(policy.volume)):
            yield BackupProblem(policy, "", *problem)
        yield from _check_values(policy)


def find_source_problem(source: str, volume: VolumeSpec | None) -> tuple[str, str] | None:
    """Return the message and hint if a path, or a key with its volume, cannot be backed up."""
    if source.startswith("/"):
        if classify_path(normalize_volume(source)) is DataKind.SYSTEM_PATH:
            message = f"cannot back up {source[:200]}, a system path that every node has"
            return message, "mount the directory with the service's data"
        return _PLACEHOLDER_PROBLEM if value_scope(source) is ValueScope.TASK else None
    if volume is None:
        return "names no volume of the project", "use a key under `volumes:`, or an absolute path"
    kind = classify_volume(volume)
    if kind is DataKind.EXTERNAL_VOLUME:
        return (
            "cannot back up an external volume on a schedule",
            f"set it in the owner's file, or {format_adoption_hint(volume)}",
        )
    if kind is DataKind.PLUGIN_VOLUME:
        message = f"cannot back up a volume of the driver {volume.driver[:100]}"
        return message, "use the storage system's own backups"
    if path := find_bound_path(volume):
        if has_placeholders(path) or has_placeholders(volume.name):
            return "cannot back up a bound directory with placeholders", "use a bind mount"
        return find_source_problem(path, None)
    if not kind.is_managed:
        return _describe_device(kind)
    return _PLACEHOLDER_PROBLEM if value_scope(volume.name) is ValueScope.TASK else None


def format_adoption_hint(volume: VolumeSpec) -> str:
    """Return how a project takes over an external volume."""
    return f"replace `external: true` by `name: {volume.name[:255]}`, so that `dray up` adopts it"


def _describe_device(kind: DataKind) -> tuple[str, str]:
    """Return the message and hint for a local volume that only mounts something else."""
    if kind is DataKind.BOUND_VOLUME:
        return "cannot back up a volume that binds a relative path", "give `device` an absolute one"
    if kind is DataKind.TMPFS_VOLUME:
        return "cannot back up a tmpfs", "remove driver_opts to keep the data on disk"
    return "cannot back up a network share or a device", "use the storage system's own backups"


def _check_values(policy: BackupPolicy) -> Iterator[BackupProblem]:
    if _TARGET_PATTERN.fullmatch(policy.target) is None:
        message = f"{policy.target[:100]!r} is not the name of a backup target"
        hint = "use up to 63 of a-z, 0-9, '_' and '-', a letter or digit first"
        yield BackupProblem(policy, "to", message, hint)
    if problem := find_retention_problem(policy.keep, policy.keep_tiers):
        yield BackupProblem(policy, "keep", problem)
    if not _PAUSE_MIN_S <= policy.pause_s <= _PAUSE_MAX_S:
        yield BackupProblem(policy, "pause", "must be from 100ms to 5m")
    if not 1 <= policy.hook_timeout_s <= _HOOK_TIMEOUT_MAX_S:
        yield BackupProblem(policy, "hook_timeout", "must be from 1s to 24h")
    for key, hook in policy.hooks:
        if not hook.command or not hook.command[0]:
            yield BackupProblem(policy, key, "has no command")


def find_service_problems(
    policy: BackupPolicy, services: Sequence[ServiceSpec], absent: Collection[str] | None
) -> Iterator[BackupProblem]:
    """Yield the conflicts between a policy and the project's services.

    Args:
        services: All services of the project.
        absent: Other services that may be deployed later, such as those of inactive profiles;
            None: any.
    """
    if policy.is_opt_out:
        return
    for service in services:
        if service.mode.kind in GLOBAL_KINDS and _writes_to(service, policy):
            message = f"cannot back up data that the global service {service.name} writes"
            hint = "each node has its own copy; mount it read-only there, or change deploy.mode"
            yield BackupProblem(policy, "", message, hint)
    runners = policy.select_runners(services)
    if policy.service:
        yield from _check_named_service(policy, services, absent)
    elif policy.hooks and len(runners) > 1:
        names = ", ".join(runner.name for runner in runners[:5])
        message = f"needs `service` for its hooks, because several services mount it: {names}"
        yield BackupProblem(policy, "", message, f"add `service: {runners[0].name}`, for example")
    elif policy.hooks and not runners and absent is not None and not absent:
        message = "has hooks, but no long-running service mounts it"
        yield BackupProblem(policy, "", message, "remove `before` and `after`")
    if policy.has_verify_schedule and len(runners) == 1:
        check = runners[0].task.container.healthcheck
        if check is not None and check.kind is HealthcheckKind.DISABLED:
            message = f"needs a health check, but {runners[0].name} disables it"
            yield BackupProblem(policy, "verify", message, "add a health check, or remove `verify`")


def _writes_to(service: ServiceSpec, policy: BackupPolicy) -> bool:
    name = normalize_volume(policy.volume)
    return any(
        mount.kind is policy.mount_kind
        and not mount.read_only
        and normalize_volume(mount.source) == name
        for mount in service.task.container.mounts
    )


def _check_named_service(
    policy: BackupPolicy, services: Sequence[ServiceSpec], absent: Collection[str] | None
) -> Iterator[BackupProblem]:
    by_name = {service.name: service for service in services}
    service = by_name.get(policy.service)
    if service is None:
        if absent is not None and policy.service not in absent:
            message = f"there is no service {policy.service[:100]!r}"
            hint = suggest_alternative(policy.service, by_name) if by_name else ""
            yield BackupProblem(policy, "service", message, hint)
    elif not policy.is_mounted_by(service):
        message = f"names {service.name}, which does not mount {policy.volume[:200]}"
        yield BackupProblem(policy, "service", message, "name a service that mounts it")
    elif service.mode.kind in JOB_KINDS and (policy.hooks or policy.has_verify_schedule):
        message = f"names the job {service.name}, which has no running container between its runs"
        yield BackupProblem(policy, "service", message, "name a long-running service")


def merge_backups(
    stored: Sequence[BackupPolicy],
    request: ProjectSpec,
    kept_services: Sequence[ServiceSpec],
    volume_keys: Collection[str],
    *,
    is_partial: bool = False,
) -> tuple[BackupPolicy, ...]:
    """Return the policies after an apply, sorted by volume and with schedules in normal form.

    A whole apply removes a named volume's policy by declaring the volume without one. It removes a
    bind mount's only if it has every service that mounts the path: the policy may be written in one
    of an inactive profile.

    Args:
        stored: The policies before.
        kept_services: The services that stay although the request does not have them.
        volume_keys: The project's volumes afterwards.
        is_partial: The request removes no policy by omission.
    """
    declared = {volume.key for volume in request.volumes}

    def is_retained(policy: BackupPolicy) -> bool:
        if policy.is_bind:
            return is_partial or any(map(policy.is_mounted_by, kept_services))
        return is_partial or policy.volume not in declared

    def has_source(policy: BackupPolicy) -> bool:
        if policy.is_bind:
            return any(map(policy.is_mounted_by, (*request.services, *kept_services)))
        return policy.volume in volume_keys

    policies = {
        normalize_volume(policy.volume): replace(
            policy,
            schedule=expand_shorthand(policy.schedule),
            verify=expand_shorthand(policy.verify),
        )
        for policy in (*filter(is_retained, stored), *request.backups)
        if has_source(policy)
    }
    return tuple(sorted(policies.values(), key=lambda policy: policy.volume))
