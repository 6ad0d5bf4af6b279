"""Describes the volumes that `dray leave` keeps, with what the cluster knows about them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from dray.cli.base.connection import open_client
from dray.cli.base.context import Context
from dray.cli.workflows.storage.inventory import fetch_inventory
from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.errors import DrayError
from dray.host.export.core import LeftVolume, index_hostnames, name_source
from dray.views import StorageAnswer

_TIMEOUT_S: Final = 20.0


@dataclass(slots=True)
class VolumeFacts:
    """What the cluster knows about the projects that have volumes.

    Attributes:
        is_known: The cluster has responded.
        current_nodes: The other nodes that have current data, by project and source.
        bind_paths: The paths of this node that services write to without a volume.
        mounts: Texts such as "db:/data", by project and source.
        hostnames: Those that services have kept from an import, by project and service.
    """

    is_known: bool = False
    current_nodes: dict[str, dict[str, str]] = field(default_factory=dict)
    bind_paths: list[str] = field(default_factory=list)
    mounts: dict[tuple[str, str], list[str]] = field(default_factory=dict)
    hostnames: dict[str, dict[str, str]] = field(default_factory=dict)


async def fetch_volume_facts(context: Context, cluster_id: str, node_name: str) -> VolumeFacts:
    """Ask the cluster with the user's credentials; the facts are empty if it does not respond."""
    facts = VolumeFacts()
    # A worker has no user's credentials, and a host must be able to leave a broken cluster.
    with contextlib.suppress(DrayError, OSError):
        async with asyncio.timeout(_TIMEOUT_S), open_client(context) as client:
            if (await client.get_cluster_info()).header.cluster_id != cluster_id:
                return facts
            storage = (await fetch_inventory(client, with_records=True)).storage_by_node
            facts = locate_current_data(storage, node_name)
            for service in (await client.list_services()).services:
                project, spec = service.record.project, service.record.spec
                for mount in spec.task.container.mounts:
                    targets = facts.mounts.setdefault((project, mount.source), [])
                    targets.append(f"{spec.name}:{mount.target}")
            own = storage.get(node_name, StorageAnswer())
            for project in sorted({project for project, _ in _list_current_sources(own)} - {""}):
                takeover = (await client.get_takeover(project)).takeover
                if takeover and takeover.hostnames:
                    facts.hostnames[project] = index_hostnames(takeover.hostnames)
    return facts


def locate_current_data(storage: Mapping[str, StorageAnswer], node_name: str) -> VolumeFacts:
    """Return what the storage of all nodes, by name, means for the one that leaves."""
    own = storage.get(node_name, StorageAnswer())
    facts = VolumeFacts(is_known=True, bind_paths=[path.name for path in own.directories])
    local = _list_current_sources(own)  # a global service has current data on every node
    for name, node in storage.items():
        for project, source in _list_current_sources(node) - local:
            facts.current_nodes.setdefault(project, {})[source] = name
    return facts


def _list_current_sources(node: StorageAnswer) -> set[tuple[str, str]]:
    current = (volume for volume in node.volumes if volume.generation and not volume.is_stale)
    return {(item.project, name_source(item.key)) for item in (*current, *node.directories)}


def describe_left_volumes(volumes: Iterable[LeftVolume], facts: VolumeFacts) -> list[str]:
    """Return a line for each volume, with its mount and the place of its files."""
    lines = []
    for volume in volumes:
        project, source = volume.project, volume.source
        parts = [f"{source} of project {project}" if project else "of an unknown project"]
        if parse_anonymous_key(volume.key):
            parts.append("anonymous")
        if targets := facts.mounts.get((project, source)):
            parts.append(f"mounted at {' and '.join(targets)}")
        if volume.is_replica:
            parts.append("a replica")
        if node := facts.current_nodes.get(project, {}).get(source):
            parts.append(f"the current data is on {node}")
        lines.append(f"  {volume.name}: {', '.join(parts)}")
        if volume.directory:
            lines.append(f"    {volume.data_path}")
    return lines
