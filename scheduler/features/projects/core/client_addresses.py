"""Warns when containers may not see the addresses of the clients of their published ports."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dray.model import ProjectSpec, PublishMode
from dray.names import NodeId
from dray.scheduler.planning.reconcile import NodeObservation

RETURN_PATH_WIRE_MINOR: Final = 18  # the first whose nodes keep a forwarded client's address


def list_client_address_warnings(
    project: ProjectSpec, nodes: Mapping[NodeId, NodeObservation]
) -> list[str]:
    """Return a warning if a port is published on all nodes, and one of them is too old."""
    is_published = any(
        port.mode is PublishMode.INGRESS and not port.host_ip.startswith("127.")
        for service in project.services
        for port in service.ports
    )
    if not is_published or len(nodes) < 2:
        return []
    infos = (node.info for node in nodes.values() if node.info is not None)
    older = [info.name for info in infos if 0 < info.wire_minor < RETURN_PATH_WIRE_MINOR]
    if not older:
        return []
    return [
        f"node {min(older)} runs an older release, so containers may see a private address "
        "instead of a client's: run `dray cluster upgrade`"
    ]
