"""Checks that a deployment's volumes will find their data, and have their replicas afterwards."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Final

from dray.clock import Clock, SystemClock
from dray.compose.changes.diff import diff_replication
from dray.data.databases import find_database_mounts
from dray.deploy.notes import ProtectedSources
from dray.errors import DrayError, FailedPrecondition, NotFound
from dray.model import JOB_KINDS, MountKind, ProjectSpec
from dray.templates.swarm import could_expand_to, has_placeholders
from dray.utils.polling import poll

if TYPE_CHECKING:
    from dray.client import Client
    from dray.model import PlacementConstraint, ProjectSpec, ServiceSpec

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import ReplicatedVolume


_NODE_IDENTITY_KEYS: Final = frozenset({"node.hostname", "node.name", "node.id"})

VERDICT_TIMEOUT_S: Final = 8.0  # enough for a small first transfer; a large one is not awaited
STALE_PROBLEM_S: Final = 2.0  # a problem may be from before the deployment for this long
POLL_INTERVAL_S: Final = 0.25


async def check_existing_compose_volumes(client: Client, project: ProjectSpec) -> None:
    """Refuse a new project whose services might start without data that is on this host.

    The cluster adopts the volumes that `docker compose` has left on its nodes. This covers a host
    that is no node.

    Single-node clusters and services that are pinned to a node are exempt.

    Raises:
        FailedPrecondition: The message names the volumes, the services and the fix.
    """
    from dray.deploy.images.docker_client import list_compose_volumes

    if not project.volumes:
        return
    local_volumes = await asyncio.to_thread(list_compose_volumes, project.name)
    names = {volume.key: volume.name for volume in project.volumes if volume.name in local_volumes}
    unpinned = [
        service for service in project.services if _may_start_without_volume(service, names)
    ]
    if not unpinned:
        return
    try:
        await client.get_project(project.name, with_environment=False)
    except NotFound:
        nodes = [node.record.name for node in (await client.list_nodes()).nodes]
        if len(nodes) < 2 or await _are_on_nodes(client, list(names.values()), nodes):
            return
        volumes = ", ".join(sorted(names.values()))
        services = ", ".join(service.name for service in unpinned)
        raise FailedPrecondition(
            f"Docker on this host has {volumes} from `docker compose`, and dray may run "
            f"{services} on another node, with an empty volume; nothing was changed",
            hint="to keep using the data, run the service on this node with "
            "`deploy.placement.constraints: [node.hostname == NAME]`; `dray node ls` shows "
            "the NAME",
        ) from None


async def _are_on_nodes(client: Client, names: list[str], nodes: list[str]) -> bool:
    try:
        inventories = (await client.inspect_data(names, nodes)).inventories
    except DrayError:  # unconfirmed data counts as absent
        return False
    return {entry.name for inventory in inventories for entry in inventory.entries} >= set(names)


def _may_start_without_volume(service: ServiceSpec, volumes: Collection[str]) -> bool:
    """Return whether a service has one of the volumes, and no node that it must run on."""
    mounts = service.task.container.mounts
    has_any = any(mount.kind is MountKind.VOLUME and mount.source in volumes for mount in mounts)
    return has_any and not any(map(_is_single_node_constraint, service.placement.constraints))


def _is_single_node_constraint(constraint: PlacementConstraint) -> bool:
    """Return whether a constraint is about one node."""
    is_address = constraint.key == "node.ip" and "/" not in constraint.value
    return is_address or constraint.key in _NODE_IDENTITY_KEYS


async def check_protection(
    client: Client, project: ProjectSpec, *, wait: bool, clock: Clock | None = None
) -> list[str]:
    """Return a warning for each volume with `copies` that is less protected than it should be.

    Args:
        client: The cluster, which is not asked about a project without such volumes.
        wait: Wait until each is protected or has a problem, at most `VERDICT_TIMEOUT_S`.
        clock: None: the system's.
    """
    keys = _list_replicated_keys(project)
    if not keys:
        return []
    async for waited_s in poll(clock or SystemClock(), POLL_INTERVAL_S, VERDICT_TIMEOUT_S):
        try:
            listed = (await client.list_replicated_volumes(project.name)).volumes
        except DrayError as error:
            return [f"the replicas of project {project.name} are not confirmed: {error.message}"]
        volumes = {key: next((v for v in listed if v.volume == key), None) for key in keys}
        gaps = {key: gap for key, volume in volumes.items() if (gap := describe_gap(volume))}
        awaited = [volumes[key] for key in gaps if not lacks_only_a_node(volumes[key])]
        is_final = waited_s >= STALE_PROBLEM_S and _have_problems(awaited)
        if not awaited or not wait or is_final:
            break
    return [
        f"volume {project.name}/{key} is not protected as its file asks: {gap} "
        f"(see `dray volume ls -p {project.name}`)"
        for key, gap in gaps.items()
    ]


def _list_replicated_keys(project: ProjectSpec) -> list[str]:
    """Return the volumes with `copies` that a running service mounts; others may not exist yet."""
    mounted = {
        mount.source
        for service in project.services
        if service.mode.replicas and service.mode.kind not in JOB_KINDS
        for mount in service.task.container.mounts
        if mount.kind is MountKind.VOLUME
    }
    return [volume.key for volume in project.volumes if volume.copies > 1 and volume.key in mounted]


def _have_problems(volumes: Iterable[ReplicatedVolume | None]) -> bool:
    return all(volume is not None and volume.problem for volume in volumes)


def lacks_only_a_node(volume: ReplicatedVolume | None) -> bool:
    """Return whether a volume is as protected as two nodes allow, so that waiting is useless."""
    if volume is None or volume.problem or not volume.needs_third_node:
        return False
    return any(replica.age_s is not None for replica in volume.replicas)


def describe_gap(volume: ReplicatedVolume | None) -> str:
    """Return what a volume lacks; empty: nothing."""
    if volume is None:
        return "it has no replica yet"
    if volume.problem:
        return volume.problem
    pending = [replica.node for replica in volume.replicas if replica.age_s is None]
    copies = 1 + len(volume.replicas) - len(pending)
    if copies < volume.copies:
        cause = f"the first transfer to {', '.join(pending)} has not finished" if pending else ""
        cause = volume.activity or cause or "no node has been chosen for a replica yet"
        return f"it has {copies} of {volume.copies} copies so far: {cause}"
    if volume.needs_third_node:
        return "it is replicated, but an automatic failover needs a third node"
    if volume.failover_obstacle:
        return f"it would not fail over yet: {volume.failover_obstacle}"
    return ""


async def fetch_protected_sources(client: Client, project: ProjectSpec) -> ProtectedSources:
    """Return what the cluster backs up and what it does not, if a project may have a database."""
    containers = (spec.task.container for spec in project.services)
    if not (project.volumes or any(map(find_database_mounts, containers))):
        return ProtectedSources()
    try:
        response = await client.list_protected_volumes(project.name, with_unprotected=True)
    except DrayError:  # advice must not stop a deployment
        return ProtectedSources()
    names = [volume.name for volume in response.volumes]
    per_replica = (spec for spec in project.volumes if has_placeholders(spec.name))
    keys = [spec.key for spec in per_replica if any(could_expand_to(spec.name, n) for n in names)]
    return ProtectedSources(
        (*keys, *(volume.volume for volume in response.volumes)),
        frozenset(volume.name for volume in response.unprotected if volume.has_database),
    )


async def has_default_backup(client: Client, project: str) -> bool:
    """Return whether the cluster's defaults name a backup target for a project."""
    try:
        defaults = (await client.get_protection([project])).defaults
    except DrayError:  # advice must not stop a deployment
        return False
    targets = [item.backup_target for item in defaults if item.project in ("", project)]
    return bool(next((target for target in reversed(targets) if target is not None), ""))


async def fetch_changed_replication(
    client: Client, before: ProjectSpec | None, project: ProjectSpec
) -> tuple[ReplicatedVolume, ...]:
    """Return a project's replicated volumes, if an apply has changed a `copies` or `every`."""
    old = {volume.key: volume for volume in before.volumes} if before else {}
    if not any(diff_replication(old[v.key], v) for v in project.volumes if v.key in old):
        return ()
    try:
        return (await client.list_replicated_volumes(project.name)).volumes
    except DrayError:  # advice must not stop a deployment
        return ()
