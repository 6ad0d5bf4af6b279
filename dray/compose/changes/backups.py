"""Decides which backup policies a project has after an apply that may name only part of it."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from dray.compose.checks.backups import normalize_volume
from dray.compose.project.extensions.schedule import expand_shorthand
from dray.model import BackupPolicy, ProjectSpec, ServiceSpec

__all__ = ["merge_backups"]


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
        request: What is applied.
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
