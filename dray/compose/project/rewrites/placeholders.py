"""Adds, expands and flags the placeholders of a project, such as `{{.Task.Slot}}`.

`{{.Service.Name}}` in a job's volume names is expanded here: each run is a separate service, such
as `backup-run-17`, and would otherwise get an empty volume of its own.

With `max_replicas_per_node` below the replica count, Swarm runs replicas on several nodes, each
with a separate volume of the same name; etcd, Pi-hole and Alertmanager keep per-member data this
way. Here each replica gets its own volume and stays on its node. The first keeps the plain name, so
that a service keeps its data when it is scaled up.
"""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import replace
from typing import Final

from dray.compose.checks.acceptance import is_node_local_volume
from dray.model import MountKind, ProjectSpec, ServiceModeKind, ServiceSpec
from dray.templates.swarm import (
    REPLICA_VOLUME_SUFFIX,
    container_has_placeholders,
    swarm_service_id,
    swarm_service_name,
)

_SERVICE_PLACEHOLDER: Final = re.compile(r"{{\s*\.Service\.(Name|ID)\s*}}")


def name_volumes_after_jobs(project: ProjectSpec) -> ProjectSpec:
    """Return a project in which volumes of one job are named after the job, not after its runs."""
    mount_counts = Counter(
        source for service in project.services for source in mounted_volume_keys(service)
    )
    jobs = {
        source: service.name
        for service in project.services
        if service.dray.schedule
        for source in mounted_volume_keys(service)
        if mount_counts[source] == 1
    }

    def expand_name(template: str, job: str) -> str:
        values = {
            "Name": swarm_service_name(project.name, job),
            "ID": swarm_service_id(project.name, job),
        }
        return _SERVICE_PLACEHOLDER.sub(lambda match: values[match[1]], template)

    volumes = tuple(
        replace(volume, name=expand_name(volume.name, jobs[volume.key]))
        if volume.key in jobs
        else volume
        for volume in project.volumes
    )
    return replace(project, volumes=volumes)


def with_per_replica_volumes(project: ProjectSpec) -> ProjectSpec:
    """Return a project with per-replica volumes, except for volumes that several services use."""
    mount_counts = Counter(
        source for service in project.services for source in mounted_volume_keys(service)
    )
    per_replica = {
        source
        for service in project.services
        if 0 < service.placement.replicas_per_node_max < service.replicas_most
        and service.mode.kind is ServiceModeKind.REPLICATED
        for source in mounted_volume_keys(service)
        if mount_counts[source] == 1
    }
    if not per_replica:
        return project
    volumes = tuple(
        replace(volume, name=f"{volume.name}{REPLICA_VOLUME_SUFFIX}")
        if volume.key in per_replica and is_node_local_volume(volume)
        else volume
        for volume in project.volumes
    )
    return replace(project, volumes=volumes)


def mounted_volume_keys(service: ServiceSpec) -> set[str]:
    """Return the keys of the project's volumes that a service mounts."""
    mounts = service.task.container.mounts
    return {mount.source for mount in mounts if mount.kind is MountKind.VOLUME}


def flag_templated_services(project: ProjectSpec) -> ProjectSpec:
    """Return a project with the `placeholders` flag set on containers that use them.

    Services without any keep the spec that they had in earlier releases, and run on any node.
    """
    volumes = {volume.key: volume for volume in project.volumes}
    configs = {config.key for config in project.configs if config.template_driver}
    secrets = {secret.key for secret in project.secrets if secret.template_driver}

    def with_flag(service: ServiceSpec) -> ServiceSpec:
        container = service.task.container
        mounted = [
            volumes[mount.source]
            for mount in container.mounts
            if mount.kind is MountKind.VOLUME and mount.source in volumes
        ]
        has_files = not configs.isdisjoint(config.source for config in container.configs)
        has_files |= not secrets.isdisjoint(secret.source for secret in container.secrets)
        if not has_files and not container_has_placeholders(container, mounted):
            return service
        container = replace(container, placeholders=True)
        return replace(service, task=replace(service.task, container=container))

    return replace(project, services=tuple(map(with_flag, project.services)))
