"""Gives each replica its own volume when `max_replicas_per_node` spreads them over nodes.

With `max_replicas_per_node` below the replica count, Swarm runs replicas on several nodes, each
with a separate volume of the same name; etcd, Pi-hole and Alertmanager keep per-member data this
way. Here each replica gets its own volume and stays on its node. The first keeps the plain name, so
that a service keeps its data when it is scaled up.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from dray.compose.checks.acceptance import is_node_local_volume
from dray.model import MountKind, ProjectSpec, ServiceModeKind, ServiceSpec
from dray.templates.swarm import REPLICA_VOLUME_SUFFIX

__all__ = ["mounted_volume_keys", "with_per_replica_volumes"]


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
