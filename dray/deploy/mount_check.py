"""Fetches the cluster facts that `mount_plan` needs, and applies its bind mount plan."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from dray.addresses import is_loopback
from dray.compose.mounts.local_mounts import LocalMountSources, replace_mounts_with_copies
from dray.compose.mounts.mount_plan import ClusterFacts, plan_mounts
from dray.deploy.local_files import read_mount_source
from dray.errors import Unimplemented
from dray.machine.local_addresses import parse_local_addresses

if TYPE_CHECKING:
    from dray.client import Client
    from dray.compose import Loaded
    from dray.deploy.output import DeployOutput
    from dray.model import ProjectSpec
    from dray.views import Node

__all__ = ["build_cluster_facts", "resolve_local_mounts"]


async def resolve_local_mounts(
    client: Client,
    output: DeployOutput,
    loaded: Loaded,
    deployed: ProjectSpec | None,
    directory: str,
    services: frozenset[str],
    *,
    is_recreated: bool,
) -> Loaded:
    """Return the project with copies of this host's files, or with refusals of its mounts.

    Args:
        client: The cluster.
        output: Receives notes.
        loaded: The whole project.
        deployed: The project as the cluster has it.
        directory: The project directory.
        services: The services that are applied.
        is_recreated: All tasks are replaced anyway.
    """
    project = loaded.project
    files = LocalMountSources(directory, read_mount_source, loaded.local_sources)
    mounts = (mount for service in project.services for mount in service.task.container.mounts)
    if not await asyncio.to_thread(any, map(files.is_local_bind_mount, mounts)):
        return loaded
    is_direct = all(is_loopback(address.host) for address in client.channels.hosts)
    nodes = (await client.list_nodes()).nodes
    cluster = await asyncio.to_thread(_read_cluster_facts, nodes, deployed, is_direct=is_direct)
    if (cluster.is_only_this_host or cluster.local_node_identifiers) and await _is_tenant(client):
        # It may not mount this host's paths, so its files are copied as from any other computer.
        cluster = dataclasses.replace(cluster, is_only_this_host=False, local_node_identifiers=())
    return await asyncio.to_thread(
        _apply_mount_plan, output, loaded, files, cluster, services, is_recreated=is_recreated
    )


async def _is_tenant(client: Client) -> bool:
    from dray.views import Role

    try:
        users = (await client.list_users()).users  # only an admin gets more than itself
    except Unimplemented:  # a release without users
        return False
    return [user.role for user in users] == [Role.TENANT]


def _read_cluster_facts(
    nodes: Sequence[Node], deployed: ProjectSpec | None, *, is_direct: bool
) -> ClusterFacts:
    boot_id = _read_proc_file("sys/kernel/random/boot_id").strip()
    addresses = parse_local_addresses(_read_proc_file("net/fib_trie"))
    return build_cluster_facts(nodes, deployed, boot_id, addresses, is_direct=is_direct)


def _apply_mount_plan(
    output: DeployOutput,
    loaded: Loaded,
    files: LocalMountSources,
    cluster: ClusterFacts,
    services: frozenset[str],
    *,
    is_recreated: bool,
) -> Loaded:
    project = loaded.project
    plan = plan_mounts(
        project, loaded.config, files, cluster, is_recreated=is_recreated, services=services
    )
    if plan.refusals:
        return dataclasses.replace(loaded, refusals=tuple(plan.refusals))
    for note in plan.notes:
        output.warn(note)
    if cluster.is_only_this_host and not plan.copied_mounts:
        return loaded
    return dataclasses.replace(
        loaded, project=replace_mounts_with_copies(project, files, plan.copied_mounts)
    )


def build_cluster_facts(
    nodes: Sequence[Node],
    deployed: ProjectSpec | None,
    boot_id: str,
    addresses: Collection[str],
    *,
    is_direct: bool,
) -> ClusterFacts:
    """Return the facts of a cluster, as seen from this host.

    A node is this host if it has the same kernel and network. The kernel alone is shared with
    containers, such as those of a CI runner, whose files the node does not see.

    Args:
        nodes: All nodes.
        deployed: The project as the cluster has it.
        boot_id: Of this host's kernel; empty: unknown.
        addresses: This host's IP addresses.
        is_direct: The cluster is reached on a loopback address, which may be an SSH tunnel too.
    """
    connected = [node.info for node in nodes if node.info is not None and node.info.boot_id]
    has_one_node = len(nodes) <= 1
    is_local = is_direct and has_one_node and all(info.boot_id == boot_id for info in connected)
    local_nodes = (
        (info.name, info.node_id, info.advertise_address)
        for info in connected
        if info.boot_id == boot_id and (is_direct or info.advertise_address in addresses)
    )
    return ClusterFacts(deployed, next(local_nodes, ()), has_one_node, is_local)


def _read_proc_file(name: str) -> str:
    try:
        return Path("/proc", name).read_text("ascii")
    except OSError:  # not Linux
        return ""
