"""Describes the volumes that `dray leave` keeps, with what the cluster knows about them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from dray.cli.base.connection import open_client
from dray.cli.base.context import Context
from dray.cli.workflows.storage.inventory import fetch_inventory
from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.errors import DrayError
from dray.host.export.core import LeftVolume, name_source

_TIMEOUT_S: Final = 20.0


@dataclass(slots=True)
class VolumeFacts:
    """What the cluster knows about the projects that have volumes.

    Attributes:
        is_known: The cluster has responded.
        current_nodes: The other nodes that have current data, by project and source.
        mounts: Texts such as "db:/data", by project and source.
    """

    is_known: bool = False
    current_nodes: dict[str, dict[str, str]] = field(default_factory=dict)
    mounts: dict[tuple[str, str], list[str]] = field(default_factory=dict)


async def fetch_volume_facts(context: Context, cluster_id: str, node_name: str) -> VolumeFacts:
    """Ask the cluster with the user's credentials; the facts are empty if it does not respond."""
    facts = VolumeFacts()
    # A worker has no user's credentials, and a host must be able to leave a broken cluster.
    with contextlib.suppress(DrayError, OSError):
        async with asyncio.timeout(_TIMEOUT_S), open_client(context) as client:
            if (await client.get_cluster_info()).header.cluster_id != cluster_id:
                return facts
            storage = (await fetch_inventory(client, with_records=True)).storage_by_node
            facts.is_known = True
            own = storage.pop(node_name).volumes if node_name in storage else ()
            for name, node in storage.items():
                for volume in node.volumes:
                    if volume.generation and not volume.is_stale:
                        nodes = facts.current_nodes.setdefault(volume.project, {})
                        nodes[name_source(volume.key)] = name
            projects = {volume.project for volume in own}
            for service in (await client.list_services()).services if own else ():
                project, spec = service.record.project, service.record.spec
                for mount in spec.task.container.mounts if project in projects else ():
                    targets = facts.mounts.setdefault((project, mount.source), [])
                    targets.append(f"{spec.name}:{mount.target}")
    return facts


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
