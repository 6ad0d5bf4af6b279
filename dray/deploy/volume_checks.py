"""Checks that a deployment's volumes have their replicas afterwards."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from dray.clock import Clock, SystemClock
from dray.errors import DrayError
from dray.model import JOB_KINDS, MountKind, ProjectSpec
from dray.utils.polling import poll

if TYPE_CHECKING:
    from dray.client import Client
    from dray.model import ProjectSpec

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import ReplicatedVolume


VERDICT_TIMEOUT_S: Final = 8.0  # enough for a small first transfer; a large one is not awaited
STALE_PROBLEM_S: Final = 2.0  # a problem may be from before the deployment for this long
POLL_INTERVAL_S: Final = 0.25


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
